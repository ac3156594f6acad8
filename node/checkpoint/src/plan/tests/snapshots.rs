//! Whatever is no unfinished save is kept as it is, under any name.

use std::io::Write;
use std::os::unix::fs::FileExt;

use super::*;
use crate::platform::flusher::journal::Flush;

/// Names that suggest something about a file.
const NAMES: [&str; 9] = [
    "md.xtc",
    "a.png",
    "train.log",
    "table.npy",
    "model.bin",
    "data.part",
    "step_3.dat",
    "epoch_1/x.pt",
    "latest",
];

fn append(job: &Job, name: &str) -> fs::File {
    let mut file = fs::File::options().append(true).open(job.path("0").join(name)).unwrap();
    file.write_all(b"more").unwrap();
    file
}

fn lose_power(job: &mut Job) {
    job.scanners[0] = Scanner::new(std::mem::take(&mut job.scanners[0].record), 0);
    job.end = Some(End::Vanished);
}

#[test]
fn a_growing_file_is_kept_every_minute_and_at_any_end() {
    for (name, end) in NAMES
        .into_iter()
        .flat_map(|name| [End::Interrupted, End::Killed].map(|end| (name, end)))
    {
        let (mut job, path) = (Job::new(1), format!("0/{name}"));
        job.write(&format!("{path}<first"));
        for _ in 0..2 {
            let _open = append(&job, name);
            assert_eq!(job.after(55), path);
        }
        let open = append(&job, name);
        job.after(1);
        job.scanners[0].stopping = true;
        drop(open);
        job.end = Some(end);
        assert_eq!((job.after(1), job.warning), (path, String::new()));
    }
}

#[test]
fn a_stream_of_files_is_kept_whole() {
    for pattern in ["N.png", "N.npy", "step_N.npy", "epoch_1/N.wav"] {
        let mut job = Job::new(1);
        let write_next = |number: usize| {
            job.write(&format!("0/{}<data", pattern.replace('N', &number.to_string())));
            (number, job.scans(1).split_terminator(' ').count())
        };
        let counts: Vec<_> = (1..=275).map(write_next).filter(|(_, kept)| *kept > 0).collect();
        assert!(
            !counts.is_empty() && counts.iter().all(|(written, kept)| written == kept),
            "{pattern}"
        );
    }
}

#[test]
fn a_save_is_taken_at_once_with_the_open_files_beside_it() {
    let mut job = Job::new(1);
    job.write("0/md.xtc<frames");
    let _trajectory = append(&job, "md.xtc");
    for (step, source) in [("Next", "None"), ("Next", "Some(Inferred)")] {
        job.write("0/md.cpt<state");
        assert_eq!(job.after(6), "0/md.cpt 0/md.xtc");
        assert_eq!(job.identity, format!("{step} md.cpt {source}"));
    }
}

#[test]
fn an_unfinished_save_holds_back_no_other_file() {
    for (first, torn, expected) in [
        ("0/last.pt", "0/last.pt<PK\x03\x04cut", "0/last.pt* 0/result"),
        ("0/model.pt 0/optim.pt", "0/model.pt", "0/model.pt* 0/optim.pt 0/result"),
        (
            "0/checkpoint-1/trainer_state.json<{}",
            "0/checkpoint-2/training_args.bin",
            "0/checkpoint-1/trainer_state.json 0/result",
        ),
    ] {
        let mut job = Job::new(1);
        job.write(first);
        job.after(5);
        job.write(&format!("{torn} 0/result<1"));
        job.end = Some(End::Interrupted);
        assert_eq!(job.after(1), expected);
        assert!(job.identity.starts_with("Same"), "{}", job.identity);
    }
}

#[test]
fn a_save_that_is_deleted_first_stays_until_the_next_is_finished() {
    let mut job = Job::new(1);
    job.write("0/checkpoint-1/trainer_state.json<{}");
    job.after(5);
    fs::remove_dir_all(job.path("0/checkpoint-1")).unwrap();
    job.write("0/result<1");
    assert_eq!(job.after(10), "0/checkpoint-1/trainer_state.json* 0/result");
    job.write("0/checkpoint-2/training_args.bin 0/result<2");
    assert_eq!(job.after(10), "0/checkpoint-1/trainer_state.json* 0/result");
    job.write("0/checkpoint-2/trainer_state.json<{}");
    assert!(!job.after(1).contains("checkpoint-1"));
    assert_eq!(job.identity, "Named(2) checkpoint-2 Some(Marked)");
}

