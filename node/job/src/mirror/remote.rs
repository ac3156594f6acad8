//! Reads a mirror's objects, which are untrusted. All calls block.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::io;
use std::sync::LazyLock;
use std::sync::Mutex;

use holdfast_base::share::{Party, Pool, Share};
use holdfast_proto::checkpoint::Chunk;
use holdfast_proto::id::TenantId;
use object_store::path::Path as Key;

use super::format::{MANIFEST_BYTES_MAX, MANIFESTS, Manifest, ManifestName, PACKS, PackName};
use crate::bucket::{Bucket, in_parallel};
use crate::context::JobContext;
use crate::lock;
use crate::secret::{Owner, Values};
use crate::voter::{self, Request};

/// Each pack's table of contents: its chunks, in stored order.
pub(super) type Tables = BTreeMap<PackName, Vec<Chunk>>;
/// Fails once the operation is cancelled.
pub(super) type Permit<'a> = &'a (dyn Fn() -> io::Result<()> + Sync);

/// Limits concurrent bucket checks. A slow server ties up a thread for each, even after the request has timed out.
static CHECKS: LazyLock<Pool> = LazyLock::new(|| Pool::new("bucket checks", 36, 4));

pub(super) fn admit_check(tenant: &TenantId) -> io::Result<Share> {
    CHECKS.block(&Party::Tenant(tenant.clone()), || {
        Err(io::Error::other("too many requests are waiting for buckets; try again"))
    })
}

pub(super) struct Remote(pub(super) Bucket);

impl Remote {
    pub(super) fn open(context: &JobContext, owner: Owner<'_>, url: &str) -> io::Result<Self> {
        let request = match owner.user {
            Some(user) => Request::RevealUserBucket(owner.tenant.clone(), user.to_owned()),
            None => Request::RevealBucket(owner.tenant.clone()),
        };
        let secrets: Values = voter::call_any(context, &request).map_err(io::Error::other)?;
        if !secrets.contains_key("AWS_ACCESS_KEY_ID") {
            return Err(io::Error::other(
                "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY with `holdfast secret set`",
            ));
        }
        Bucket::open(context, &format!("{}/", url.trim_end_matches('/')), &secrets).map(Self)
    }

    pub(super) fn key(&self, directory: &str, name: impl Display) -> io::Result<Key> {
        self.0.below(&format!("{directory}/{name}"))
    }

    fn list<T: Ord>(&self, directory: &str, parse: fn(&str) -> Option<T>) -> io::Result<BTreeSet<T>> {
        Ok(self
            .0
            .list_at(&self.0.below(directory)?)?
            .iter()
            .filter_map(|name| parse(name))
            .collect())
    }

    /// Lists the manifests, oldest first.
    pub(super) fn manifests(&self) -> io::Result<Vec<ManifestName>> {
        self.list(MANIFESTS, ManifestName::parse).map(Vec::from_iter)
    }

    pub(super) fn packs(&self) -> io::Result<BTreeSet<PackName>> {
        self.list(PACKS, PackName::parse)
    }

    pub(super) fn manifest(&self, name: ManifestName) -> io::Result<Manifest> {
        Manifest::decode(
            name,
            &self.0.get_up_to(&self.key(MANIFESTS, name)?, MANIFEST_BYTES_MAX)?,
        )
    }

    /// Updates `tables` to cover exactly `packs`, fetching the missing tables. Damaged packs are left out.
    pub(super) fn load(
        &self,
        tables: &mut Tables,
        mut packs: BTreeSet<PackName>,
        permit: Permit<'_>,
    ) -> io::Result<()> {
        tables.retain(|name, _| packs.remove(name));
        let tables = &Mutex::new(tables);
        let load = move |name: PackName| {
            let table = name.table(&self.0.get_start(&self.key(PACKS, name)?, name.table_bytes())?);
            lock(tables).extend(table.map(|table| (name, table)));
            Ok(())
        };
        in_parallel(|pool| {
            packs
                .into_iter()
                .try_for_each(|name| permit().and_then(|()| pool.spawn(move || load(name))))
        })
    }
}
