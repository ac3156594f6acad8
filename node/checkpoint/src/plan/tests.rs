//! Runs the scanner and the planner on real directories, with a fake clock.

mod dates;
mod snapshots;
mod undecided;
mod whole_tree;
mod write_order;

use std::fs;
use std::path::PathBuf;

use super::*;
use crate::platform::{Linux, Platform};
use crate::record::Origin;
use crate::scan::Scanner;

/// The default file content, which passes for a complete zip file such as `torch.save` writes.
const ZIP: &str = "PK\x03\x04 data PK\x05\x06 and the end record..";

struct Job {
    root: tempfile::TempDir,
    scanners: Vec<Scanner>,
    planner: Planner,
    now_ms: u64,
    end: Option<End>,
    warning: String,
    writes: u64,
    saved: Option<Timestamp>,
    /// The number, name and source of the last checkpoint.
    identity: String,
}

impl Job {
    fn new(ranks: u32) -> Self {
        let (root, scanners) = (
            tempfile::tempdir().unwrap(),
            (0..ranks).map(|_| Scanner::default()).collect(),
        );
        Self {
            root,
            scanners,
            planner: Planner::new(true, ranks),
            now_ms: 0,
            end: None,
            warning: String::new(),
            writes: 0,
            saved: None,
            identity: String::new(),
        }
    }

    /// Paths begin with the rank.
    fn path(&self, path: &str) -> PathBuf {
        self.root.path().join(path)
    }

