//! A launch during which the fencing deadline passes.

use super::*;

#[test]
fn a_launch_returns_when_the_workload_is_frozen_before_its_program_executes() {
    for_each_mode("1-1-e1-a1", TICKER, |fixture, mut spec| {
        if spec.group == GroupChoice::Off {
            return;
        }
        // On an overloaded machine the deadline may pass before the launch begins; each further try gets twice the time.
        let mut launches = (1..8).map(|attempt| {
            spec.run = format!("1-1-e1-a{attempt}");
            // The process stops as it enters this group, so it cannot reach `exec` before the deadline.
            let group = Group::create(spec.group, &fixture.root, &spec.run, &Default::default());
            group.freeze(spec.freeze_bound_ms).unwrap();
            spec.deadline_boot_ms = boot_ms() + (250 << attempt);
            fixture.try_launch(&spec)
        });
        let frozen = launches.find_map(|outcome| match outcome {
            AttachOutcome::Running(attached, status) => {
                matches!(status.phase, Phase::Frozen { .. }).then_some(attached)
            }
            _ => None,
        });
        assert!(!fixture.file("ticks").exists());
        let until_boot_ms = boot_ms() + FAR_FUTURE_MS;
        let mut attached = frozen.unwrap();
        let status = attached.send(Some(RunRequest::Thaw { until_boot_ms })).unwrap();
        assert!(!matches!(status.phase, Phase::Frozen { .. }));
        fixture.wait_for("ticks");
    });
}
