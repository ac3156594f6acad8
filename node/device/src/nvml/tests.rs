#![allow(clippy::unwrap_used)]

use holdfast_proto::id::DeviceId;

use super::owner::{Owner, foreign_use};
use super::protocol::{Client, Driver, Gpu, Links, Message, Status, Unit, Usage};
use super::topology::islands;
use super::tracker::Tracker;
use crate::DeviceFault;
use crate::condition::Condition;

fn id(index: u32) -> DeviceId {
    DeviceId([index as u8; 16])
}

fn gpu(index: u32) -> Gpu {
    let unit = Unit {
        id: id(index),
        uuid: format!("GPU-{index}"),
        name: "Tesla T4".to_owned(),
        memory_mib: 15_360,
        mig_instance: None,
    };
    Gpu {
        id: id(index),
        index,
        pci: Some(index.to_string()),
        units: vec![unit],
        ..Gpu::default()
    }
}

/// A tracker with a deadline of 3 s, whose GPUs have not been sampled yet.
fn opened(count: u32) -> Tracker {
    let mut tracker = Tracker::new(0, 3000);
    tracker.receive(
        0,
        Message::Opened {
            driver: Driver::default(),
            count,
        },
        |_, _| None,
    );
    (0..count).for_each(|index| tracker.receive(0, Message::Found(gpu(index).into()), |_, _| None));
    tracker
}

fn respond(tracker: &mut Tracker, now_ms: u64, index: u32, foreign: Option<&str>) {
    let status = Ok(Status {
        usage: vec![(id(index), Usage::default())],
        ..Status::default()
    });
    tracker.receive(
        now_ms,
        Message::Status {
            index,
            requested_ms: now_ms,
            status,
        },
        |_, _| foreign.map(str::to_owned),
    );
}

#[test]
fn discovery_waits_for_a_hung_gpu_only_until_the_deadline() {
    let mut tracker = opened(2);
    respond(&mut tracker, 2000, 0, None);
    assert!(tracker.view(2999).is_none());
    let view = tracker.view(3000).unwrap();
    assert_eq!(view.problem.as_deref(), Some("GPU 1: not responding"));
    assert_eq!((view.obstacle(id(0)), view.as_of_ms), (None, 2000));
}

#[test]
fn indexes_after_a_lost_gpu_fall_back_to_uuids() {
    let mut tracker = opened(3);
    (0..3).for_each(|index| respond(&mut tracker, 1, index, None));
    assert_eq!(tracker.view(1).unwrap().visible_devices(&[id(2), id(0)]), "0,2");
    tracker.receive(
        2,
        Message::Status {
            index: 1,
            requested_ms: 2,
            status: Err(DeviceFault::Lost),
        },
        |_, _| None,
    );
    let view = tracker.view(2).unwrap();
    assert_eq!(view.visible_devices(&[id(0)]), "0");
    assert_eq!(view.visible_devices(&[id(2), id(0)]), "GPU-0,GPU-2");
}

#[test]
fn foreign_use_blocks_a_launch_at_once_and_sets_a_condition_if_it_lasts() {
    let mut tracker = opened(1);
    let used = Some("process 7");
    for (now_ms, foreign, debounced) in [
        (1000, None, None),
        (2000, used, None),
        (4000, used, used),
        (5000, None, None),
    ] {
        respond(&mut tracker, now_ms, 0, foreign);
        let view = tracker.view(now_ms).unwrap();
        assert_eq!(view.obstacle(id(0)).is_some(), foreign.is_some());
        assert_eq!(
            view.condition_of(id(0)),
            debounced.map(|what| Condition::InUse(what.to_owned()))
        );
    }
}

