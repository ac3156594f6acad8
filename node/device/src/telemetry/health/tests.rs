#![allow(clippy::unwrap_used)]

use holdfast_proto::id::NodeId;

use super::*;
use crate::DeviceProbe;
use crate::script::Action;
use crate::sim::SimDevices;

/// A simulated GPU sampled once a second, its health tracker, and its grade in the log.
struct Fixture {
    devices: SimDevices,
    tracker: HealthTracker,
    id: DeviceId,
    applied: Grade,
    now_ms: u64,
}

impl Fixture {
    fn new() -> Self {
        let mut devices = SimDevices::new(NodeId(1), &"1xa100".parse().unwrap(), "".parse().unwrap());
        let device = devices.inventory(0).remove(0);
        Self {
            tracker: HealthTracker::new(&device),
            id: device.id,
            devices,
            applied: Grade::Healthy,
            now_ms: 0,
        }
    }

    fn act(&mut self, action: Action) {
        self.devices.act(self.now_ms, 0, action);
    }

    /// Advances time, applying each proposed transition immediately. Returns the transitions.
    fn advance(&mut self, seconds: u64) -> Vec<HealthEdge> {
        let mut transitions = Vec::new();
        for _ in 0..seconds {
            self.now_ms += 1000;
            for event in self.devices.events(self.now_ms) {
                self.tracker.record_xid(event.xid);
            }
            let sample = self.devices.sample(self.now_ms).remove(0).sample;
            self.tracker.observe(self.now_ms, &sample);
            if let Some(transition) = self.tracker.wanted_edge(self.now_ms, self.id, self.applied) {
                self.applied = transition.grade;
                transitions.push(transition);
            }
        }
        transitions
    }
}

fn grades(transitions: &[HealthEdge]) -> Vec<Grade> {
    transitions.iter().map(|transition| transition.grade).collect()
}

#[test]
fn a_healthy_gpu_has_no_transitions() {
    assert!(Fixture::new().advance(300).is_empty());
}

#[test]
fn a_hot_gpu_is_suspect_until_it_stays_cool() {
    let mut gpu = Fixture::new();
    gpu.advance(5);
    gpu.act(Action::Temperature(95));
    assert!(gpu.advance(9).is_empty());
    let transitions = gpu.advance(100);
    assert_eq!(grades(&transitions), [Grade::Suspect]);
    assert!(transitions[0].reason.contains("95 °C"), "{}", transitions[0].reason);
    gpu.act(Action::Temperature(87));
    assert!(gpu.advance(100).is_empty(), "just below the limit is not cool");
    gpu.act(Action::Cool);
    assert!(gpu.advance(59).is_empty());
    assert_eq!(grades(&gpu.advance(5)), [Grade::Healthy]);
}

#[test]
fn a_hung_gpu_is_suspect_after_three_periods() {
    let mut gpu = Fixture::new();
    gpu.advance(5);
    gpu.act(Action::Hang);
    assert!(gpu.advance(2).is_empty());
    assert_eq!(grades(&gpu.advance(50)), [Grade::Suspect]);
    // `Mend` clears all injected faults.
    gpu.act(Action::Mend);
    assert_eq!(grades(&gpu.advance(70)), [Grade::Healthy]);
}

#[test]
fn application_xids_are_ignored_and_fatal_xids_latch() {
    let mut gpu = Fixture::new();
    gpu.act(Action::Xid(13));
    assert!(gpu.advance(5).is_empty());
    gpu.act(Action::Xid(119));
    let transitions = gpu.advance(500);
    assert_eq!(grades(&transitions), [Grade::Quarantined]);
    assert_eq!(transitions[0].xid, Some(119));
}

#[test]
fn a_lost_gpu_is_missing_then_quarantined_on_return() {
    let mut gpu = Fixture::new();
    gpu.advance(5);
    gpu.act(Action::Lose);
    let transitions = gpu.advance(100);
    assert_eq!(grades(&transitions), [Grade::Missing]);
    assert_eq!(transitions[0].xid, Some(79));
    gpu.act(Action::Mend);
    assert_eq!(grades(&gpu.advance(500)), [Grade::Quarantined]);
}

#[test]
fn a_gpu_that_returns_before_its_loss_is_seen_applied_is_quarantined() {
    let mut gpu = Fixture::new();
    gpu.advance(5);
    gpu.act(Action::Lose);
    assert_eq!(grades(&gpu.advance(1)), [Grade::Missing]);
    gpu.act(Action::Mend);
    assert_eq!(grades(&gpu.advance(500)), [Grade::Quarantined]);
}

#[test]
fn an_operator_can_clear_a_gpu_unless_the_fault_persists() {
    let mut gpu = Fixture::new();
    gpu.act(Action::Xid(119));
    gpu.advance(5);
    gpu.applied = Grade::Healthy;
    assert!(gpu.advance(500).is_empty());

    gpu.act(Action::RemapFailed);
    assert_eq!(grades(&gpu.advance(5)), [Grade::Quarantined]);
    gpu.applied = Grade::Healthy;
    assert_eq!(grades(&gpu.advance(5)), [Grade::Quarantined]);
}

