//! Decides who belongs to a tenant, with which role and limits.

use holdfast_proto::customer::CustomerProblem;
use holdfast_proto::customer::mail::Contact;
use holdfast_proto::customer::member::{MEMBERS_MAX, MemberChange, Membership, MembershipStatus};
use holdfast_proto::event::Event;
use holdfast_proto::fields::Entity;
use holdfast_proto::id::TenantId;
use holdfast_proto::limits::CAP_MICROS_MAX;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::service::ServiceKeyChanged;
use holdfast_proto::tenant::{AccessToken, Principal, Role};
use holdfast_proto::version::RELEASE_0_4;

use super::super::State;
use super::super::draft::Draft;
use super::{account, fields, mail, token, validate};

/// Maximum number of users of a self-service tenant before its first payment.
const TRIAL_MEMBERS_MAX: usize = 20;

/// Returns a user's membership. For a person who last signed in before memberships were recorded, derives it from their
/// tokens.
fn find(state: &State, tenant: &TenantId, user: &str) -> Option<Membership> {
    state.membership(tenant, user).cloned().or_else(|| {
        let mut tokens = state
            .access_tokens
            .values()
            .filter(|access| !access.revoked)
            .map(|access| &access.token);
        tokens.find(|token| {
            token.role == Role::Tenant
                && token.tenant.as_ref() == Some(tenant)
                && state.person_of(token.token) == Some(user)
        })?;
        let mut member = Membership::default();
        (member.status, member.is_admin, member.is_mapped) = (MembershipStatus::Active, true, true);
        Some(member)
    })
}

pub(super) fn store(draft: &mut Draft, tenant: &TenantId, user: &str, member: Membership) {
    let administers = |member: &Membership| member.is_admin && member.status == MembershipStatus::Active;
    if draft.state().membership(tenant, user).is_some_and(administers) && !administers(&member) {
        // The saved card may be theirs, and they can no longer withdraw their consent.
        super::auto_top_up::stop(draft, tenant, None);
    }
    fields::change(draft, Entity::Member(tenant.clone(), user.to_owned()), |fields| {
        fields.membership = Some(Box::new(member))
    });
}

/// Signs a person in to a tenant. `is_mapped` means that the role comes from the identity provider's mapping rather
/// than from an invitation.
pub(super) fn enter(
    draft: &mut Draft,
    token: &AccessToken,
    person: &str,
    is_mapped: bool,
    contact: &Contact,
    subject: Option<&(String, String)>,
) -> Result<(), Rejection> {
    let tenant = token
        .tenant
        .as_ref()
        .filter(|_| matches!(token.role, Role::Tenant | Role::Member));
    let (state, tenant) = (draft.state(), tenant.ok_or(CustomerProblem::MemberUnknown)?);
    let (existing, is_admin) = (state.membership(tenant, person), token.role == Role::Tenant);
    let taken_over = subject
        .filter(|_| existing.is_none() && draft.level() >= RELEASE_0_4)
        .and_then(|account| reissued_invitation(state, tenant, person, account));
    let mut member = existing.cloned().unwrap_or_default();
    if let Some((_, earlier)) = &taken_over {
        (member.is_admin, member.devices_max) = (earlier.is_admin, earlier.devices_max);
    }
    let is_other_identity = subject.and_then(|account| member.belongs_to(account)) == Some(false);
    let is_known = existing.is_some() || taken_over.is_some();
    let is_invited = is_known && !is_other_identity && member.is_admin_by_invitation() == Some(is_admin);
    let is_granted = is_mapped && !(is_other_identity && draft.level() >= RELEASE_0_4);
    if member.status == MembershipStatus::Removed || !(is_granted || is_invited) {
        return Err(CustomerProblem::MemberUnknown.into());
    }
    if !is_mapped && !state.may_invite(tenant) {
        return Err(CustomerProblem::InvitationsOff.into());
    }
    mail::check_contact(contact)?;
    let language = state.contact_of(person).unwrap_or(contact).language;
    token::sign_in(draft, token, person)?;
    revoke_other_role(draft, tenant, person, is_admin);
    if let Some((user, mut earlier)) = taken_over {
        let mut account = Box::new((*draft.state().books.account(tenant)).clone());
        if let Some(budget) = account.members.get(user).copied() {
            account.members.insert(person.to_owned(), budget);
            let tenant = tenant.clone();
            draft.emit(Event::AccountSet { tenant, account });
        }
        earlier.status = MembershipStatus::Removed;
        store(draft, tenant, user, earlier);
        revoke(draft, tenant, user, |_| true, true);
    }
    let has_accepted = member.status == MembershipStatus::Active && draft.level() >= RELEASE_0_4;
    // Leaving a group never raises a role.
    let returns_as_admin = member.is_admin_by_invitation().map(|was_admin| was_admin && is_admin);
    member.invited_as_admin = returns_as_admin.filter(|_| is_mapped && has_accepted);
    (member.status, member.signed_in) = (MembershipStatus::Active, Some(draft.at()));
    (member.is_admin, member.is_mapped) = (is_admin, is_mapped);
    member.subject = subject.cloned();
    store(draft, tenant, person, member);
    let email = contact.email.clone();
    mail::set_contact(draft, Entity::Person(person.to_owned()), Contact { email, language });
    Ok(())
}

