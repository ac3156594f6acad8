//! Encrypts secrets with a key that is derived from the CA key, which only voters have and no backup contains.

use std::collections::BTreeMap;
use std::path::Path;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use holdfast_base::identity::ca::NodeKey;
use holdfast_base::identity::secret::Secret;
use holdfast_client::job_backend::JobError;
use holdfast_proto::customer::member::split_secret;
use holdfast_proto::fields::Entity;
use holdfast_proto::id::{LeaseId, TenantId};
use holdfast_proto::job::Job;
pub(crate) use holdfast_proto::job::{BUCKET_VARIABLES, REGISTRY_AUTH};
use holdfast_proto::setting::Sealed;
use holdfast_proto::volume::VolumeName;
use holdfast_storage::machine::State;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};

/// The current CA key, and that of the cluster whose backup was restored, if the operator has put it there.
const KEY_FILES: [&str; 2] = ["ca.key", "previous-ca.key"];
/// Marks the error for a missing previous key. This is a wire format: errors cross nodes as text, and released nodes
/// send these exact words.
const UNKNOWN_KEY_WIRE_MARKER: &str = "was encrypted by the cluster that this one was restored from";

/// Whether another voter may be able to decrypt the secret.
pub(crate) fn is_unknown_key(error: &JobError) -> bool {
    matches!(error, JobError::Invalid(why) if why.contains(UNKNOWN_KEY_WIRE_MARKER))
}

/// In a lease's decrypted values: its token, and its secret environment as JSON.
pub(crate) const TOKEN_VARIABLE: &str = holdfast_proto::lease_token::TOKEN_NAME;
pub(crate) const ENVIRONMENT_VARIABLE: &str = holdfast_proto::lease_token::ENVIRONMENT_NAME;

pub(crate) type Values = BTreeMap<String, String>;

struct Key {
    id: String,
    cipher: LessSafeKey,
    gang_root_key: [u8; 32],
}

impl Key {
    fn derive(material: &[u8]) -> Option<Self> {
        let key = blake3::derive_key("holdfast 2026 key that encrypts tenants' secrets", material);
        Some(Self {
            id: hex::encode(&blake3::derive_key("holdfast 2026 name of the key for secrets", material)[..8]),
            cipher: LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, &key).ok()?),
            gang_root_key: blake3::derive_key("holdfast 2026 key from which the keys of gangs are derived", material),
        })
    }
}

/// A voter's keys, the current one first.
pub(crate) struct Keys(Vec<Key>);

/// Returns the associated data that binds a ciphertext to its tenant and name, so that it cannot be copied to another
/// tenant.
fn associated_data(tenant: &TenantId, name: &str) -> Aad<String> {
    Aad::from(format!("{tenant}/{name}"))
}

impl Keys {
    pub(crate) fn load(data: &Path) -> Result<Self, JobError> {
        let read = |name: &&str| {
            let pem = Secret::new(std::fs::read_to_string(data.join("identity").join(name)).ok()?);
            Key::derive(NodeKey::from_pem(&pem).ok()?.to_pkcs8().expose())
        };
        let current = read(&KEY_FILES[0])
            .ok_or_else(|| JobError::Unavailable("this node does not have the CA key".to_owned()))?;
        Ok(Self(
            [current]
                .into_iter()
                .chain(KEY_FILES[1..].iter().filter_map(read))
                .collect(),
        ))
    }

    /// The key by which the ranks of one lease recognise each other.
    pub(crate) fn of_gang(&self, lease: LeaseId) -> String {
        blake3::keyed_hash(&self.0[0].gang_root_key, lease.to_string().as_bytes()).to_string()
    }

    pub(crate) fn seal(&self, tenant: &TenantId, name: &str, value: String, nonce: [u8; NONCE_LEN]) -> Sealed {
        let (key, mut data) = (&self.0[0], value.into_bytes());
        let sealed = key.cipher.seal_in_place_append_tag(
            Nonce::assume_unique_for_key(nonce),
            associated_data(tenant, name),
            &mut data,
        );
        sealed.expect("a secret is far below the cipher's size limit");
        Sealed {
            key: key.id.clone(),
            data: BASE64_STANDARD.encode([&nonce[..], &data].concat()),
        }
    }

