//! `/v1/contacts`: finds a customer's tenants by an email address or a user name.

use axum::extract::Query;
use axum::response::Response;
use holdfast_proto::customer::member::MembershipStatus;
use holdfast_proto::id::TenantId;
use holdfast_storage::machine::State as Machine;
use serde::Deserialize;

use super::wire::{ContactList, TenantContact};
use crate::problem::Failure;
use crate::read::{Reading, off_runtime};

#[derive(Debug, Deserialize)]
pub(crate) struct ContactQuery {
    #[serde(default)]
    search: String,
}

/// Lists every tenant's users and contact address.
#[utoipa::path(get, path = "/v1/contacts", tag = "tenants", operation_id = "list_contacts",
    params(("search" = Option<String>, Query, description = "Only those whose address or user name contains this text, in any case"),
        ("consistency" = Option<String>, Query, description = "`linearizable` (default) or `stale`")),
    responses((status = 200, description = "Contacts", body = ContactList)))]
pub(crate) async fn list(reading: Reading, Query(query): Query<ContactQuery>) -> Result<Response, Failure> {
    off_runtime(move || {
        let (state, wanted) = (&*reading.state, query.search.trim().to_lowercase());
        let matches = |contact: &TenantContact| {
            let mut names = contact.email.iter().chain(&contact.user);
            names.any(|name| name.to_lowercase().contains(&wanted))
        };
        let all = state.tenants.keys().flat_map(|tenant| contacts_of(state, tenant));
        let mut list = ContactList::default();
        list.contacts = all.filter(matches).collect();
        Ok(reading.respond(&list))
    })
    .await
}

fn contacts_of<'a>(state: &'a Machine, tenant: &'a TenantId) -> impl Iterator<Item = TenantContact> + 'a {
    let own = state.tenant_fields(tenant).contact.as_deref();
    let own = own.and_then(|contact| contact.email.as_deref());
    let users = state.members_of(tenant).map(move |(user, member)| {
        let role = match member.status {
            MembershipStatus::Removed => "removed",
            MembershipStatus::Invited => "invited",
            MembershipStatus::Active if member.is_admin => "admin",
            MembershipStatus::Active => "member",
        };
        let email = state.contact_of(user).and_then(|contact| contact.email.as_deref());
        TenantContact::new(tenant, Some(user), email, role)
    });
    let own = own.map(|email| TenantContact::new(tenant, None, Some(email), "contact"));
    own.into_iter().chain(users)
}