/// Returns the removed user, invited again, whose name `person` repeats as `NAME#2` because another account has it. The
/// invitation then passes to that account, and the user's files do not.
fn reissued_invitation<'a>(
    state: &State,
    tenant: &TenantId,
    person: &'a str,
    account: &(String, String),
) -> Option<(&'a str, Membership)> {
    let (user, _) = person.rsplit_once('#')?;
    let earlier = state.membership(tenant, user)?;
    (earlier.status == MembershipStatus::Invited && earlier.belongs_to(account) == Some(false))
        .then(|| (user, earlier.clone()))
}

pub(super) fn set(draft: &mut Draft, tenant: &TenantId, user: &str, change: &MemberChange) -> Result<(), Rejection> {
    draft.tenant(tenant)?;
    account::check_open(draft, tenant)?;
    token::check_person(user)?;
    let (state, existing) = (draft.state(), find(draft.state(), tenant, user));
    let (field_name, members_max) = match state.is_on_trial(tenant) {
        true => ("number of members before the first payment", TRIAL_MEMBERS_MAX),
        false => ("number of members", MEMBERS_MAX),
    };
    // Only the first invitation is sent, so that the limit on members also bounds the email that a tenant can cause.
    let is_new = existing.is_none();
    if is_new {
        validate::within(field_name, state.members_of(tenant).count() + 1, 1..=members_max)?;
    }
    let (mut member, mut account) = (
        existing.unwrap_or_default(),
        Box::new((*state.books.account(tenant)).clone()),
    );
    // An administrator lifts a removed user's limits in order to start their workspaces.
    let only_lifts_limits = matches!(
        (change.is_admin, change.devices_max, change.budget_micros),
        (None, Some(u32::MAX), None | Some(u64::MAX)) | (None, None, Some(u64::MAX))
    );
    if member.status == MembershipStatus::Removed && !only_lifts_limits {
        // Re-invite the user: reset the membership, but keep its GPU limit and its account.
        let removed = std::mem::take(&mut member);
        member.devices_max = removed.devices_max;
        member.subject = removed.subject.filter(|_| draft.level() >= RELEASE_0_4);
    }
    if let Some(is_admin) = change.is_admin.filter(|is_admin| *is_admin != member.is_admin) {
        if member.is_mapped {
            return Err(CustomerProblem::RoleMapped.into());
        }
        match is_admin {
            true => check_access_remains(draft, tenant, user, &member)?,
            false => check_other_admin_remains(state, tenant, user)?,
        }
        member.is_admin = is_admin;
    }
    member.devices_max = change
        .devices_max
        .or(member.devices_max)
        .filter(|most| *most != u32::MAX);
    match change.budget_micros {
        Some(u64::MAX) => drop(account.members.remove(user)),
        Some(micros) => {
            validate::within("budget in micro-units", micros, 0..=CAP_MICROS_MAX)?;
            account.members.insert(user.to_owned(), micros);
        }
        None => {}
    }
    if *account != *state.books.account(tenant) {
        draft.emit(Event::AccountSet {
            tenant: tenant.clone(),
            account,
        });
        account::review(draft, Some(tenant));
    }
    revoke_other_role(draft, tenant, user, member.is_admin);
    store(draft, tenant, user, member);
    if is_new {
        mail::invite(draft, tenant, user);
    }
    Ok(())
}

/// Checks that a user who works with tokens can sign in once a promotion has revoked them.
fn check_access_remains(draft: &Draft, tenant: &TenantId, user: &str, member: &Membership) -> Result<(), Rejection> {
    let state = draft.state();
    let can_sign_in = member.signed_in.is_some() && state.may_invite(tenant);
    let has_token = valid_tokens(draft, tenant)
        .any(|token| state.user_of(token.token) == Some(user) && state.lease_of_token(token.token).is_none());
    match has_token && !can_sign_in && draft.level() >= RELEASE_0_4 {
        true => Err(CustomerProblem::SignInRequired.into()),
        false => Ok(()),
    }
}

