//! A job that overwrites several files is stopped between two of them, before any scan has seen it idle and committed.

use super::*;

const PAIR: &str = "0/model.pt 0/optim.pt";

/// Saves, and returns at the commit, as if the transfer lasted until the job's next save.
fn save_without_a_later_scan(job: &mut Job, files: &str) {
    job.write(files);
    assert!((0..25).any(|_| !job.scans(1).is_empty()), "{files}");
}

fn stop_after(job: &mut Job, files: &str) -> String {
    job.write(files);
    job.end = Some(End::Interrupted);
    job.after(1)
}

#[test]
fn the_order_is_learned_while_transfers_overlap_saves() {
    for (early, last) in [("0/model.pt", "0/optim.pt"), ("0/actor.pt", "0/critic.pt")] {
        let (mut job, all) = (Job::new(1), format!("{early} {last}"));
        (0..3).for_each(|_| save_without_a_later_scan(&mut job, &all));
        assert_eq!(stop_after(&mut job, &format!("{all} {early}")), "");
    }
    let mut job = Job::new(1);
    save_without_a_later_scan(&mut job, "0/optim.pt 0/model.pt");
    assert_eq!(stop_after(&mut job, "0/optim.pt 0/model.pt"), PAIR);
}

#[test]
fn the_first_save_shows_the_order_before_it_is_committed() {
    for (save, half) in [(PAIR, "0/model.pt"), ("0/optim.pt 0/model.pt", "")] {
        let mut job = Job::new(1);
        job.write(save);
        assert_eq!(job.after(1), "");
        if !half.is_empty() {
            job.write(half);
            assert_eq!(job.after(5), "");
        }
        job.write(save);
        assert_eq!(job.after(5), PAIR);
    }
}

#[test]
fn a_model_that_was_saved_alone_shows_no_order() {
    let mut job = Job::new(1);
    save_without_a_later_scan(&mut job, "0/model.pt");
    job.write("0/optim.pt");
    job.after(1);
    job.write("0/model.pt");
    assert_eq!(job.after(5), PAIR);
}

#[test]
fn a_checkpoint_waits_while_the_only_finished_save_is_overwritten() {
    for (rest, committed) in [
        (" 0/optim.pt", "0/model.pt 0/optim.pt 0/step_1.pt"),
        ("", "0/step_1.pt"),
    ] {
        let mut job = Job::new(1);
        job.write(&format!("0/step_1.pt {PAIR}"));
        assert_eq!(job.after(2), "");
        job.write("0/model.pt");
        assert_eq!(job.after(5), "");
        job.write(&format!("0/model.pt{rest}"));
        assert_eq!(job.after(5), committed);
    }
}

#[test]
fn restored_files_show_the_order() {
    for (restored, committed) in [(["model.pt", "optim.pt"], ""), (["optim.pt", "model.pt"], PAIR)] {
        for end in [None, Some(End::Interrupted)] {
            let mut job = Job::new(1);
            restored.iter().for_each(|path| job.restore(path, 0));
            job.after(1);
            job.write("0/optim.pt 0/model.pt");
            job.end = end;
            assert_eq!(job.after(5), committed, "{restored:?} {end:?}");
        }
    }
}

#[test]
fn a_restarted_daemon_expects_the_optimizer_last_from_a_stopped_job() {
    for (written, committed) in [("0/model.pt 0/optim.pt 0/model.pt", ""), (PAIR, PAIR)] {
        let mut job = Job::new(1);
        save_without_a_later_scan(&mut job, PAIR);
        job.planner = Planner::new(true, 1);
        assert_eq!(stop_after(&mut job, written), committed);
    }
}

#[test]
fn a_restarted_daemon_accepts_the_optimizer_first_if_the_last_checkpoint_confirms_it() {
    let save = "0/optim.pt 0/model.pt";
    for (confirmed, written, committed) in [(true, save, PAIR), (false, save, ""), (true, "0/model.pt", "")] {
        let mut job = Job::new(1);
        save_without_a_later_scan(&mut job, save);
        job.planner = Planner::new(true, 1);
        job.planner.order_confirmed = Some(confirmed);
        assert_eq!(stop_after(&mut job, written), committed);
    }
}

#[test]
fn an_optimizer_is_early_only_if_it_is_older_than_the_model_beside_it() {
    let files = [
        ("alone/optim.pt", 1),
        ("first/optim.pt", 1),
        ("first/model.pt", 2),
        ("last/model.pt", 1),
        ("last/optim.pt", 2),
        ("tie/model.pt", 1),
        ("tie/optim.pt", 1),
    ];
    assert_eq!(Vec::from_iter(early_optimizers(files.into_iter())), ["first/optim.pt"]);
}
