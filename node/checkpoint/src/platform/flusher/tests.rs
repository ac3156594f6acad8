use std::fs;
use std::os::unix::fs::FileExt;

use holdfast_base::env::{Clock, OsClock};

use super::*;
use crate::platform::{Linux, Platform};

struct Run {
    directory: tempfile::TempDir,
    flusher: Flusher,
}

impl Run {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        fs::create_dir(directory.path().join(CHECKPOINTS_DIR)).unwrap();
        let flusher = Flusher::new(directory.path(), HashSet::new()).unwrap();
        Self { directory, flusher }
    }

    fn path(&self, path: &str) -> PathBuf {
        self.flusher.root.join(path)
    }

    fn write(&self, path: &str, data: &str) {
        fs::create_dir_all(self.path(path).parent().unwrap()).unwrap();
        fs::write(self.path(path), data).unwrap();
    }

    /// Flushes after a scan that has found changes in `directory`.
    fn flush(&mut self, directory: &str) {
        lock(&self.flusher.watches).watch_missing([directory.to_owned()].into());
        let flushed = self.flusher.flush_batch();
        self.flusher.journal.record(flushed.into_iter());
    }

    fn verdicts(&self) -> Vec<String> {
        let found = Linux.list(&self.flusher.root).unwrap();
        let verdicts = journal::verdicts(self.directory.path(), found.iter());
        let describe = |stat: &crate::platform::Stat| Some(format!("{} {:?}", stat.path, verdicts.get(&stat.stamp)?));
        BTreeSet::from_iter(found.iter().filter_map(describe))
            .into_iter()
            .collect()
    }
}

#[test]
fn only_closed_versions_have_a_verdict() {
    let mut run = Run::new();
    run.write("old/early", "");
    run.flush("");
    for path in ["old/late", "new/deep/moved", "rewritten", "state.tmp"] {
        run.write(path, "data");
    }
    let _open = File::create(run.path("open")).unwrap();
    rustix::fs::mkfifoat(rustix::fs::CWD, run.path("pipe"), rustix::fs::Mode::RWXU).unwrap();
    std::os::unix::fs::symlink(run.directory.path(), run.path("outside")).unwrap();
    run.flush("");
    fs::rename(run.path("new"), run.path("renamed")).unwrap();
    fs::rename(run.path("state.tmp"), run.path("state")).unwrap();
    run.flush("");
    run.write("renamed/deep/after", "");
    run.flush("");
    run.write("rewritten", "");
    let expected = [
        "old/early Closed",
        "old/late Closed",
        "renamed/deep/after Closed",
        "renamed/deep/moved Renamed",
        "state Renamed",
    ];
    assert_eq!(run.verdicts(), expected);
}

#[test]
fn a_large_file_whose_sync_was_cut_short_is_incomplete_only_if_it_lacks_data() {
    let (mut run, data) = (Run::new(), "x".repeat(2 << 20));
    for name in ["short", "whole", "zeros"] {
        run.write(name, &data);
    }
    lock(&run.flusher.watches).watch_missing([String::new()].into());
    assert_eq!(run.flusher.flush_batch().len(), 3);
    for name in ["short", "zeros"] {
        let file = File::options().write(true).open(run.path(name)).unwrap();
        let modified = file.metadata().unwrap().modified().unwrap();
        file.set_len(1 << 20).unwrap();
        if name == "zeros" {
            file.write_all_at(b"x", data.len() as u64 - 1).unwrap();
        }
        file.set_modified(modified).unwrap();
    }
    assert_eq!(run.verdicts(), ["short Incomplete", "zeros Incomplete"]);
}

#[test]
fn a_directory_in_use_gets_a_watch_among_any_number() {
    let mut run = Run::new();
    for number in 0..WATCHES_MAX + 10 {
        fs::create_dir(run.path(&number.to_string())).unwrap();
    }
    run.flush("");
    let watches = lock(&run.flusher.watches).watches.clone();
    assert_eq!(watches.len(), WATCHES_MAX);
    let watched = BTreeSet::from_iter(watches.values().map(|(directory, _)| directory.clone()));
    let idle = (0..)
        .map(|number| format!("{number}/"))
        .find(|name| !watched.contains(name))
        .unwrap();
    run.write(&format!("{idle}first"), "");
    run.flush(&idle);
    run.write(&format!("{idle}second"), "");
    run.flush("");
    assert_eq!(
        run.verdicts(),
        [format!("{idle}first Closed"), format!("{idle}second Closed")]
    );
}

#[test]
fn a_deletion_is_safe_once_it_is_flushed_until_the_next_commit() {
    let mut run = Run::new();
    for path in ["before", "deleted", "moved/file", "late", "again"] {
        run.write(path, "data");
    }
    run.flush("");
    fs::remove_file(run.path("before")).unwrap();
    run.flush("");
    let (record, committed_ms) = (run.directory.path().join(crate::record::NAME), OsClock.wall_ms() + 1);
    File::create(&record).unwrap();
    Linux.set_modified(&record, committed_ms * 1_000_000).unwrap();
    while OsClock.wall_ms() < committed_ms {}
    fs::remove_file(run.path("deleted")).unwrap();
    fs::rename(run.path("moved"), run.path("elsewhere")).unwrap();
    fs::remove_file(run.path("again")).unwrap();
    run.flush("");
    run.write("again", "data");
    run.flush("");
    fs::remove_file(run.path("again")).unwrap();
    fs::remove_file(run.path("late")).unwrap();
    let safe = journal::Deletions::load(run.directory.path());
    let covered = ["before", "deleted", "moved/", "moved/file", "late", "again"].map(|path| safe.covers(path));
    assert_eq!(covered, [false, true, true, true, false, false]);
}

#[test]
fn steps_are_reported_as_deleted_although_no_scan_saw_them() {
    let mut run = Run::new();
    run.write("saves/early", "");
    run.flush("");
    for path in ["saves/checkpoint_0/model", "saves/step-1.pt", "saves/log"] {
        run.write(path, "data");
    }
    fs::remove_dir_all(run.path("saves/checkpoint_0")).unwrap();
    for path in ["saves/step-1.pt", "saves/log"] {
        fs::remove_file(run.path(path)).unwrap();
    }
    let handle = Handle {
        changed: mpsc::sync_channel(1).0,
        watches: run.flusher.watches.clone(),
    };
    assert_eq!(handle.deleted(true), ["saves/step-1.pt", "saves/checkpoint_0/"]);
}
