//! Chooses what a verified person signs in to: a rule's grant, a membership, or a new tenant.

use holdfast_proto::billing::account::Status;
use holdfast_proto::customer::member::{Membership, MembershipStatus};
use holdfast_proto::customer::sign_up::{Application, ApplicationStatus, SignUpMode};
use holdfast_proto::id::TenantId;
use holdfast_proto::tenant::Role;
use holdfast_storage::machine::State;
use serde::{Deserialize, Serialize};

use super::config::Rule;
use super::error::SignInError;
use super::identity::{Identity, is_same_name};

/// Options chosen at the start of a sign-in.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Intent {
    pub sign_up: bool,
    pub tenant: Option<TenantId>,
    pub language: String,
}

/// A membership, with its tenant and user name.
#[derive(Clone, Copy)]
pub(crate) struct Seat<'a> {
    pub tenant: &'a TenantId,
    pub user: &'a str,
    pub member: &'a Membership,
}

impl Seat<'_> {
    pub(crate) fn role(&self) -> Role {
        if self.member.is_admin {
            Role::Tenant
        } else {
            Role::Member
        }
    }

    /// The role that its invitation gives.
    pub(super) fn invited_role(&self) -> Role {
        match self.member.is_admin_by_invitation() {
            Some(true) => Role::Tenant,
            _ => Role::Member,
        }
    }

    /// Whether its tenant accepts the sign-in.
    ///
    /// `is_mapped` means that the membership depends on an `[oidc]` group rule rather than on an invitation.
    pub(crate) fn is_open(&self, state: &State) -> bool {
        (self.member.is_mapped || state.may_invite(self.tenant))
            && state.books.account(self.tenant).status != Status::Closed
    }
}

/// Returns all invited and active memberships, by tenant.
pub(crate) fn seats(state: &State) -> impl Iterator<Item = Seat<'_>> {
    let all = state.tenants.keys().flat_map(move |tenant| {
        state
            .members_of(tenant)
            .map(move |(user, member)| Seat { tenant, user, member })
    });
    all.filter(|seat| seat.member.status != MembershipStatus::Removed)
}

pub(super) enum Choice<'a> {
    Rule(&'a Rule),
    Seat(Seat<'a>),
    /// A removed user's name has been invited again, and another account has it now. That account gets this name.
    Successor(Seat<'a>, String),
}

/// Whether the person requests a tenant of their own, and has neither a rule nor an earlier application.
pub(super) fn must_apply(state: &State, identity: &Identity, intent: &Intent) -> bool {
    intent.sign_up && intent.tenant.is_none() && identity.rule.is_err() && status(state, identity).is_none()
}

pub(super) fn choose<'a>(state: &'a State, identity: &'a Identity, intent: &Intent) -> Result<Choice<'a>, SignInError> {
    if let Ok(rule) = &identity.rule
        && (intent.tenant.is_none() || intent.tenant == rule.tenant)
    {
        return Ok(Choice::Rule(rule));
    }
    // A tenant's creator is known by their application until their first sign-in.
    let created = Vec::from_iter(applications(state, identity).map(|(person, own)| (&own.tenant, person)));
    let is_creator = |seat: &Seat<'_>| created.contains(&(seat.tenant, seat.user));
    let account = identity.account();
    let is_own = |seat: &Seat<'_>| {
        let by_name = || identity.has_name(seat.user) || is_creator(seat);
        match seat.member.belongs_to(&account) {
            // An invitation is for whoever has the name now.
            Some(true) => seat.member.status != MembershipStatus::Invited || by_name(),
            known => known.unwrap_or_else(by_name),
        }
    };
    let mut memberships =
        Vec::from_iter(seats(state).filter(|seat| seat.member.is_admin_by_invitation().is_some() && is_own(seat)));
    memberships.sort_by_key(|seat| {
        (
            seat.is_open(state),
            intent.sign_up && is_creator(seat),
            seat.member.signed_in,
        )
    });
    if let Some(tenant) = &intent.tenant {
        let named = memberships.into_iter().rfind(|seat| seat.tenant == tenant);
        let is_reissued = |seat: &Seat<'_>| {
            seat.tenant == tenant && seat.member.status == MembershipStatus::Invited && identity.has_name(seat.user)
        };
        let successor = || {
            let seat = seats(state).find(is_reissued)?;
            let is_free =
                |name: &String| state.membership(tenant, name).is_none() && !is_anothers(state, identity, name);
            let name = (2..)
                .map(|number: u32| format!("{}#{number}", seat.user))
                .find(is_free)?;
            Some(Choice::Successor(seat, name))
        };
        return named
            .map(Choice::Seat)
            .or_else(successor)
            .ok_or_else(|| SignInError::NotMember(identity.person.clone(), tenant.clone()));
    }
    // Anyone can invite anyone, so an invitation counts only when its tenant is named.
    let active = memberships
        .iter()
        .rfind(|seat| seat.member.status == MembershipStatus::Active);
    let is_applicant = intent.sign_up || active.is_none();
    let can_sign_up = state
        .storefront()
        .is_some_and(|settings| settings.sign_up != SignUpMode::Off);
    Err(match (status(state, identity), active, &identity.rule) {
        (Some(ApplicationStatus::Pending), ..) if is_applicant => SignInError::SignUpPending,
        (Some(ApplicationStatus::Rejected), ..) if is_applicant => SignInError::SignUpRejected,
        (_, Some(seat), _) => return Ok(Choice::Seat(*seat)),
        (_, _, Err(SignInError::GroupOverage)) => SignInError::GroupOverage,
        (None, ..) if can_sign_up => SignInError::SignUpRequired(identity.person.clone()),
        _ if memberships.iter().any(|seat| seat.is_open(state)) => SignInError::InvitationPending,
        (None, _, Err(error)) => error.clone(),
        _ => SignInError::Removed,
    })
}

