//! Ownership of access tokens, and which tokens a caller may manage.
//!
//! A person is a signed-in user. A session token is the one issued at sign-in: it has a person and no parent token.

use holdfast_proto::fields::Entity;
use holdfast_proto::id::{LeaseId, TokenId};
use holdfast_proto::lease::LeaseKind;
use holdfast_proto::lease_token::LeaseToken;
use holdfast_proto::setting::PERSONAL_TOKEN_LIFE_MAX;
use holdfast_proto::tenant::Role;
use holdfast_proto::time::Timestamp;

use super::state::{Access, Lease, State};

impl State {
    /// Returns the person who signed in for a token, or created it while signed in.
    #[must_use]
    pub fn person_of(&self, token: TokenId) -> Option<&str> {
        self.fields_of(&Entity::Token(token)).person.as_deref()
    }

    /// Returns the tenant's token that created this one.
    #[must_use]
    pub fn parent_of(&self, token: TokenId) -> Option<TokenId> {
        self.fields_of(&Entity::Token(token)).parent
    }

    /// Returns the lease whose workload holds a token.
    #[doc(hidden)]
    #[must_use]
    pub fn lease_of_token(&self, token: TokenId) -> Option<LeaseId> {
        self.fields_of(&Entity::Token(token)).token_of
    }

    /// Whether a workload's token may release, requeue or enter a lease: a job of its owner, in its project if it has one.
    #[doc(hidden)]
    #[must_use]
    pub fn may_control(&self, token: TokenId, lease: LeaseId) -> bool {
        let own = self
            .access_tokens
            .get(&token)
            .and_then(|access| access.token.project.as_ref());
        let found = self.leases.get(&self.array(lease).map_or(lease, |array| array.run()));
        let is_job = |lease: &Lease| lease.requested.kind == LeaseKind::Job && self.workspace_of(lease.id()).is_none();
        self.ownership(&Entity::Lease(lease)).owner == self.user_of(token)
            && found.is_some_and(|lease| {
                is_job(lease) && own.is_none_or(|own| lease.requested.project.as_ref() == Some(own))
            })
    }

    /// Returns the token of a lease or an array's run, unless it was revoked or never issued.
    #[doc(hidden)]
    #[must_use]
    pub fn valid_token_of(&self, lease: LeaseId) -> Option<&LeaseToken> {
        let token = self.lease_fields(lease).token.as_deref()?;
        let access = self.access_tokens.get(&token.id)?;
        (!access.revoked && self.lease_of_token(token.id) == Some(lease)).then_some(token)
    }

    /// Removes the token of a lease that leaves the state.
    pub(super) fn forget_token_of(&mut self, lease: LeaseId) {
        let token = self.lease_fields(lease).token.as_ref().map(|token| token.id);
        if let Some(token) = token.filter(|token| self.lease_of_token(*token) == Some(lease)) {
            self.access_tokens.remove(&token);
            self.fields.remove(&Entity::Token(token));
        }
    }

    pub(super) fn children_of(&self, token: TokenId) -> impl Iterator<Item = &Access> {
        let all = self.access_tokens.values().map(AsRef::as_ref);
        all.filter(move |access: &&Access| self.parent_of(access.token.token) == Some(token))
    }

    /// Whether a non-operator token may list and revoke `other`. Any token manages those that it created. A session
    /// token also manages itself and the same person's other tokens for the tenant. A tenant's administrator (a
    /// `Role::Tenant` token with no parent) manages that tenant's `Role::Member` tokens.
    #[must_use]
    pub fn manages_token(&self, caller: TokenId, other: TokenId) -> bool {
        let (Some(own), Some(theirs)) = (self.access_tokens.get(&caller), self.access_tokens.get(&other)) else {
            return false;
        };
        let person = self.person_of(caller).filter(|_| self.parent_of(caller).is_none());
        let is_in_scope = (own.token.role == Role::Tenant || [own.token.role, theirs.token.role] == [Role::Member; 2])
            && theirs.token.role != Role::Operator
            && own.token.tenant == theirs.token.tenant;
        let is_admin_of_member =
            [own.token.role, theirs.token.role] == [Role::Tenant, Role::Member] && self.parent_of(caller).is_none();
        self.parent_of(other) == Some(caller)
            || (is_admin_of_member && is_in_scope)
            || (person.is_some() && person == self.person_of(other) && (caller == other || is_in_scope))
    }

    /// Whether a person's token or a tenant-created token can be garbage-collected: it expired more than
    /// `PERSONAL_TOKEN_LIFE_MAX` ago or, if it has no person, it is revoked and was created more than that long ago.
    fn is_obsolete(&self, access: &Access, now: Timestamp) -> bool {
        let (id, is_past_retention) = (access.token.token, |at| now.since(at) > PERSONAL_TOKEN_LIFE_MAX);
        let expired = access.token.expires.is_some_and(is_past_retention);
        // The time of a revocation is not stored. A person's token expires soon anyway.
        let revoked = access.revoked && is_past_retention(access.created);
        match self.person_of(id) {
            Some(_) => expired,
            None => (expired || revoked) && self.parent_of(id).is_some(),
        }
    }

    pub(super) fn kept_tokens(&self, now: Timestamp) -> impl Iterator<Item = &Access> {
        let all = self.access_tokens.values().map(AsRef::as_ref);
        all.filter(move |access: &&Access| !self.is_obsolete(access, now))
    }

    /// Garbage-collects old tokens. Otherwise every sign-in would grow the state.
    pub(super) fn forget_old_tokens(&mut self, now: Timestamp) {
        let old = self
            .access_tokens
            .iter()
            .filter(|(_, access)| self.is_obsolete(access, now));
        for id in old.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.access_tokens.remove(&id);
            self.fields.remove(&Entity::Token(id));
        }
    }
}
