//! Checkpoints that hold the whole directory tree: older steps, symlinks and directories, besides the newest step.
//!
//! In `job.write`, `path<content` writes that content, and a bare `path` writes a complete zip file, as PyTorch does.
//! Paths begin with the rank, and `PK\x03\x04cut` is a truncated zip file.

use super::*;

fn link(job: &Job, path: &str, target: &str) {
    std::os::unix::fs::symlink(target, job.path("new")).unwrap();
    fs::rename(job.path("new"), job.path(path)).unwrap();
}

#[test]
fn older_steps_stay_until_the_job_deletes_them_and_an_unfinished_one_is_omitted() {
    let mut job = Job::new(1);
    job.write("0/checkpoint-1/trainer_state.json<{} 0/checkpoint-2/trainer_state.json<{}");
    fs::create_dir(job.path("0/checkpoint-3")).unwrap();
    fs::create_dir(job.path("0/empty")).unwrap();
    let rest = "0/checkpoint-2/trainer_state.json";
    assert_eq!(job.after(5), format!("0/checkpoint-1/trainer_state.json {rest}"));
    let committed = &job.scanners[0].record.committed;
    assert!(committed.contains_key("empty/") && !committed.contains_key("checkpoint-3/"));
    assert_eq!(job.after(5), "");
    fs::remove_dir_all(job.path("0/checkpoint-1")).unwrap();
    assert_eq!(job.after(55), rest);
    assert_eq!(job.after(5), "");
}

#[test]
fn a_link_never_points_to_an_omitted_step() {
    let mut job = Job::new(1);
    job.write("0/step_1.pt");
    link(&job, "0/last.pt", "step_1.pt");
    assert_eq!(job.after(5), "0/last.pt 0/step_1.pt");
    job.write("0/step_2.pt<PK\x03\x04cut 0/config.json");
    link(&job, "0/last.pt", "step_2.pt");
    assert_eq!(job.after(9), "0/config.json 0/last.pt* 0/step_1.pt");
    job.write("0/step_2.pt");
    assert_eq!(job.after(5), "0/config.json 0/last.pt 0/step_1.pt 0/step_2.pt");
}

#[test]
fn frequent_saves_commit_in_the_pause_between_two() {
    let mut job = Job::new(1);
    let mut save = || {
        job.write("0/model.pt");
        assert_eq!(job.after(1), "");
        job.write("0/adam.pt");
        job.after(2)
    };
    assert_eq!(
        [save(), save(), save()],
        ["", "0/adam.pt 0/model.pt", "0/adam.pt 0/model.pt"]
    );
}

#[test]
fn deleting_or_partly_overwriting_a_file_commits_no_new_checkpoint() {
    let mut job = Job::new(1);
    job.write("0/ckpt_0.pt 0/ckpt_1.pt 0/last.pt");
    assert_ne!(job.after(5), "");
    fs::remove_file(job.path("0/last.pt")).unwrap();
    assert_eq!(job.after(30), "");
    job.write("0/ckpt_0.pt<PK\x03\x04cut");
    job.end = Some(End::Killed);
    assert_eq!(job.after(1), "");
}

#[test]
fn trainer_state_completes_a_step_whose_deepspeed_counter_lags() {
    let mut job = Job::new(1);
    job.write("0/checkpoint-8/training_args.bin 0/checkpoint-8/global_step7/m_model_states.pt");
    job.write("0/checkpoint-8/latest<global_step7");
    assert_eq!(job.after(9), "");
    job.write("0/checkpoint-8/trainer_state.json<{}");
    assert!(job.after(1).contains("m_model_states.pt"));
}

#[test]
fn an_open_database_delays_no_save() {
    let mut job = Job::new(1);
    job.write("0/model.pt");
    let database = fs::File::create(job.path("0/runs.db")).unwrap();
    database.set_len(2 << 20).unwrap();
    assert_eq!(job.after(4), "0/model.pt 0/runs.db");
}

#[test]
fn weights_of_no_known_format_that_are_rewritten_slowly_delay_no_save() {
    let mut job = Job::new(1);
    job.write("0/model.pt 0/optim.pt 0/other.pt<the-finished-version");
    assert_eq!(job.after(5), "0/model.pt 0/optim.pt 0/other.pt");
    let mut other = fs::File::create(job.path("0/other.pt")).unwrap();
    std::io::Write::write_all(&mut other, b"the-next").unwrap();
    job.write("0/model.pt 0/optim.pt");
    assert_eq!(job.after(5), "0/model.pt 0/optim.pt 0/other.pt*");
}

#[test]
fn a_new_symlink_to_an_unfinished_step_is_left_out() {
    let mut job = Job::new(1);
    job.write("0/step_1.pt 0/step_2.pt<PK\x03\x04cut");
    link(&job, "0/last.pt", "step_2.pt");
    assert_eq!(job.after(9), "0/step_1.pt");
    job.write("0/step_2.pt");
    assert_eq!(job.after(5), "0/last.pt 0/step_1.pt 0/step_2.pt");
}

#[test]
fn a_file_closed_during_shutdown_is_committed_only_after_a_clean_exit() {
    for (end, committed) in [(End::Killed, ""), (End::Interrupted, ""), (End::Clean, "0/w.bin")] {
        let mut job = Job::new(1);
        job.write("0/w.bin<all-of-it");
        job.after(5);
        job.write("0/w.bin<half");
        let writer = fs::File::options().append(true).open(job.path("0/w.bin")).unwrap();
        assert_eq!(job.after(45), "");
        job.scanners[0].stopping = true;
        drop(writer);
        assert_eq!(job.after(9), "");
        job.end = Some(end);
        assert_eq!(job.after(1), committed);
    }
}

#[test]
fn a_committed_file_that_stays_in_use_is_included_with_later_steps() {
    let mut job = Job::new(1);
    job.write("0/db.bin<aa");
    job.after(5);
    let _database = fs::File::options().append(true).open(job.path("0/db.bin")).unwrap();
    for epoch in 1..=14 {
        job.write(&format!("0/db.bin<bb 0/epoch_{epoch}.bin"));
        let committed = job.after(5);
        assert!(committed.contains("0/db.bin ") && committed.contains(&format!("epoch_{epoch}")));
    }
}