    pub(crate) fn open(&self, tenant: &TenantId, name: &str, sealed: &Sealed) -> Result<String, JobError> {
        let invalid = |why| JobError::Invalid(format!("secret {name} {why}; set it again with `holdfast secret set`"));
        let key = self.0.iter().find(|key| key.id == sealed.key);
        let key = key.ok_or_else(|| invalid(UNKNOWN_KEY_WIRE_MARKER))?;
        let opened = BASE64_STANDARD.decode(&sealed.data).ok().and_then(|mut data| {
            let (nonce, rest) = data.split_first_chunk_mut()?;
            let plain = key
                .cipher
                .open_in_place(
                    Nonce::assume_unique_for_key(*nonce),
                    associated_data(tenant, name),
                    rest,
                )
                .ok()?;
            String::from_utf8(plain.to_vec())
                .ok()
                .filter(|text| !text.contains('\0'))
        });
        opened.ok_or_else(|| invalid("cannot be decrypted"))
    }
}

/// Decrypts one secret with the CA key in a data directory, for the tests of released data.
#[doc(hidden)]
pub fn open_secret(data: &Path, tenant: &TenantId, name: &str, sealed: &Sealed) -> Result<String, JobError> {
    Keys::load(data)?.open(tenant, name, sealed)
}

/// The user whose secrets are used.
#[derive(Clone, Copy)]
pub(crate) struct Owner<'a> {
    pub(crate) tenant: &'a TenantId,
    pub(crate) user: Option<&'a str>,
}

impl<'a> Owner<'a> {
    /// A user without a membership has only the tenant's secrets. That is everyone while nodes of an earlier release run.
    pub(crate) fn new(state: &State, tenant: &'a TenantId, user: Option<&'a str>) -> Self {
        let user = user.filter(|user| state.membership(tenant, user).is_some());
        Self { tenant, user }
    }

    pub(crate) fn of_volume(state: &'a State, volume: &'a VolumeName) -> Self {
        Self::new(
            state,
            &volume.tenant,
            state.ownership(&Entity::Volume(volume.clone())).owner,
        )
    }

    /// Returns the storage key of each credential in `names` that is set.
    pub(crate) fn credentials(self, state: &State, names: &[&str]) -> Vec<String> {
        let mut stored = Vec::from_iter(
            names
                .iter()
                .filter_map(|name| state.credential_for(self.tenant, self.user, name)),
        );
        // A member's own key must not be combined with the tenant's session token or endpoint.
        if stored
            .iter()
            .any(|name| matches!(split_secret(name), ("AWS_ACCESS_KEY_ID", Some(_))))
        {
            stored.retain(|name| !BUCKET_VARIABLES.contains(&name.as_str()));
        }
        stored
    }

    /// Returns the storage keys of a job's secrets, and of the credentials for its image and buckets.
    pub(crate) fn needed(self, state: &State, job: &Job) -> Result<Vec<String>, JobError> {
        let mut stored = self.credentials(state, &job.credentials());
        for name in &job.secrets {
            let or_private = self.user.map_or("", |_| ", or is no longer shared");
            let missing = || JobError::Invalid(format!("secret {name} has been removed{or_private}"));
            stored.push(state.secret_for(self.tenant, self.user, name).ok_or_else(missing)?);
        }
        Ok(stored)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_key_wire_marker_is_stable() {
        assert_eq!(
            UNKNOWN_KEY_WIRE_MARKER,
            "was encrypted by the cluster that this one was restored from"
        );
    }

    #[test]
    fn a_secret_decrypts_only_with_its_tenant_name_and_key() {
        let keys = |materials: &[&[u8]]| Keys(materials.iter().filter_map(|material| Key::derive(material)).collect());
        let (blue, red): (TenantId, TenantId) = ("blue".parse().unwrap(), "red".parse().unwrap());
        let sealed = keys(&[b"old"]).seal(&blue, "TOKEN", "hunter2".to_owned(), [7; NONCE_LEN]);
        assert!(
            !BASE64_STANDARD
                .decode(&sealed.data)
                .unwrap()
                .windows(7)
                .any(|window| window == b"hunter2")
        );
        let restored = keys(&[b"new", b"old"]);
        assert_eq!(restored.open(&blue, "TOKEN", &sealed).unwrap(), "hunter2");
        assert!(restored.open(&red, "TOKEN", &sealed).is_err());
        assert!(restored.open(&blue, "OTHER", &sealed).is_err());
        let lost = keys(&[b"new"]).open(&blue, "TOKEN", &sealed).unwrap_err();
        assert!(lost.to_string().contains("restored"), "{lost}");
        assert!(is_unknown_key(&lost));
        assert!(!is_unknown_key(&restored.open(&red, "TOKEN", &sealed).unwrap_err()));
    }
}
