//! Tests saves that never satisfy their framework's completion rule.

use super::*;

/// `N` stands for the step.
const UNMARKED: [&str; 6] = [
    "0/checkpoint-N/training_args.bin 0/checkpoint-N/model.bin",
    "0/global_stepN/m_model_states.pt",
    "0/tag/m_model_states.pt",
    "0/iter_N/common.pt 0/iter_N/__0_0.distcp 0/iter_N/.metadata",
    "0/step_N/__0_0.distcp 1/step_N/__1_0.distcp",
    "0/checkpoint-N/rng_state_0.pth 0/checkpoint-N/trainer_state.json<{}",
];

/// Writes a step, and returns its first file.
fn save(job: &mut Job, files: &str, step: u32) -> String {
    let files = files.replace('N', &step.to_string());
    job.write(&files);
    files.split(' ').next().unwrap().to_owned()
}

#[test]
fn a_first_save_commits_after_a_minute_and_later_ones_at_once() {
    for files in UNMARKED {
        let mut job = Job::new(2);
        let first = save(&mut job, files, 1);
        assert_eq!(job.after(60), "", "{files}");
        assert!(job.after(5).contains(&first), "{files}");
        // The daemon restarts.
        job.planner = Job::new(2).planner;
        assert_eq!(job.after(5), "", "{files}");
        let second = save(&mut job, files, 2);
        let committed = job.after(4);
        assert!(committed.contains(&first) && committed.contains(&second), "{files}");
        assert!(job.warning.contains("may be incomplete") && job.planner.incomplete.is_empty());
    }
}

#[test]
fn saves_that_are_each_replaced_within_the_minute_commit_too() {
    for files in UNMARKED {
        let mut job = Job::new(2);
        for step in 1..=4 {
            fs::remove_dir_all(job.path("")).unwrap();
            let file = save(&mut job, files, step);
            assert_eq!(job.after(19).contains(&file), step == 4, "{files} {step}");
        }
    }
}

#[test]
fn only_a_clean_exit_skips_the_one_minute_wait() {
    for end in [End::Clean, End::Interrupted, End::Killed] {
        let mut job = Job::new(1);
        save(&mut job, UNMARKED[0], 1);
        job.end = Some(end);
        assert_eq!(job.after(1).is_empty(), end != End::Clean);
    }
    let mut frozen = Job::new(1);
    save(&mut frozen, UNMARKED[0], 1);
    frozen.after(5);
    frozen.now_ms += 600_000;
    assert_eq!(frozen.after(5), "");
}

#[test]
fn after_a_complete_step_a_save_is_set_aside_until_it_is_finished_or_repeated() {
    for next in ["0/checkpoint-2/trainer_state.json<{}", UNMARKED[0]] {
        let mut job = Job::new(1);
        save(&mut job, UNMARKED[0], 1);
        job.write("0/checkpoint-1/trainer_state.json<{}");
        job.after(5);
        let torn = save(&mut job, UNMARKED[0], 2);
        assert_eq!(job.after(60), "");
        assert!(job.after(5).contains(&torn));
        assert_eq!(job.after(70), "");
        assert_eq!(job.planner.incomplete, ["checkpoint-2/"]);
        assert!(job.warning.starts_with("checkpoint-2 is stored in .incomplete/"));
        save(&mut job, next, 3);
        assert!(job.after(4).contains(&torn) && job.planner.incomplete.is_empty());
    }
}

#[test]
fn half_an_overwrite_commits_only_when_the_job_repeats_it() {
    for (first, half) in [
        ("0/model.pt 0/optimizer.pt", "0/model.pt"),
        ("0/rank0.pt 1/rank1.pt", "0/rank0.pt"),
        ("0/d/__0_0.distcp 1/d/__1_0.distcp 0/d/.metadata", "1/d/__1_0.distcp"),
    ] {
        let mut job = Job::new(2);
        job.write(first);
        job.after(5);
        job.write(half);
        assert_eq!(job.after(200), "");
        for _ in 0..2 {
            job.write(half);
            assert!(job.after(4).contains(half));
        }
    }
}

#[test]
fn a_truncated_file_is_left_out_and_never_replaces_its_whole_version() {
    let mut job = Job::new(1);
    job.write("0/model.pt 0/side.npz<PK\x03\x04cut");
    assert_eq!(job.after(11), "0/model.pt");
    assert_eq!(job.warning, "side.npz is not protected: it is truncated");
    for _ in 0..2 {
        job.write("0/model.pt<PK\x03\x04cut");
        assert_eq!(job.after(70), "");
    }
}

#[test]
fn a_plain_step_without_its_optimizer_is_set_aside() {
    let mut job = Job::new(1);
    job.write("0/step_1/model.pt 0/step_1/adam.pt");
    job.after(5);
    job.write("0/step_2/model.pt");
    assert!(job.after(70).contains("step_2/model.pt"));
    assert_eq!(job.planner.incomplete, ["step_2/"]);
}

#[test]
fn everything_that_was_set_aside_is_stored_again() {
    let (mut job, aside) = (
        Job::new(1),
        ["0/.incomplete/step-2/model-step2.pt", "0/.incomplete/step-2/train.log"],
    );
    job.write(&format!("0/step-3/model.pt {}", aside.join(" ")));
    let committed = job.after(5);
    assert!(aside.iter().all(|path| committed.contains(path)), "{committed}");
}

#[test]
fn a_change_to_an_earlier_save_holds_back_no_later_step() {
    for (changed, pause_s) in [("step-1", 0), ("best", 60)] {
        let mut job = Job::new(1);
        let save = |job: &mut Job, name: &str| job.write(&format!("0/{name}/model.pt 0/{name}/.holdfast-commit"));
        save(&mut job, changed);
        save(&mut job, "step-2");
        job.after(5);
        job.write(&format!("0/{changed}/model.pt"));
        assert_eq!(job.after(5), "");
        job.writes += pause_s;
        for step in ["step-3", "step-4"] {
            save(&mut job, step);
            let committed = job.after(5);
            assert!(
                committed.contains(step) && committed.contains(&format!("{changed}/model.pt")),
                "{committed}"
            );
        }
    }
}

#[test]
fn a_first_save_pretrained_that_pauses_is_not_a_checkpoint() {
    for names in [
        ["README.md", "adapter_model.bin", "adapter_config.json"],
        ["config.json", "generation_config.json", "pytorch_model.bin"],
    ] {
        let mut job = Job::new(1);
        let is_committed = names.map(|name| {
            job.write(&format!("0/checkpoint-1/{name}<{{}}"));
            !job.after(9).is_empty()
        });
        assert_eq!(is_committed, [false, false, true], "{names:?}");
    }
}
