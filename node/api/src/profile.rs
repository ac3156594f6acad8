//! `/v1/profile`: a person's address, language and tenants.

use axum::extract::State;
use axum::response::Response;
use holdfast_client::wire::cluster::Applied;
use holdfast_proto::customer::CustomerAction;
use holdfast_proto::customer::member::MembershipStatus;
use holdfast_storage::machine::State as Machine;

use crate::auth::Caller;
use crate::body::{IdempotencyKey, JsonBody};
use crate::problem::Failure;
use crate::read::Reading;
use crate::sign_in::{is_same_name, seats};
use crate::storefront::wire::{Profile, ProfileOrder, ProfileTenant};
use crate::token::access_role_word;
use crate::{Api, storefront};

/// Returns the profile of the person who is signed in.
#[utoipa::path(get, path = "/v1/profile", tag = "sign-in",
    params(("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "The profile", body = Profile)))]
pub(crate) async fn show(caller: Caller, reading: Reading) -> Response {
    let state = &reading.state;
    let person = state
        .person_of(caller.token)
        .filter(|person| state.user_of(caller.token) == Some(*person));
    let contact = person
        .and_then(|person| state.contact_of(person))
        .cloned()
        .unwrap_or_default();
    // List tenants only for a sign-in session: a token that the person created may have been given to someone else.
    let signed_in_person = person.filter(|_| state.parent_of(caller.token).is_none());
    reading.respond(&Profile {
        tenants: signed_in_person.map_or_else(Vec::new, |person| {
            tenants(state, &caller, person, contact.email.as_deref())
        }),
        email: contact.email,
        language: contact.language,
        email_enabled: state.storefront().is_some_and(|settings| settings.email),
    })
}

/// Sets the language of the person's email.
#[utoipa::path(put, path = "/v1/profile", tag = "sign-in", request_body = ProfileOrder,
    responses((status = 200, description = "Profile changed", body = Applied)))]
pub(crate) async fn set(
    State(api): State<Api>,
    caller: Caller,
    IdempotencyKey(request): IdempotencyKey,
    JsonBody(order): JsonBody<ProfileOrder>,
) -> Result<Response, Failure> {
    storefront::apply(&api, &caller, request, CustomerAction::SetLanguage(order.language)).await
}

fn tenants(state: &Machine, caller: &Caller, person: &str, email: Option<&str>) -> Vec<ProfileTenant> {
    let is_own = |name: &str| is_same_name(name, person) || email.is_some_and(|email| is_same_name(name, email));
    // Another tenant may know the person under another name, with the same verified address.
    let has_address =
        |user: &str| email.is_some() && state.contact_of(user).and_then(|contact| contact.email.as_deref()) == email;
    let current = caller
        .tenant
        .as_ref()
        .and_then(|tenant| state.membership(tenant, person));
    let account = current.and_then(|member| member.subject.as_ref());
    // `seats` yields the memberships of all tenants.
    let mut memberships = Vec::from_iter(seats(state).filter(|membership| {
        let by_account = account.and_then(|account| membership.member.belongs_to(account));
        by_account.unwrap_or_else(|| is_own(membership.user) || has_address(membership.user))
            && membership.is_open(state)
    }));
    // Only one identity provider mapping rule applies to a person at a time, so keep the membership of the latest
    // sign-in.
    let latest = memberships
        .iter()
        .filter(|membership| membership.member.is_mapped)
        .filter_map(|membership| membership.member.signed_in)
        .max();
    memberships.retain(|membership| !membership.member.is_mapped || membership.member.signed_in == latest);
    memberships.sort_by_key(|membership| (membership.tenant, membership.member.status != MembershipStatus::Active));
    memberships.dedup_by_key(|membership| membership.tenant);
    Vec::from_iter(memberships.iter().map(|membership| ProfileTenant {
        tenant: membership.tenant.clone(),
        role: access_role_word(membership.role()).to_owned(),
        status: membership.member.status,
    }))
}