    /// Writes `path` or `path<content`, for each word.
    fn write(&mut self, files: &str) {
        for file in files.split(' ') {
            let default = if file.ends_with("/manifest.json") {
                r#"{"step":1,"files":[]}"#
            } else {
                ZIP
            };
            let (path, content) = file.split_once('<').unwrap_or((file, default));
            let path = self.path(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(&path, content).unwrap();
            // Real time stands almost still here.
            self.writes += 1;
            Linux.set_modified(&path, self.writes * 1_000_000_000).unwrap();
        }
    }

    fn restore(&mut self, path: &str, from: u32) {
        for rank in 0..self.scanners.len() {
            self.write(&format!("{rank}/{path}"));
            let stamp = Linux.stat(&self.path(&rank.to_string()), path).unwrap().stamp;
            self.scanners[rank]
                .record
                .restored
                .insert(path.to_owned(), (stamp, Origin::Shared(from)));
        }
    }

    /// Scans every 200 ms for `seconds`, and returns the files and symlinks of the last checkpoint committed
    /// meanwhile. Those that kept their previous version end in `*`.
    fn after(&mut self, seconds: u64) -> String {
        self.scans(seconds * 5)
    }

    fn scans(&mut self, count: u64) -> String {
        let mut committed = Vec::new();
        for _ in 0..count {
            self.now_ms += 200;
            let scan = |(rank, scanner): (usize, &mut Scanner)| {
                scanner.scan_directory(&self.root.path().join(rank.to_string()), self.now_ms, self.end)
            };
            let listings: Vec<_> = self.scanners.iter_mut().enumerate().map(scan).collect();
            self.planner.dates.observe(&listings, self.now_ms..self.now_ms);
            let (due, warning) = self.planner.plan(&listings, self.now_ms, false);
            self.warning = warning.text;
            let Some(_) = due else { continue };
            let plan = self.planner.plan(&listings, self.now_ms, true).0;
            self.planner.mark_taken(&listings, self.now_ms);
            let Some(plan) = plan else { continue };
            committed.clear();
            self.identity = format!("{:?} {} {:?}", plan.step, plan.name, plan.source);
            (self.saved, self.planner.incomplete) = (plan.saved, plan.incomplete);
            for (rank, scanner) in (0..).zip(&mut self.scanners) {
                let files = plan.files.get(&rank).into_iter().flatten();
                let (carried, stored): (Vec<_>, Vec<_>) = files.partition(|file| file.saved == Saved::Previous);
                let paths = [(&carried, "*"), (&stored, "")].into_iter().flat_map(|(files, mark)| {
                    let files = files.iter().filter(|file| !file.stat.path.ends_with('/'));
                    files.map(move |file| format!("{rank}/{}{mark}", file.stat.path))
                });
                committed.extend(paths);
                let stamps = stored.iter().map(|file| (file.stat.path.clone(), file.stat.stamp));
                let carried = Vec::from_iter(carried.iter().map(|file| file.stat.path.clone()));
                scanner.commit(stamps.collect(), &carried);
            }
        }
        committed.sort();
        committed.join(" ")
    }
}

#[test]
fn each_framework_commits_with_its_last_file_and_not_before() {
    for (ranks, early, last) in [
        (
            1,
            "0/checkpoint-4/training_args.bin 0/checkpoint-4/rng_state.pth",
            r#"0/checkpoint-4/trainer_state.json<{"grad_norm":NaN}"#,
        ),
        (
            1,
            "0/checkpoint-4/optimizer.pt 0/checkpoint-4/trainer_state.json<{",
            "0/checkpoint-4/trainer_state.json<{}",
        ),
        (
            2,
            "0/out/checkpoint-4/rng_state_0.pth 0/out/checkpoint-4/trainer_state.json<{}",
            "1/out/checkpoint-4/rng_state_1.pth",
        ),
        (1, "0/epoch=1-step=8.ckpt<PK\x03\x04cut", "0/epoch=1-step=8.ckpt"),
        (
            2,
            "0/last.ckpt/__0_0.distcp 1/last.ckpt/__1_0.distcp 0/last.ckpt/.metadata",
            "0/last.ckpt/meta.pt",
        ),
        (2, "0/any/__0_0.distcp 1/any/__1_0.distcp", "0/any/.metadata"),
        (2, "0/__0_0.distcp 0/__0.metadata 1/__1_0.distcp", "1/__1.metadata"),
        (1, "0/global_step9/mp_rank_00_model_states.pt", "0/latest<global_step9"),
        (
            2,
            "0/tag/bf16_zero_pp_rank_0_mp_rank_00_optim_states.pt 0/latest<tag",
            "1/tag/bf16_zero_pp_rank_1_mp_rank_00_optim_states.pt",
        ),
        (
            2,
            "0/iter_0000100/mp_rank_00/model_optim_rng.pt 1/iter_0000100/mp_rank_01/model_optim_rng.pt",
            "0/latest_checkpointed_iteration.txt<100",
        ),
        (
            2,
            r#"0/step-007/a 0/step-007/manifest.json<{"holdfast_ranks":2}"#,
            "1/step-007/manifest.json",
        ),
    ] {
        let mut job = Job::new(ranks);
        job.write(early);
        assert_eq!(job.after(11), "", "{early}");
        assert!(job.warning.contains("is not protected"), "{early}");
        job.write(last);
        let all: BTreeSet<_> = early
            .split(' ')
            .chain([last])
            .map(|file| file.split('<').next().unwrap())
            .collect();
        assert_eq!(job.after(1), Vec::from_iter(all).join(" "));
        assert_eq!(job.warning, "");
    }
}

#[test]
fn orbax_commits_when_its_directory_is_renamed() {
    let mut job = Job::new(1);
    job.write("0/5.orbax-checkpoint-tmp/_CHECKPOINT_METADATA 0/5.orbax-checkpoint-tmp/state/d");
    assert_eq!(job.after(5), "");
    fs::rename(job.path("0/5.orbax-checkpoint-tmp"), job.path("0/5")).unwrap();
    assert_eq!(job.after(1), "0/5/_CHECKPOINT_METADATA 0/5/state/d");
}

#[test]
fn a_series_keeps_its_newest_and_best_steps_and_never_an_unmarked_one() {
    let mut job = Job::new(1);
    job.planner.older = Older::Unsupported;
    job.write("0/checkpoint-1/trainer_state.json<{} 0/checkpoint-2/trainer_state.json<{} 0/checkpoint-11/model.bin");
    job.write(r#"0/checkpoint-10/trainer_state.json<{"best_model_checkpoint":"out/checkpoint-1"} 0/config.json"#);
    assert_eq!(
        job.after(5),
        "0/checkpoint-1/trainer_state.json 0/checkpoint-10/trainer_state.json 0/config.json"
    );
    fs::remove_dir_all(job.path("0/checkpoint-11")).unwrap();
    job.after(10);
    assert_eq!(
        job.warning,
        "older steps are not protected until every node is upgraded"
    );
}

#[test]
fn a_rank_that_has_written_is_awaited_and_one_that_never_has_is_not() {
    let mut job = Job::new(3);
    job.write("0/step-1/manifest.json");
    assert_eq!(job.after(2), "");
    fs::create_dir_all(job.path("1/step-1.tmp")).unwrap();
    assert_eq!(job.after(30), "");
    fs::remove_dir(job.path("1/step-1.tmp")).unwrap();
    job.write("1/step-1/manifest.json");
    assert_eq!(job.after(1), "0/step-1/manifest.json 1/step-1/manifest.json");
    job.write("0/step-2/manifest.json");
    assert_eq!(job.after(30), "");
    assert_eq!(job.warning, "step-2 is not protected: rank 1 has not written its shard");
}

#[test]
fn files_that_are_numbered_by_rank_are_no_steps() {
    let mut job = Job::new(2);
    for _ in 0..3 {
        job.write("0/step0");
        job.write("1/step1");
        assert_eq!(job.after(5), "0/step0 1/step1");
    }
}

#[test]
fn plain_files_commit_together_once_closed_and_unchanged() {
    let mut job = Job::new(1);
    job.write("0/model.pt 0/optimizer.pt<PK\x03\x04cut 0/train.log");
    let open = |name| fs::File::options().append(true).open(job.path(name)).unwrap();
    let (writer, _log) = (open("0/optimizer.pt"), open("0/train.log"));
    assert_eq!(job.after(20), "");
    assert!(job.warning.ends_with("optimizer.pt is still open for writing"));
    job.write("0/optimizer.pt");
    drop(writer);
    assert_eq!(job.after(2), "");
    assert_eq!(job.after(2), "0/model.pt 0/optimizer.pt 0/train.log");
    job.write("0/train.log<more");
    assert_eq!(job.after(5), "", "a log alone waits for its minute");
}

#[test]
fn a_progress_file_delays_no_save() {
    let mut job = Job::new(1);
    job.write("0/model.pt");
    let change = |_| {
        job.write("0/status.json");
        job.after(1)
    };
    assert_eq!(String::from_iter((0..12).map(change)), "0/model.pt 0/status.json");
}

#[test]
fn a_file_with_a_step_commits_while_later_ones_keep_coming() {
    let mut job = Job::new(2);
    let write_next = |step| {
        job.write(&format!("0/step-{step}000.restart"));
        job.after(2)
    };
    assert_eq!(
        [1, 2, 3].map(write_next),
        ["", "0/step-1000.restart 0/step-2000.restart", ""]
    );
}

#[test]
fn a_model_is_not_paired_with_the_optimizer_of_a_save_that_was_missed() {
    const PAIR: &str = "0/model.pt 0/optim.pt";
    let mut job = Job::new(1);
    job.write(PAIR);
    assert_eq!(job.after(5), PAIR);
    job.write("0/model.pt 0/optim.pt 0/model.pt");
    assert_eq!(job.after(5), "");
    job.write("0/optim.pt");
    assert_eq!(job.after(5), PAIR);

    // Another job always saves its model last.
    let mut job = Job::new(1);
    for _ in 0..2 {
        job.write("0/optim.pt 0/model.pt");
        assert_eq!(job.after(5), PAIR);
    }
}

#[test]
fn a_save_in_place_waits_for_the_file_that_has_ended_earlier_saves() {
    for (early, last) in [
        ("0/actor.pt", "0/critic.pt"),
        ("0/run/net.pth", "0/run/opt.pth"),
        ("0/model.pt 0/optim.pt", "0/scheduler.pt"),
    ] {
        let (mut job, all) = (Job::new(1), format!("{early} {last}"));
        job.write("0/vocab.pkl");
        job.after(5);
        let whole = format!("{all} 0/vocab.pkl");
        // The second round learns the order again.
        for _ in 0..2 {
            for _ in 0..3 {
                job.write(&all);
                assert_eq!(job.after(5), whole);
            }
            for torn in [early, &format!("{all} {early}")] {
                job.write(torn);
                assert_eq!(job.after(30), "");
                job.write(last);
                assert_eq!(job.after(5), whole);
            }
            // The job has stopped writing it.
            for seconds in [65, 5] {
                job.write(early);
                assert_eq!(job.after(seconds), whole);
            }
        }
    }
}

#[test]
fn occasional_files_and_the_order_of_shards_delay_no_save() {
    for saves in [
        ["0/last.pt 0/best.pt", "0/last.pt 0/best.pt", "0/last.pt"],
        ["0/net.pt 0/vocab.pkl", "0/net.pt", "0/net.pt"],
        [
            "0/rank0.pt 0/rank1.pt",
            "0/rank0.pt 0/rank1.pt",
            "0/rank1.pt 0/rank0.pt",
        ],
    ] {
        let mut job = Job::new(1);
        for save in [0, 1, 1, 1, 2].map(|index| saves[index]) {
            job.write(save);
            assert_eq!(job.after(5).split(' ').count(), 2, "{save}");
        }
    }
}

#[test]
fn shards_overwritten_in_place_are_never_mixed() {
    for (first, partial, rest) in [
        ("0/rank0.pt 1/rank1.pt", "0/rank0.pt", "1/rank1.pt"),
        (
            "0/d/__0_0.distcp 1/d/__1_0.distcp 0/d/.metadata",
            "1/d/__1_0.distcp",
            "0/d/__0_0.distcp 0/d/.metadata",
        ),
        (
            "0/d/w 0/d/.holdfast-commit 1/d/w 1/d/.holdfast-commit",
            "0/d/w 0/d/.holdfast-commit 1/d/w",
            "1/d/.holdfast-commit",
        ),
    ] {
        let mut job = Job::new(2);
        job.write(first);
        let whole = job.after(4);
        assert_eq!(whole.split(' ').count(), first.split(' ').count());
        job.write(partial);
        assert_eq!(job.after(30), "", "{partial}");
        job.write(rest);
        assert_eq!(job.after(4), whole);
    }
}

#[test]
fn no_commit_drops_what_is_being_replaced() {
    let mut job = Job::new(1);
    job.write("0/last.pt 0/checkpoint-1/trainer_state.json<{}");
    assert_ne!(job.after(4), "");
    job.write("0/last.pt<PK\x03\x04cut 0/checkpoint-2/trainer_state.json<{}");
    assert!(job.after(5).ends_with("0/checkpoint-2/trainer_state.json 0/last.pt*"));
    for step in ["0/checkpoint-1", "0/checkpoint-2"] {
        fs::remove_dir_all(job.path(step)).unwrap();
    }
    job.write("0/last.pt 0/checkpoint-3/training_args.bin");
    assert_eq!(job.after(5), "0/checkpoint-2/trainer_state.json* 0/last.pt");
}

#[test]
fn restored_files_are_kept_once_until_any_rank_rewrites_or_deletes_them() {
    let mut job = Job::new(2);
    for (path, from) in [("kept.pt", 3), ("deleted.pt", 1), ("last.pt", 1)] {
        job.restore(path, from);
    }
    assert_eq!(job.after(5), "");
    fs::remove_file(job.path("0/deleted.pt")).unwrap();
    job.write("0/last.pt");
    assert_eq!(job.after(4), "0/last.pt 1/kept.pt");
}

#[test]
fn last_writes_count_unless_they_are_truncated() {
    let cut_tensors = "0/m.safetensors<\x1c\0\0\0\0\0\0\0{\"w\":{\"data_offsets\":[0,4]}}123";
    for (end, file, commits) in [
        (End::Clean, "0/state<1", true),
        (End::Interrupted, "0/state<1", true),
        (End::Interrupted, "0/state<", true),
        (End::Interrupted, "0/state.npy<", false),
        (End::Killed, "0/state<1", true),
        (End::Killed, "0/model.pt", true),
        (End::Clean, "0/model.pt<PK\x03\x04cut", false),
        (End::Clean, cut_tensors, false),
        (End::Killed, &format!("{cut_tensors}4"), true),
    ] {
        let mut job = Job::new(1);
        job.write(file);
        (job.end, job.planner.is_stopping) = (Some(end), true);
        assert_eq!(
            (!job.after(1).is_empty(), job.warning.is_empty()),
            (commits, commits),
            "{end:?} {file}"
        );
    }
}

#[test]
fn symlinks_and_leases_without_the_checkpoints_flag_are_reported() {
    let mut job = Job::new(1);
    job.planner = Planner::new(false, 1);
    job.planner.older = Older::Unsupported;
    job.write("0/model.pt 0/step-1/manifest.json");
    std::os::unix::fs::symlink(job.path("0/step-1"), job.path("0/link")).unwrap();
    assert_eq!(job.after(1), "0/step-1/manifest.json");
    assert!(job.warning.starts_with("link is not protected: symlinks"));
    assert_eq!(job.after(11), "");
    assert_eq!(
        job.warning,
        "model.pt is not protected: the lease was created without --checkpoints"
    );
}

#[test]
fn a_later_step_waits_for_everything_that_the_first_had() {
    let zero = "0/t/zero_pp_rank_0_mp_rank_00_optim_states.pt";
    for (ranks, first, partial, rest) in [
        (
            1,
            "0/step_1/model.pt 0/step_1/adam.pt",
            "0/step_2/model.pt",
            "0/step_2/adam.pt",
        ),
        (1, "0/model.pt 0/optimizer.pt", "0/model.pt", "0/optimizer.pt"),
        (
            1,
            "0/step_1/a/x.distcp 0/step_1/a/.metadata 0/step_1/b/x.distcp 0/step_1/b/.metadata",
            "0/step_2/a/x.distcp 0/step_2/a/.metadata",
            "0/step_2/b/x.distcp 0/step_2/b/.metadata",
        ),
        (
            1,
            &format!("0/t/m_model_states.pt {zero} 0/latest<t"),
            "0/t/m_model_states.pt 0/latest<t",
            zero,
        ),
        (
            1,
            "0/t/m_model_states.pt 0/latest<t",
            "0/t/m_model_states.pt",
            "0/latest<t",
        ),
        (
            2,
            "0/step-1/manifest.json 1/step-1/manifest.json",
            "0/step-2/manifest.json 1/step-2/a",
            "1/step-2/manifest.json",
        ),
        (
            1,
            "0/bert-epoch3/checkpoint-1/trainer_state.json<{}",
            "0/bert-epoch3/checkpoint-2/model.bin",
            "0/bert-epoch3/checkpoint-2/trainer_state.json<{}",
        ),
    ] {
        let mut job = Job::new(ranks);
        job.write(first);
        assert_ne!(job.after(4), "", "{first}");
        job.write(partial);
        assert_eq!(job.after(20), "", "{partial}");
        job.write(rest);
        assert!(job.after(4).contains(rest.split(['<', ' ']).next().unwrap()), "{rest}");
    }
}

#[test]
fn protection_continues_past_other_tags_new_epochs_and_unfinished_side_files() {
    for (first, second, seconds, expected) in [
        (
            "0/best/m_model_states.pt 0/latest<best",
            "0/last/m_model_states.pt 0/latest<last",
            1,
            "0/best/m_model_states.pt 0/last/m_model_states.pt 0/latest",
        ),
        (
            "0/epoch_0_step_9/.holdfast-commit",
            "0/epoch_1_step_1/.holdfast-commit",
            1,
            "0/epoch_0_step_9/.holdfast-commit 0/epoch_1_step_1/.holdfast-commit",
        ),
        (
            "0/config.json",
            "0/side.npz<PK\x03\x04cut 0/checkpoint-1/trainer_state.json<{}",
            1,
            "0/checkpoint-1/trainer_state.json 0/config.json",
        ),
        (
            "0/step1.pt 0/best_step1.pt",
            "0/step2.pt",
            64,
            "0/best_step1.pt 0/step1.pt 0/step2.pt",
        ),
    ] {
        let mut job = Job::new(1);
        job.write(first);
        assert_ne!(job.after(4), "");
        job.write(second);
        assert_eq!(job.after(seconds), expected);
    }
}

#[test]
fn deleted_weights_stay_for_a_minute_or_until_the_job_succeeds() {
    for (end, committed) in [
        (None, "0/metrics.json 0/model.pt*"),
        (Some(End::Clean), "0/metrics.json"),
    ] {
        let mut job = Job::new(1);
        job.write("0/model.pt");
        assert_eq!(job.after(4), "0/model.pt");
        fs::remove_file(job.path("0/model.pt")).unwrap();
        job.write("0/metrics.json");
        job.end = end;
        assert_eq!(job.after(51), committed);
        assert_eq!(job.after(60), if end.is_none() { "0/metrics.json" } else { "" });
    }
}