#[test]
fn a_recreated_directory_loses_its_old_files() {
    let mut job = Job::new(1);
    job.write("0/out/a.npy<1 0/out/step_1.png<1");
    job.after(5);
    fs::remove_dir_all(job.path("0/out")).unwrap();
    job.write("0/out/b<2");
    job.end = Some(End::Killed);
    assert_eq!(job.after(1), "0/out/b");
}

#[test]
fn a_database_that_shrinks_is_no_unfinished_save() {
    for (header, expected) in [
        ("SQLite format 3\0", "0/db 0/db-wal"),
        ("another format..", "0/db* 0/db-wal"),
    ] {
        let mut job = Job::new(1);
        job.write("0/db");
        job.after(5);
        fs::write(job.path("0/db"), header).unwrap();
        let _open = append(&job, "db");
        job.write("0/db-wal<1");
        assert_eq!(job.after(10), expected);
    }
}

#[test]
fn a_busy_file_with_the_name_of_weights_delays_no_save() {
    let mut job = Job::new(1);
    for _ in 0..2 {
        job.write("0/model.pt 0/optim.pt");
        let update = |_| {
            job.write("0/table.npy<data");
            drop(append(&job, "table.npy"));
            job.scans(1)
        };
        let mut kept = (0..25).map(update);
        assert!(kept.any(|kept| kept.starts_with("0/model.pt 0/optim.pt")));
    }
}

#[test]
fn a_committed_file_that_never_settles_delays_no_first_save() {
    let mut job = Job::new(1);
    job.write("0/table.npy<data");
    job.after(5);
    job.write("0/last.pt");
    let update = |_| {
        drop(append(&job, "table.npy"));
        job.scans(1)
    };
    assert!((0..60).map(update).any(|kept| kept == "0/last.pt 0/table.npy"));
}

#[test]
fn an_unfinished_addition_to_a_committed_step_holds_back_no_other() {
    for (unfinished, kept) in [("0/step_3/c.npy.tmp", " 0/step_3/c.npy.tmp"), ("0/step_3/c.npy<", "")] {
        let mut job = Job::new(1);
        job.write("0/step_3/a.npy");
        job.after(5);
        job.write(&format!("0/step_3/b.npy {unfinished}"));
        job.end = Some(End::Killed);
        assert_eq!(job.after(1), format!("0/step_3/a.npy 0/step_3/b.npy{kept}"));
    }
}

#[test]
fn slowly_written_weights_wait_for_their_optimizer() {
    let mut job = Job::new(1);
    job.write("0/model.h5<1 0/optimizer.h5<1");
    job.after(60);
    let mut model = fs::File::create(job.path("0/model.h5")).unwrap();
    for _ in 0..12 {
        model.write_all(b"2").unwrap();
        assert_eq!(job.after(1), "");
    }
    drop(model);
    let mut optimizer = fs::File::create(job.path("0/optimizer.h5")).unwrap();
    for _ in 0..8 {
        assert_eq!(job.after(1), "");
    }
    optimizer.write_all(b"2").unwrap();
    drop(optimizer);
    assert_eq!(job.after(5), "0/model.h5 0/optimizer.h5");
}

#[test]
fn after_a_power_loss_an_empty_file_makes_no_marker_of_its_neighbours() {
    let mut job = Job::new(1);
    job.write("0/started< 0/state_1<state");
    job.after(5);
    job.write("0/state_2< 0/new<synced");
    fs::remove_file(job.path("0/state_1")).unwrap();
    lose_power(&mut job);
    assert_eq!(job.after(1), "0/new 0/started 0/state_1*");
}

#[test]
fn a_deleted_save_returns_without_its_temporary_files() {
    let mut job = Job::new(1);
    job.write("0/step_3_a.pt 0/step_3_b.pt.tmp");
    assert_eq!(job.after(60), "0/step_3_a.pt 0/step_3_b.pt.tmp");
    for name in ["0/step_3_a.pt", "0/step_3_b.pt.tmp"] {
        fs::remove_file(job.path(name)).unwrap();
    }
    job.write("0/step_3_c.pt.tmp 0/new");
    job.end = Some(End::Killed);
    assert_eq!(job.after(1), "0/new 0/step_3_a.pt*");
}

#[test]
fn a_stream_of_pickles_is_kept_wherever_it_ends() {
    let mut job = Job::new(1);
    job.write("0/new");
    fs::write(job.path("0/stream.pkl"), b"\x80\x04\x95first.\x80\x04\x95sec").unwrap();
    fs::write(job.path("0/single.pkl"), b"\x80\x04\x95fir").unwrap();
    job.end = Some(End::Killed);
    assert_eq!(job.after(1), "0/new 0/stream.pkl");
}

