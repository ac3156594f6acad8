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
use super::identity::Identity;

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
    // A tenant's creator keeps access when their email address changes or becomes verified.
    let created = Vec::from_iter(applications(state, identity).map(|(person, own)| (&own.tenant, person)));
    let is_creator = |seat: &Seat<'_>| created.contains(&(seat.tenant, seat.user));
    let mut memberships = Vec::from_iter(
        seats(state).filter(|seat| !seat.member.is_mapped && (identity.has_name(seat.user) || is_creator(seat))),
    );
    memberships.sort_by_key(|seat| {
        (
            seat.is_open(state),
            intent.sign_up && is_creator(seat),
            seat.member.signed_in,
        )
    });
    if let Some(tenant) = &intent.tenant {
        let named = memberships.into_iter().rfind(|seat| seat.tenant == tenant);
        return named
            .map(Choice::Seat)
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

fn applications<'a>(state: &'a State, identity: &'a Identity) -> impl Iterator<Item = (&'a str, &'a Application)> {
    state.applications().filter(move |(person, application)| {
        identity.has_name(person) || application.identities.contains(&identity.subject)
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
