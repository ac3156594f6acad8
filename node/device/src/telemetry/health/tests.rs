#![allow(clippy::unwrap_used)]

use holdfast_proto::id::NodeId;

use super::*;
use crate::DeviceProbe;
use crate::script::Action;
use crate::sim::SimDevices;

/// A simulated GPU sampled once a second, its health tracker, and its grade in the log.
struct Ward {
    devices: SimDevices,
    watch: Watch,
    id: DeviceId,
    applied: Grade,
    now_ms: u64,
}

impl Ward {
    fn new() -> Self {
        let mut devices = SimDevices::new(NodeId(1), &"1xa100".parse().unwrap(), "".parse().unwrap());
        let device = devices.inventory(0).remove(0);
        Self {
            watch: Watch::new(&device),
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
    fn pass(&mut self, seconds: u64) -> Vec<HealthEdge> {
        let mut edges = Vec::new();
        for _ in 0..seconds {
            self.now_ms += 1000;
            for event in self.devices.events(self.now_ms) {
                self.watch.announce(event.xid);
            }
            let sample = self.devices.sample(self.now_ms).remove(0).sample;
            self.watch.observe(self.now_ms, &sample);
            if let Some(edge) = self.watch.wanted_edge(self.now_ms, self.id, self.applied) {
                self.applied = edge.grade;
                edges.push(edge);
            }
        }
        edges
    }
}

fn grades(edges: &[HealthEdge]) -> Vec<Grade> {
    edges.iter().map(|edge| edge.grade).collect()
}

#[test]
fn a_healthy_gpu_has_no_transitions() {
    assert!(Ward::new().pass(300).is_empty());
}

#[test]
fn a_hot_gpu_is_suspect_until_it_stays_cool() {
    let mut ward = Ward::new();
    ward.pass(5);
    ward.act(Action::Temperature(95));
    assert!(ward.pass(9).is_empty());
    let edges = ward.pass(100);
    assert_eq!(grades(&edges), [Grade::Suspect]);
    assert!(edges[0].reason.contains("95 °C"), "{}", edges[0].reason);
    ward.act(Action::Temperature(87));
    assert!(ward.pass(100).is_empty(), "just below the limit is not cool");
    ward.act(Action::Cool);
    assert!(ward.pass(59).is_empty());
    assert_eq!(grades(&ward.pass(5)), [Grade::Healthy]);
}

#[test]
fn a_hung_gpu_is_suspect_after_three_periods() {
    let mut ward = Ward::new();
    ward.pass(5);
    ward.act(Action::Hang);
    assert!(ward.pass(2).is_empty());
    assert_eq!(grades(&ward.pass(50)), [Grade::Suspect]);
    ward.act(Action::Mend);
    assert_eq!(grades(&ward.pass(70)), [Grade::Healthy]);
}

#[test]
fn application_xids_are_ignored_and_fatal_xids_latch() {
    let mut ward = Ward::new();
    ward.act(Action::Xid(13));
    assert!(ward.pass(5).is_empty());
    ward.act(Action::Xid(119));
    let edges = ward.pass(500);
    assert_eq!(grades(&edges), [Grade::Quarantined]);
    assert_eq!(edges[0].xid, Some(119));
}

#[test]
fn a_lost_gpu_is_missing_then_quarantined_on_return() {
    let mut ward = Ward::new();
    ward.pass(5);
    ward.act(Action::Lose);
    let edges = ward.pass(100);
    assert_eq!(grades(&edges), [Grade::Missing]);
    assert_eq!(edges[0].xid, Some(79));
    ward.act(Action::Mend);
    assert_eq!(grades(&ward.pass(500)), [Grade::Quarantined]);
}

#[test]
fn a_gpu_that_returns_before_its_loss_is_seen_applied_is_quarantined() {
    let mut ward = Ward::new();
    ward.pass(5);
    ward.act(Action::Lose);
    assert_eq!(grades(&ward.pass(1)), [Grade::Missing]);
    ward.act(Action::Mend);
    assert_eq!(grades(&ward.pass(500)), [Grade::Quarantined]);
}

#[test]
fn an_operator_can_clear_a_gpu_unless_the_fault_persists() {
    let mut ward = Ward::new();
    ward.act(Action::Xid(119));
    ward.pass(5);
    ward.applied = Grade::Healthy;
    assert!(ward.pass(500).is_empty());

    ward.act(Action::RemapFailed);
    assert_eq!(grades(&ward.pass(5)), [Grade::Quarantined]);
    ward.applied = Grade::Healthy;
    assert_eq!(grades(&ward.pass(5)), [Grade::Quarantined]);
}

#[test]
fn grades_set_by_others_are_not_cleared() {
    let mut ward = Ward::new();
    ward.pass(5);
    for grade in [Grade::Dirty, Grade::Quarantined] {
        ward.applied = grade;
        assert!(ward.pass(200).is_empty(), "{grade:?}");
    }
    ward.act(Action::Lose);
    assert_eq!(
        grades(&ward.pass(5)),
        [Grade::Missing],
        "a worse grade is still reported"
    );
}

#[test]
fn a_restarted_daemon_clears_suspect_only_after_good_readings() {
    let mut ward = Ward::new();
    ward.applied = Grade::Suspect;
    assert!(ward.pass(59).is_empty());
    assert_eq!(grades(&ward.pass(5)), [Grade::Healthy]);
}

#[test]
fn uncorrected_errors_from_before_the_daemon_are_not_counted_again() {
    let mut ward = Ward::new();
    ward.act(Action::EccDouble(3));
    assert!(ward.pass(5).is_empty());
    ward.act(Action::EccDouble(1));
    let edges = ward.pass(5);
    assert_eq!(grades(&edges), [Grade::Quarantined]);
    assert!(edges[0].reason.starts_with("1 uncorrected"), "{}", edges[0].reason);
}

#[test]
fn a_pending_remap_is_suspect_until_the_reset() {
    let mut ward = Ward::new();
    ward.act(Action::RemapPending);
    assert_eq!(grades(&ward.pass(200)), [Grade::Suspect]);
    ward.act(Action::Mend);
    assert_eq!(grades(&ward.pass(70)), [Grade::Healthy]);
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
        let mut ward = Ward::new();
        let mut edges = ward.pass(1);
        for (action, pause) in &actions {
            ward.act(*action);
            edges.extend(ward.pass(*pause));
        }
        edges.extend(ward.pass(100));
        let mut expected = vec![(Grade::Quarantined, Some(48))];
        expected.extend(lifted_to.map(|grade| (grade, Some(94))));
        assert_eq!(
            Vec::from_iter(edges.iter().map(|edge| (edge.grade, edge.xid))),
            expected,
            "{actions:?}"
        );
        ward.act(EccDouble(1));
        ward.pass(100);
        assert_eq!(ward.applied, Grade::Quarantined, "{actions:?}");
    }
}

#[test]
fn a_contained_error_does_not_end_an_earlier_quarantine() {
    let mut ward = Ward::new();
    ward.applied = Grade::Quarantined;
    ward.pass(1);
    ward.act(Action::Xid(48));
    ward.act(Action::Xid(94));
    assert!(ward.pass(100).is_empty());
}

#[test]
fn a_second_contained_error_within_a_day_stays_quarantined() {
    let mut ward = Ward::new();
    for (pause, grade) in [
        (1, Grade::Healthy),
        (86_400, Grade::Healthy),
        (80_000, Grade::Quarantined),
    ] {
        ward.pass(pause);
        ward.act(Action::Xid(48));
        ward.act(Action::Xid(94));
        ward.pass(100);
        assert_eq!(ward.applied, grade);
    }
}