#[test]
fn a_save_of_several_pickles_that_is_cut_short_keeps_its_last_version() {
    let mut job = Job::new(1);
    job.write("0/old");
    fs::write(job.path("0/save.pkl"), b"\x80\x04\x95first.\x80\x04\x95second.").unwrap();
    assert_eq!(job.after(5), "0/old 0/save.pkl");
    job.write("0/new");
    fs::write(job.path("0/save.pkl"), b"\x80\x04\x95first.\x80\x04\x95sec").unwrap();
    (job.end, job.planner.is_stopping) = (Some(End::Clean), true);
    assert_eq!(job.after(1), "0/new 0/old 0/save.pkl*");
}

#[test]
fn a_databases_journal_is_never_of_another_moment() {
    let mut job = Job::new(1);
    job.write("0/db 0/db-wal<many-frames");
    fs::write(job.path("0/db"), "SQLite format 3\0").unwrap();
    job.after(5);
    job.write("0/db-wal< 0/result<1");
    let _open = append(&job, "db-wal");
    assert_eq!(job.after(10), "0/db 0/db-wal 0/result");
}

#[test]
fn a_small_file_that_was_closed_shorter_is_kept_at_a_kill() {
    let mut job = Job::new(1);
    job.write("0/loss<0.125");
    job.after(5);
    job.write("0/loss<0.1");
    job.end = Some(End::Killed);
    assert_eq!(job.after(1), "0/loss");
}

#[test]
fn after_a_power_loss_new_files_win_unless_they_lost_their_data() {
    let mut job = Job::new(1);
    let large = "x".repeat(100_000);
    job.write(&format!("0/todo<abc 0/weights<{large} 0/step_1/a<1 0/step_1/b<1"));
    job.after(5);
    job.write("0/todo<c 0/step_1/a<2 0/weights<half 0/1.png<image 0/2.png< 0/step_1/b<");
    job.write("0/epoch_1/synced<data 0/step-1/shard<without-its-manifest");
    lose_power(&mut job);
    let kept = "0/1.png 0/epoch_1/synced 0/step_1/a 0/step_1/b* 0/todo 0/weights*";
    assert_eq!(job.after(1), kept);
}

#[test]
fn after_a_power_loss_whole_files_win_and_a_lost_write_brings_deleted_ones_back() {
    for (second, expected) in [
        ("state", "0/count 0/latest 0/new 0/restart.2"),
        ("", "0/count 0/latest* 0/new 0/restart.1*"),
    ] {
        let mut job = Job::new(1);
        job.write("0/restart.1<state 0/count<1");
        std::os::unix::fs::symlink("restart.1", job.path("0/latest")).unwrap();
        job.after(5);
        job.write(&format!("0/restart.2<{second} 0/count<2 0/new<synced"));
        for name in ["0/restart.1", "0/latest"] {
            fs::remove_file(job.path(name)).unwrap();
        }
        std::os::unix::fs::symlink("restart.2", job.path("0/latest")).unwrap();
        lose_power(&mut job);
        assert_eq!(job.after(1), expected);
    }
}

#[test]
fn after_a_power_loss_the_flushers_verdicts_override_appearances() {
    for (verdict, expected) in [
        (Flush::Renamed, "0/DONE 0/queue 0/restart.2 0/step-1/shard"),
        (Flush::Closed, "0/DONE 0/queue* 0/restart.1* 0/restart.2 0/step-1/shard"),
        (Flush::Incomplete, "0/kept 0/queue* 0/restart.1*"),
    ] {
        let mut job = Job::new(1);
        job.write(&format!("0/restart.1<state 0/queue<{}", "x".repeat(100_000)));
        job.after(5);
        job.write("0/queue<shorter 0/DONE< 0/step-1/shard<data 0/restart.2<state");
        fs::remove_file(job.path("0/restart.1")).unwrap();
        lose_power(&mut job);
        let found = Linux.list(&job.path("0")).unwrap();
        job.scanners[0].flushed = found.iter().map(|stat| (stat.stamp, verdict)).collect();
        if verdict == Flush::Incomplete {
            job.write("0/kept<data");
        }
        assert_eq!(job.after(1), expected);
    }
}

#[test]
fn a_power_loss_during_the_sync_of_an_append_keeps_what_was_appended() {
    let mut job = Job::new(1);
    job.write("0/grown.npy<first 0/rewritten.npy<first");
    job.after(5);
    job.write("0/grown.npy<first,second 0/rewritten.npy<other,second");
    lose_power(&mut job);
    let found = Linux.list(&job.path("0")).unwrap();
    job.scanners[0].flushed = found.iter().map(|stat| (stat.stamp, Flush::Incomplete)).collect();
    assert_eq!(job.after(1), "0/grown.npy 0/rewritten.npy*");
}

