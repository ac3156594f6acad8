//! Tracks the placeholder operations in progress.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, Weak};

use crate::lock;

#[derive(Default)]
pub(crate) struct Fills {
    /// The runs whose fill requests are being served.
    pub(crate) watched: Mutex<BTreeSet<PathBuf>>,
    /// The runs whose placeholders are being reconciled.
    pub(crate) tended: Mutex<BTreeSet<PathBuf>>,
    locks: Mutex<BTreeMap<PathBuf, Weak<tokio::sync::Mutex<()>>>>,
}

impl Fills {
    /// Held while a placeholder is changed.
    pub(crate) fn lock_of(&self, link: &Path) -> Arc<tokio::sync::Mutex<()>> {
        let mut locks = lock(&self.locks);
        locks.retain(|_, lock| lock.strong_count() > 0);
        let known = locks.entry(link.to_owned()).or_default();
        let found = known.upgrade().unwrap_or_default();
        *known = Arc::downgrade(&found);
        found
    }
}
