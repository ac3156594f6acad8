//! Freezes that race with `vfork`.

use holdfast_executor::supervisor::pause::{MARKER_FILE, Pause};

use super::*;

/// A single request to a v1 freezer stalls in about 6 % of rounds.
const ROUNDS: u32 = 100;
const FORKER: &str = "for i in 1 2 3; do while :; do /bin/true; done & done; touch $DIR/up; wait";

#[test]
fn a_forking_workload_is_always_frozen_and_paused() {
    for_each_mode("1-1-e1-a1", FORKER, |fixture, spec| {
        if spec.group != GroupChoice::V1 {
            return;
        }
        let dir = fixture.launcher.run_dir(&spec.run);
        fs::create_dir_all(&dir).unwrap();
        fs::write(dir.join(MARKER_FILE), "").unwrap();
        let mut attached = fixture.launch(&spec);
        let group = attached.identity().group.clone();
        fixture.wait_for("up");
        for _ in 0..ROUNDS {
            group.freeze(spec.freeze_bound_ms).unwrap();
            group.thaw().unwrap();
            drop(Pause::begin(&dir).unwrap());
            wait_until("the end of the pause", || (!group.is_frozen()).then_some(()));
        }
        attached.send(Some(RunRequest::Kill)).unwrap();
        fixture.exit(&spec.run);
    });
}