#[test]
fn after_a_power_loss_a_damaged_step_gives_way_to_the_one_that_it_replaced() {
    let mut job = Job::new(1);
    job.write("0/step_1/a.dat<data 0/step_1/b.dat<data");
    job.after(5);
    job.write("0/step_2/a.dat<data 0/step_2/b.dat< 0/new<synced");
    fs::remove_dir_all(job.path("0/step_1")).unwrap();
    lose_power(&mut job);
    assert_eq!(job.after(1), "0/new 0/step_1/a.dat* 0/step_1/b.dat*");
}

#[test]
fn after_a_power_loss_a_half_deleted_step_returns_unless_a_later_one_is_whole() {
    for others in [
        "0/step-3/shard",
        "0/step-1/shard 0/step-1/manifest.json 0/step-3.tmp/shard",
    ] {
        let mut job = Job::new(1);
        job.write("0/step-2/shard<data 0/step-2/vocabulary<data 0/step-2/manifest.json");
        job.after(5);
        job.write(&format!("{} 0/new", others.replace("shard", "shard<data")));
        let gone = if others.contains("step-1") {
            "shard"
        } else {
            "manifest.json"
        };
        fs::remove_file(job.path(&format!("0/step-2/{gone}"))).unwrap();
        lose_power(&mut job);
        let kept = job.after(1);
        assert!(
            kept.contains(&format!("step-2/{gone}*")) && !kept.contains("step-3"),
            "{kept}"
        );
    }
}

#[test]
fn after_a_power_loss_a_database_stays_with_its_journal() {
    let mut job = Job::new(1);
    job.write("0/db-journal<old");
    fs::write(job.path("0/db"), "SQLite format 3\0").unwrap();
    job.after(5);
    job.write("0/lost< 0/db-wal<frames");
    fs::write(job.path("0/db"), "SQLite format 3\0 and more").unwrap();
    fs::remove_file(job.path("0/db-journal")).unwrap();
    lose_power(&mut job);
    assert_eq!(job.after(1), "0/db 0/db-wal");
}

#[test]
fn a_step_that_rank_0_deleted_between_two_scans_is_deleted_on_all_ranks() {
    let mut job = Job::new(2);
    job.write("1/checkpoint-6/rng_state_1.pth 1/checkpoint-9/rng_state_1.pth 0/checkpoint-9/rng_state_0.pth");
    job.write("0/checkpoint-9/trainer_state.json<{}");
    let kept = "0/checkpoint-9/rng_state_0.pth 0/checkpoint-9/trainer_state.json 1/checkpoint-9/rng_state_1.pth";
    assert_eq!(job.after(5), kept);
}

#[test]
fn an_unmarked_step_is_deleted_on_all_ranks_only_if_rank_0_deleted_it() {
    let mut job = Job::new(2);
    job.write("1/checkpoint_0/rng_1.pkl 1/checkpoint_1/rng_1.pkl 1/checkpoint_2/rng_1.pkl 0/checkpoint_2/rng_0.pkl");
    job.planner.note_deleted(&["checkpoint_0/".to_owned()]);
    let kept = "0/checkpoint_2/rng_0.pkl 1/checkpoint_1/rng_1.pkl 1/checkpoint_2/rng_1.pkl";
    assert_eq!(job.after(5), kept);
}