/// Checks that a self-service tenant keeps an active administrator, because it has no operator-issued token to fall
/// back on.
fn check_other_admin_remains(state: &State, tenant: &TenantId, without: &str) -> Result<(), Rejection> {
    let mut others = state.members_of(tenant).filter(|(user, _)| *user != without);
    match state.tenant_fields(tenant).founder.is_none()
        || others.any(|(_, member)| member.is_admin && member.status == MembershipStatus::Active)
    {
        true => Ok(()),
        false => Err(CustomerProblem::LastAdministrator.into()),
    }
}

pub(super) fn issue_token(
    draft: &mut Draft,
    principal: &Principal,
    user: &str,
    token: &AccessToken,
) -> Result<(), Rejection> {
    let tenant = token
        .tenant
        .as_ref()
        .filter(|tenant| draft.state().is_member(tenant, user));
    let tenant = tenant.ok_or(CustomerProblem::MemberUnknown)?;
    if token.role != Role::Member || !draft.state().is_restricted(tenant, user) {
        return Err(validate::out_of_range(
            "role",
            "administrator",
            "member for an invitation with a token",
        ));
    }
    account::check_open(draft, tenant)?;
    if token::caller_token(draft, principal)?.role != Role::Operator {
        return token::create_own(draft, principal, token, Some(user));
    }
    token::create_access_token(draft, token)?;
    fields::change(draft, Entity::Token(token.token), |fields| {
        fields.owner = Some(user.to_owned())
    });
    Ok(())
}

/// Ends a user's access. Their workloads and files stay, under their limits, for an administrator to deal with.
pub(super) fn remove(draft: &mut Draft, principal: &Principal, tenant: &TenantId, user: &str) -> Result<(), Rejection> {
    let state = draft.state().clone();
    let existing = find(&state, tenant, user).filter(|member| member.status != MembershipStatus::Removed);
    let mut member = existing.ok_or(CustomerProblem::MemberUnknown)?;
    // An operator can replace a tenant's creator who has lost their account at the identity provider.
    if !matches!(
        principal,
        Principal::Bearer {
            role: Role::Operator,
            ..
        }
    ) {
        check_other_admin_remains(&state, tenant, user)?;
    }
    member.status = MembershipStatus::Removed;
    store(draft, tenant, user, member);
    revoke(draft, tenant, user, |_| true, true);
    for (_, name, key) in state.ssh_keys().filter(|(of, ..)| *of == tenant) {
        let entity = Entity::SshKey(tenant.clone(), name.clone());
        if key.person.as_deref().or(state.ownership(&entity).owner) == Some(user) {
            fields::change(draft, entity, |fields| fields.ssh_key = Some(Box::default()));
        }
    }
    for (name, service) in state.services_of(tenant) {
        let keys = state
            .fields_of(&Entity::Service(tenant.clone(), name.name.clone()))
            .key_owners
            .iter()
            .flatten();
        for (id, _) in keys.filter(|(id, owner)| owner == user && service.keys.contains_key(id)) {
            let (service, id, key) = (name.clone(), *id, None);
            draft.emit(Event::ServiceKeyChanged(Box::new(ServiceKeyChanged {
                service,
                id,
                key,
            })));
        }
    }
    Ok(())
}

/// Revokes a user's tokens that do not match their current role. A member token that acts for an administrator would
/// start workloads with every secret.
fn revoke_other_role(draft: &mut Draft, tenant: &TenantId, user: &str, is_admin: bool) {
    revoke(
        draft,
        tenant,
        user,
        |role| (role == Role::Member) == is_admin,
        !is_admin,
    );
}

/// Revokes a user's tokens. With `with_issued`, also revokes those that the user issued for others and may have copied.
fn revoke(draft: &mut Draft, tenant: &TenantId, user: &str, has_role: impl Fn(Role) -> bool, with_issued: bool) {
    let state = draft.state();
    let revoked = valid_tokens(draft, tenant).filter(|token| match state.user_of(token.token) == Some(user) {
        // A workload's rights follow its owner's, so its token outlasts a change of role.
        true if state.lease_of_token(token.token).is_some() => has_role(Role::Member) && has_role(Role::Tenant),
        true => has_role(token.role),
        false => with_issued && state.parent_of(token.token).and_then(|parent| state.user_of(parent)) == Some(user),
    });
    for token in Vec::from_iter(revoked.map(|token| token.token)) {
        draft.emit(Event::TokenRevoked { token });
    }
}

fn valid_tokens<'a>(draft: &'a Draft, tenant: &'a TenantId) -> impl Iterator<Item = &'a AccessToken> {
    let unrevoked = draft.state().access_tokens.values().filter(|access| !access.revoked);
    unrevoked.map(|access| &access.token).filter(move |token| {
        token.tenant.as_ref() == Some(tenant)
            && token.role != Role::Operator
            && token.expires.is_none_or(|at| at > draft.at())
    })
}
