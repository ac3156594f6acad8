//! How a test reports that this machine cannot run it.

use std::fmt::Display;
use std::io::Write;
use std::path::{Path, PathBuf};

/// Reports a skipped test, or fails it if `HOLDFAST_NO_SKIP` is set, as in CI.
#[track_caller]
pub fn skip(reason: impl Display) {
    assert!(
        std::env::var_os("HOLDFAST_NO_SKIP").is_none(),
        "HOLDFAST_NO_SKIP is set, but this test cannot run: {reason}"
    );
    // Not `eprintln`, whose output the harness hides when a test passes.
    let thread = std::thread::current();
    let _ = writeln!(
        std::io::stderr(),
        "skipped {}: {reason}",
        thread.name().unwrap_or("a test")
    );
}

/// Returns a path in the public data sets, for a test marked `needs_data`. A relative `HOLDFAST_DATA` starts at the workspace.
///
/// # Panics
///
/// If the path does not exist.
#[track_caller]
pub fn data_path(path: &str) -> PathBuf {
    let root = std::env::var_os("HOLDFAST_DATA").expect("HOLDFAST_DATA is not set");
    let workspace = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let path = workspace.join(root).join(path);
    assert!(path.exists(), "HOLDFAST_DATA is set, but {} is missing", path.display());
    path
}

/// Returns a path in the public data sets. They are not in the repository, so an unset `HOLDFAST_DATA` is never a failure.
#[deprecated = "a test that returns early is reported as passed; use `needs_data` and `data_path`"]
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