#[test]
fn grades_set_by_others_are_not_cleared() {
    let mut gpu = Fixture::new();
    gpu.advance(5);
    for grade in [Grade::Dirty, Grade::Quarantined] {
        gpu.applied = grade;
        assert!(gpu.advance(200).is_empty(), "{grade:?}");
    }
    gpu.act(Action::Lose);
    assert_eq!(
        grades(&gpu.advance(5)),
        [Grade::Missing],
        "a worse grade is still reported"
    );
}

#[test]
fn a_restarted_daemon_clears_suspect_only_after_good_readings() {
    let mut gpu = Fixture::new();
    gpu.applied = Grade::Suspect;
    assert!(gpu.advance(59).is_empty());
    assert_eq!(grades(&gpu.advance(5)), [Grade::Healthy]);
}

#[test]
fn uncorrected_errors_from_before_the_daemon_are_not_counted_again() {
    let mut gpu = Fixture::new();
    gpu.act(Action::EccDouble(3));
    assert!(gpu.advance(5).is_empty());
    gpu.act(Action::EccDouble(1));
    let transitions = gpu.advance(5);
    assert_eq!(grades(&transitions), [Grade::Quarantined]);
    assert!(
        transitions[0].reason.starts_with("1 uncorrected"),
        "{}",
        transitions[0].reason
    );
}

#[test]
fn a_pending_remap_is_suspect_until_the_reset() {
    let mut gpu = Fixture::new();
    gpu.act(Action::RemapPending);
    assert_eq!(grades(&gpu.advance(200)), [Grade::Suspect]);
    gpu.act(Action::Mend);
    assert_eq!(grades(&gpu.advance(70)), [Grade::Healthy]);
}

#[test]
fn a_quarantine_for_a_memory_error_ends_only_if_the_driver_contained_it() {
    use Action::{EccDouble, RemapFailed, RemapPending, Xid};
    // Each action is followed by a pause in seconds.
    for (actions, lifted_to) in [
        (vec![(EccDouble(1), 0), (Xid(94), 0)], Some(Grade::Healthy)),
        (
            vec![(Xid(48), 2), (EccDouble(1), 2), (Xid(94), 0)],
            Some(Grade::Healthy),
        ),
        (vec![(Xid(94), 5), (EccDouble(1), 0)], Some(Grade::Healthy)),
        (
            vec![(Xid(48), 0), (Xid(94), 0), (RemapPending, 0)],
            Some(Grade::Suspect),
        ),
        (vec![(Xid(94), 30), (EccDouble(1), 0)], None),
        (vec![(Xid(48), 30), (Xid(48), 0), (Xid(94), 0)], None),
        (vec![(Xid(48), 0), (Xid(94), 3), (Xid(95), 0)], None),
        (vec![(Xid(48), 0), (Xid(94), 3), (RemapFailed, 0)], None),
    ] {
        let mut gpu = Fixture::new();
        let mut transitions = gpu.advance(1);
        for (action, pause) in &actions {
            gpu.act(*action);
            transitions.extend(gpu.advance(*pause));
        }
        transitions.extend(gpu.advance(100));
        let mut expected = vec![(Grade::Quarantined, Some(48))];
        expected.extend(lifted_to.map(|grade| (grade, Some(94))));
        assert_eq!(
            Vec::from_iter(transitions.iter().map(|transition| (transition.grade, transition.xid))),
            expected,
            "{actions:?}"
        );
        gpu.act(EccDouble(1));
        gpu.advance(100);
        assert_eq!(gpu.applied, Grade::Quarantined, "{actions:?}");
    }
}

#[test]
fn a_contained_error_does_not_end_an_earlier_quarantine() {
    let mut gpu = Fixture::new();
    gpu.applied = Grade::Quarantined;
    gpu.advance(1);
    gpu.act(Action::Xid(48));
    gpu.act(Action::Xid(94));
    assert!(gpu.advance(100).is_empty());
}

#[test]
fn a_second_contained_error_within_a_day_stays_quarantined() {
    let mut gpu = Fixture::new();
    for (pause, grade) in [
        (1, Grade::Healthy),
        (86_400, Grade::Healthy),
        (80_000, Grade::Quarantined),
    ] {
        gpu.advance(pause);
        gpu.act(Action::Xid(48));
        gpu.act(Action::Xid(94));
        gpu.advance(100);
        assert_eq!(gpu.applied, grade);
    }
}

#[test]
fn neither_a_clear_nor_a_restart_ends_the_probation() {
    let mut cleared = Fixture::new();
    cleared.act(Action::Xid(48));
    cleared.advance(100);
    cleared.applied = Grade::Healthy;
    let mut restarted = Fixture::new();
    restarted.tracker.resume_probation(3_600);
    for mut gpu in [cleared, restarted] {
        assert!(gpu.advance(5).is_empty());
        gpu.act(Action::Xid(48));
        gpu.act(Action::Xid(94));
        assert_eq!(grades(&gpu.advance(100)), [Grade::Quarantined]);
    }
}
