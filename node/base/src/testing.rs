//! How a test reports that this machine cannot run it.

use std::fmt::Display;
use std::path::{Path, PathBuf};

/// Reports a skipped test, or fails it if `HOLDFAST_NO_SKIP` is set, as in CI.
#[track_caller]
pub fn skip(reason: impl Display) {
    assert!(
        std::env::var_os("HOLDFAST_NO_SKIP").is_none(),
        "HOLDFAST_NO_SKIP is set, but this test cannot run: {reason}"
    );
    eprintln!("skipped: {reason}");
}

/// Returns a path in the public data sets. They are not in the repository, so an unset `HOLDFAST_DATA` is never a failure.
#[track_caller]
pub fn data(path: &str) -> Option<PathBuf> {
    let Some(root) = std::env::var_os("HOLDFAST_DATA") else {
        eprintln!("skipped: HOLDFAST_DATA is not set");
        return None;
    };
    let path = Path::new(&root).join(path);
    if !path.exists() {
        skip(format!("{} is missing", path.display()));
    }
    path.exists().then_some(path)
}
