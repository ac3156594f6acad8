//! Caches each tenant's resolved image references on disk, for a registry outage that outlasts the daemon.

use std::fs;
use std::path::PathBuf;
use std::sync::Mutex;

use holdfast_base::file::{self, Durability};
use holdfast_client::job_backend::PinnedImage;
use holdfast_proto::id::TenantId;
use serde::{Deserialize, Serialize};

use crate::context::JobContext;
use crate::lock;

/// Cache directory beside the runs, with one file per tenant and one for anonymous lookups.
const TAGS_DIR: &str = "tags";
/// References that are kept for one tenant.
const ENTRIES_MAX: usize = 256;

static WRITE_LOCK: Mutex<()> = Mutex::new(());

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Entry {
    /// A digest of the reference and the credentials that it was read with.
    pub(super) key: String,
    pub(super) pinned: PinnedImage,
    /// Until this time on the wall clock, the registry is not queried again.
    pub(super) until_ms: u64,
}

fn path(context: &JobContext, tenant: Option<&TenantId>) -> PathBuf {
    let name = tenant.map_or("public.json".to_owned(), |tenant| format!("tenant-{tenant}.json"));
    context.runs.join(TAGS_DIR).join(name)
}

/// A file that cannot be read counts as empty.
fn all(context: &JobContext, tenant: Option<&TenantId>) -> Vec<Entry> {
    serde_json::from_slice(&fs::read(path(context, tenant)).unwrap_or_default()).unwrap_or_default()
}

pub(super) fn find(context: &JobContext, tenant: Option<&TenantId>, key: &str) -> Option<Entry> {
    all(context, tenant).into_iter().find(|entry| entry.key == key)
}

/// Replaces a reference's entry, or with `None` forgets it.
pub(super) fn store(context: &JobContext, tenant: Option<&TenantId>, key: &str, entry: Option<Entry>) {
    let (_writing, path) = (lock(&WRITE_LOCK), path(context, tenant));
    let (own, others): (Vec<_>, Vec<_>) = all(context, tenant).into_iter().partition(|other| other.key == key);
    if own.first() == entry.as_ref() {
        return;
    }
    let entries: Vec<_> = entry.into_iter().chain(others).take(ENTRIES_MAX).collect();
    let written = fs::create_dir_all(context.runs.join(TAGS_DIR))
        .and_then(|()| file::replace(&path, &serde_json::to_vec(&entries)?, 0o644, Durability::Volatile));
    if let Err(error) = written {
        tracing::warn!(%error, "cannot store an image's digest");
    }
}