/// Returns the user as whom a rule signs a person in. In a tenant, that is the member with their account, even a removed
/// one, so that files, limits and removal outlast a change of address.
pub(super) fn user_under(rule: &Rule, state: &State, identity: &Identity) -> String {
    let account = identity.account();
    let tenant = rule
        .tenant
        .iter()
        .filter(|_| matches!(rule.role, Role::Tenant | Role::Member));
    let members = Vec::from_iter(tenant.flat_map(|tenant| state.members_of(tenant)));
    let is_named = |user: &str, name: &str| match rule.role {
        Role::Member => is_same_name(user, name),
        _ => user == name,
    };
    let own = members
        .iter()
        .filter(|(_, member)| member.belongs_to(&account) == Some(true))
        .filter(|(user, member)| member.status != MembershipStatus::Invited || identity.has_name(user))
        .max_by_key(|(_, member)| member.signed_in);
    let named = members
        .iter()
        .filter(|(user, member)| member.belongs_to(&account).is_none() && is_named(user, &identity.person))
        .max_by_key(|(user, _)| *user == identity.person);
    let chosen = match own.zip(named).map(|(own, named)| (own.1.status, named.1.status)) {
        Some((MembershipStatus::Removed, MembershipStatus::Invited)) => named,
        _ => own.or(named),
    };
    let is_member = |name: &str| members.iter().any(|(user, _)| is_named(user, name));
    match chosen {
        Some((user, _)) => (*user).to_owned(),
        None => identity.free_name(|name| is_member(name) || is_anothers(state, identity, name)),
    }
}

/// Returns the name under which a person signs up.
pub(super) fn applicant(state: &State, identity: &Identity) -> String {
    let has_applied = |name: &str| state.applications().any(|(person, _)| is_same_name(person, name));
    identity.free_name(|name| has_applied(name) || is_anothers(state, identity, name))
}

/// Whether another account has this name in any tenant. A person's contact is stored under their name alone.
fn is_anothers(state: &State, identity: &Identity, name: &str) -> bool {
    let account = identity.account();
    let mut memberships = state.tenants.keys().filter_map(|tenant| state.membership(tenant, name));
    memberships.any(|member| member.belongs_to(&account) == Some(false))
}

fn applications<'a>(state: &'a State, identity: &'a Identity) -> impl Iterator<Item = (&'a str, &'a Application)> {
    let account = identity.account();
    state.applications().filter(move |(person, application)| {
        let founder = || state.membership(&application.tenant, person)?.belongs_to(&account);
        application.identities.contains(&identity.subject) || (identity.has_name(person) && founder() != Some(false))
    })
}

/// Returns the status of the person's application. A rejection also covers other spellings of the mailbox.
fn status(state: &State, identity: &Identity) -> Option<ApplicationStatus> {
    let hashes = identity.hashes();
    let rejected = state.applications().filter(|(_, other)| {
        other.status == ApplicationStatus::Rejected && other.identities.iter().any(|hash| hashes.contains(hash))
    });
    applications(state, identity)
        .chain(rejected)
        .next()
        .map(|(_, application)| application.status)
}