#[test]
fn use_is_attributed_by_process_and_by_lease() {
    let app = || Owner::Foreign("app".to_owned());
    // Each process is its owner, its context types as in `nvidia-smi` (compute, graphics), and its MiB.
    for (processes, allocated_mib, leased, expected) in [
        (vec![], 512, false, None),
        (vec![], 513, false, Some("513 MiB of memory")),
        (vec![], 9000, true, None),
        (vec![(app(), "G", 1400)], 1500, false, None),
        (vec![(app(), "G", 9000)], 9048, false, Some("7000 MiB of memory")),
        (vec![(Owner::Workload, "C", 9000)], 9000, false, None),
        (vec![(Owner::Mps, "C", 30)], 30, false, None),
        (vec![(app(), "C", 0)], 0, true, Some("process 0 (app)")),
        (vec![(Owner::Unknown, "C", 0)], 0, true, None),
        (vec![(Owner::Unknown, "C", 0)], 0, false, Some("process 0")),
        (vec![(app(), "C+G", 2048)], 2100, false, None),
        (
            vec![(app(), "C+G", 49), (app(), "C+G", 2000)],
            2100,
            false,
            Some("process 1 (app)"),
        ),
        (
            vec![(app(), "C+G", 258), (Owner::Workload, "C+G", 9000)],
            9258,
            true,
            None,
        ),
        (
            vec![(Owner::Leftover, "C+G", 5)],
            5,
            false,
            Some("process 0 (left by a lease)"),
        ),
        (vec![(Owner::Allowed, "C", 5000)], 5100, false, None),
        (
            vec![(Owner::Allowed, "C+G", 5000)],
            6000,
            false,
            Some("1000 MiB of memory"),
        ),
    ] {
        let clients = (0..).zip(&processes).map(|(pid, (_, kind, mib))| Client {
            pid,
            mib: *mib,
            compute: kind.contains('C'),
            graphics: kind.contains('G'),
        });
        let usage = Usage {
            clients: clients.collect(),
            allocated_mib: Some(allocated_mib),
            ..Usage::default()
        };
        let found = foreign_use(&usage, leased, |pid| processes[pid as usize].0.clone());
        assert_eq!(found.as_deref(), expected, "{processes:?}");
    }
}

#[test]
fn an_nvlink_group_has_links_between_all_pairs() {
    // Each string lists one GPU's NVLink peers, a digit per peer.
    let groups = |peers: &[&str], nvswitch| {
        let wire = |(index, peers): (u32, &&str)| Gpu {
            peers: peers.chars().map(String::from).collect(),
            nvswitch,
            ..gpu(index)
        };
        islands((0..).zip(peers).map(wire).collect::<Vec<_>>().iter())
    };
    assert_eq!(groups(&["", "", ""], false), [0, 1, 2]);
    assert_eq!(groups(&["", "", ""], true), [0, 0, 0]);
    assert_eq!(groups(&["2", "3", "0", "1"], false), [0, 1, 0, 1]);
    let cube_mesh = ["1234", "0235", "0136", "0127", "0567", "1467", "2457", "3456"];
    assert_eq!(groups(&cube_mesh, false), [0, 0, 0, 0, 1, 1, 1, 1]);
}

#[test]
fn inactive_links_are_a_fault_only_if_they_are_known_to_be_wired() {
    // GPU 0 has 18 active links. The pairs are the active and inactive links of GPU 1 in successive samples.
    for (nvswitch, mig, samples, problem) in [
        (false, false, vec![(0, 18)], None),
        (false, false, vec![(12, 6)], None),
        (
            false,
            false,
            vec![(12, 6), (8, 10)],
            Some("GPU 1: only 8 of 12 NVLinks are up"),
        ),
        (true, false, vec![(17, 1)], Some("GPU 1: only 17 of 18 NVLinks are up")),
        (true, false, vec![(0, 18), (18, 0)], None),
        (true, false, vec![(0, 0)], None),
        (true, true, vec![(0, 18)], None),
    ] {
        let mut tracker = opened(2);
        for found in [Gpu { nvswitch, ..gpu(0) }, Gpu { mig, ..gpu(1) }] {
            tracker.receive(0, Message::Found(found.into()), |_, _| None);
        }
        for (index, (active, down)) in samples.iter().map(|links| (1, *links)).chain([(0, (18, 0))]) {
            let status = Ok(Status {
                links: Links { active, down },
                ..Status::default()
            });
            tracker.receive(
                1,
                Message::Status {
                    index,
                    requested_ms: 1,
                    status,
                },
                |_, _| None,
            );
        }
        let view = tracker.view(1).unwrap();
        assert_eq!(view.problem.as_deref(), problem, "{samples:?}");
        assert_eq!(view.obstacle(id(1)).is_some(), problem.is_some());
    }
}
