//! Whose an access token is, and which tokens it manages.

use holdfast_proto::fields::Entity;
use holdfast_proto::id::TokenId;
use holdfast_proto::setting::PERSONAL_TOKEN_LIFE_MAX;
use holdfast_proto::tenant::Role;
use holdfast_proto::time::Timestamp;

use super::state::{Access, State};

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

    pub(super) fn children_of(&self, token: TokenId) -> impl Iterator<Item = &Access> {
        let all = self.access_tokens.values().map(AsRef::as_ref);
        all.filter(move |access: &&Access| self.parent_of(access.token.token) == Some(token))
    }

    /// Whether a token may list and revoke another without being an operator's: one that it created, or, if it is a session's,
    /// itself and the same person's other tokens for the same tenant.
    #[must_use]
    pub fn manages_token(&self, bearer: TokenId, other: TokenId) -> bool {
        let (Some(own), Some(theirs)) = (self.access_tokens.get(&bearer), self.access_tokens.get(&other)) else {
            return false;
        };
        let person = self.person_of(bearer).filter(|_| self.parent_of(bearer).is_none());
        let is_within = own.token.role == Role::Tenant
            && theirs.token.role != Role::Operator
            && own.token.tenant == theirs.token.tenant;
        self.parent_of(other) == Some(bearer)
            || (person.is_some() && person == self.person_of(other) && (bearer == other || is_within))
    }

    /// Forgets the tokens of sessions and tenants that ended long ago; without this, every sign-in would grow the state.
    pub(super) fn forget_old_tokens(&mut self, now: Timestamp) {
        let is_old = |access: &Access| {
            let (id, ended) = (
                access.token.token,
                access.token.expires.or(access.revoked.then_some(access.created)),
            );
            ended.is_some_and(|at| now.since(at) > PERSONAL_TOKEN_LIFE_MAX)
                && (self.person_of(id).is_some() || self.parent_of(id).is_some())
        };
        let old = self.access_tokens.iter().filter(|(_, access)| is_old(access));
        for id in old.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.access_tokens.remove(&id);
            self.fields.remove(&Entity::Token(id));
        }
    }
}
