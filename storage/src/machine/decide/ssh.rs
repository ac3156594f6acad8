//! Decides tenants' SSH keys.

use holdfast_proto::fields::{Entity, Fields};
use holdfast_proto::id::{Name, TenantId, TokenId};
use holdfast_proto::rejection::Rejection;
use holdfast_proto::ssh::{KEY_BYTES_MAX, KEYS_MAX, SshKey};
use holdfast_proto::tenant::Principal;
use holdfast_proto::version;

use super::super::draft::Draft;
use super::{account, fields, token, validate};

/// Adding a key again binds it to the caller's token, so that tokens can be rotated.
pub(super) fn set_key(
    draft: &mut Draft,
    principal: &Principal,
    tenant: &TenantId,
    name: &Name,
    line: Option<&str>,
) -> Result<(), Rejection> {
    validate::cluster_version(draft.level(), version::WORKSPACES, "SSH keys")?;
    draft.tenant(tenant)?;
    let (state, mut key) = (draft.state(), SshKey::default());
    let existing = state.ssh_key(tenant, name);
    if let Some(line) = line {
        account::check_open(draft, tenant)?;
        validate::within("bytes of the SSH key", line.len(), 1..=KEY_BYTES_MAX)?;
        if line.chars().any(char::is_control) {
            return Err(validate::out_of_range("SSH key", name, "free of control characters"));
        }
        let token = token::caller_token(draft, principal)?.token;
        (key.line, key.created) = (line.to_owned(), existing.map_or(draft.at(), |old| old.created));
        (key.token, key.person) = (Some(token), state.person_of(token).map(str::to_owned));
        check_unique(draft, tenant, name, &key)?;
    } else if existing.is_none() {
        return Err(validate::out_of_range(
            "SSH key",
            name,
            "one of `holdfast ssh-key list`",
        ));
    }
    store(draft, Entity::SshKey(tenant.clone(), name.clone()), key);
    Ok(())
}

/// A key has one name, so that removing it leaves no copy that still works.
fn check_unique(draft: &Draft, tenant: &TenantId, name: &Name, key: &SshKey) -> Result<(), Rejection> {
    let mut count = 1;
    for (_, other, stored) in draft.state().ssh_keys().filter(|(owner, ..)| *owner == tenant) {
        match (other == name, stored.public_key() == key.public_key()) {
            (true, true) => {}
            (false, false) => count += 1,
            (true, false) => return Err(validate::out_of_range("name", name, "one that no other SSH key has")),
            (false, true) => {
                let allowed = format!("{other}, under which this key is already stored");
                return Err(validate::out_of_range("name", name, &allowed));
            }
        }
    }
    validate::within("number of SSH keys", count, 0..=KEYS_MAX)
}

/// Removes the SSH keys that revoked tokens added, so that a leaked token leaves no access behind.
pub(super) fn remove_keys_of(draft: &mut Draft, revoked: &[TokenId]) {
    let keys = draft.state().ssh_keys();
    let added = keys.filter(|(.., key)| key.token.is_some_and(|token| revoked.contains(&token)));
    let added = added.map(|(tenant, name, _)| Entity::SshKey(tenant.clone(), name.clone()));
    for entity in added.collect::<Vec<_>>() {
        store(draft, entity, SshKey::default());
    }
}

fn store(draft: &mut Draft, entity: Entity, key: SshKey) {
    let mut changed = Fields::default();
    changed.ssh_key = Some(Box::new(key));
    fields::set(draft, entity, changed);
}