#[test]
fn another_programs_manifest_declares_nothing() {
    let mut job = Job::new(1);
    job.write(r#"0/step-1/manifest.json<{"step":1,"files":["a"]} 0/step-1/a"#);
    assert_eq!(job.after(5), "0/step-1/a 0/step-1/manifest.json");
    assert_eq!(job.identity, "Named(1) step-1 Some(Inferred)");
}

#[test]
fn a_job_that_succeeds_keeps_files_that_look_unfinished() {
    for (is_stopping, expected) in [(false, "0/a 0/b.bin 0/step-3.tmp/c"), (true, "0/a")] {
        let mut job = Job::new(1);
        job.write("0/a<1 0/b.bin<PK\x03\x04 0/step-3.tmp/c");
        (job.end, job.planner.is_stopping) = (Some(End::Clean), is_stopping);
        assert_eq!(job.after(1), expected);
    }
}

#[test]
fn after_a_power_loss_files_in_use_and_independent_files_stay_as_on_the_disk() {
    for name in ["tmp-a/log_000000.part~", "log.txt", "checkpoint-7/table.pt"] {
        let mut job = Job::new(1);
        job.write(&format!("0/{name}<data 0/checkpoint-7/last<1"));
        let mut file = append(&job, name);
        for _ in 0..130 {
            file.write_all(b"more").unwrap();
            job.after(1);
        }
        job.write("0/checkpoint-7/last< 0/step_3/synced<data 0/step_3/lost<");
        file.write_all(b"more").unwrap();
        lose_power(&mut job);
        let kept = job.after(1);
        assert!(
            kept.split(' ').any(|path| path == format!("0/{name}")),
            "{name}: {kept}"
        );
        assert!(kept.contains("0/step_3/synced"), "{kept}");
    }
}

/// Returns the files that a restart would take from the last checkpoint and not from the disk, if the power failed now.
fn rolled_back_by_power_loss(job: &Job) -> Vec<String> {
    let record = serde_json::from_value(serde_json::to_value(&job.scanners[0].record).unwrap()).unwrap();
    let listing = Scanner::new(record, 0).scan_directory(&job.path("0"), job.now_ms, Some(End::Vanished));
    let plan = Planner::new(true, 1)
        .plan(std::slice::from_ref(&listing), job.now_ms, true)
        .0;
    let is_taken = |entry: &Entry| {
        let mut planned = plan.iter().flat_map(|plan| &plan.files[&0]);
        planned.any(|file| file.stat == entry.stat && file.saved != Saved::Previous)
    };
    let changed = listing.entries.iter().filter(|entry| entry.saved != Saved::Current);
    let lost = changed.filter(|entry| entry.stat.kind == Kind::File && !is_taken(entry));
    lost.map(|entry| entry.stat.path.clone()).collect()
}

#[test]
fn a_file_that_is_updated_in_place_survives_a_power_loss_at_any_moment() {
    for name in ["run/checkpoint-7/table.pt", "step_3/table", "table.npy"] {
        let (mut job, path) = (Job::new(1), format!("0/{name}"));
        let pointer = format!("0/{}last", names::split(name).0);
        for round in 0..30 {
            if round % 2 == 0 {
                let _ = fs::remove_dir_all(job.path("0"));
                job.write(&format!("{path}<data"));
            }
            let file = fs::File::options().write(true).open(job.path(&path)).unwrap();
            for update in 0..18 {
                file.write_all_at(&[update], 1).unwrap();
                job.writes += 1;
                Linux
                    .set_modified(&job.path(&path), job.writes * 1_000_000_000)
                    .unwrap();
                // The pointer that follows a close is empty until its data reaches the disk.
                if round % 2 == 1 && update < 2 {
                    job.write(&format!("{pointer}<{}", &name[..update as usize]));
                }
                let lost = rolled_back_by_power_loss(&job);
                assert!(
                    !lost.contains(&name.to_owned()),
                    "{name}, round {round}, update {update}"
                );
                job.scans(1);
            }
            drop(file);
            job.write(&format!("{pointer}<{name}"));
            job.scans(if round % 7 == 6 { 25 } else { 1 });
        }
    }
}

#[test]
fn a_file_that_was_kept_under_its_temporary_name_stays_after_its_rename() {
    let mut job = Job::new(1);
    job.write("0/table_step_3_1.pt.tmp<data");
    let file = append(&job, "table_step_3_1.pt.tmp");
    assert_eq!(job.after(130), "0/table_step_3_1.pt.tmp");
    drop(file);
    fs::rename(job.path("0/table_step_3_1.pt.tmp"), job.path("0/table_step_3_1.pt")).unwrap();
    job.write("0/table_step_3_2.pt.tmp<data 0/other/last.ckpt");
    let _next = append(&job, "table_step_3_2.pt.tmp");
    let kept = job.after(5);
    assert!(kept.split(' ').any(|path| path == "0/table_step_3_1.pt"), "{kept}");
}

#[test]
fn after_a_power_loss_a_half_written_file_does_not_return_beside_its_new_name() {
    for name in ["table.tmp", "table~", "draft"] {
        let mut job = Job::new(1);
        job.write(&format!("0/{name}<data 0/save.1<state"));
        let file = append(&job, name);
        assert!(job.after(55).contains(name));
        drop(file);
        fs::rename(job.path("0").join(name), job.path("0/table")).unwrap();
        job.write("0/save.2<");
        fs::remove_file(job.path("0/save.1")).unwrap();
        lose_power(&mut job);
        assert_eq!(job.after(1), "0/save.1* 0/table", "{name}");
    }
}
