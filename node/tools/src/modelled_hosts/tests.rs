//! Tests modelled hosts against the real state machine and scheduler.

#![allow(clippy::unwrap_used)]

use holdfast_api::backend::CommittedState;
use holdfast_api::testing::{World, name};
use holdfast_client::wire::lease::LeaseOrder;
use holdfast_consensus::Outcome;
use holdfast_proto::command::by_node;
use holdfast_proto::id::LeaseId;
use holdfast_proto::lease::{EndReason, LeaseStatus};
use holdfast_proto::tenant::Quota;
use holdfast_scheduler::Scheduler;

use super::*;

/// Applies the hosts' reports until they have none left.
fn apply_reports(world: &World, hosts: &[ModelledHost]) {
    loop {
        let state = world.state();
        for host in hosts {
            for (issuer, command) in host.pending_commands(&state) {
                match issuer {
                    HostPrincipal::Operator => world.operate(command),
                    HostPrincipal::Leader => drop(world.apply_as_node(command)),
                    HostPrincipal::Host => {
                        let outcome = world.apply(by_node(host.node(), command));
                        assert!(matches!(outcome, Outcome::Applied { .. }), "{outcome:?}");
                    }
                }
            }
        }
        if world.state().applied.index == state.applied.index {
            return;
        }
    }
}

fn place(world: &World, devices: u32, program: &str) -> LeaseId {
    let mut request = LeaseOrder::new(devices, 600_000, vec![program.to_owned()]);
    request.models = vec![name("a100")];
    (request.cpu_milli_per_device, request.memory_mib_per_device) = (1_000, 1_000);
    world.operate(holdfast_api::order::command(request, name("blue")));
    let state = world.state();
    // Run one scheduling pass at the cluster time of the last applied entry (`stamp`).
    for command in Scheduler::new().step(0, state.applied.stamp, &state) {
        world.apply_as_node(command);
    }
    state.leases.iter().map(|(id, _)| *id).max().unwrap()
}

#[tokio::test]
async fn modelled_hosts_join_and_run_leases_to_completion() {
    let world = World::start().await;
    world.operate(Command::SetTenant {
        tenant: name("blue"),
        quota: Quota { devices_max: 24 },
    });
    let line = |number: u32| trace::NodeLine {
        name: format!("Host-{number}"),
        model: 0,
        devices: 8,
        cpu_milli: 64_000,
        memory_mib: 64_000,
    };
    let inventory = trace::Inventory {
        nodes: (1..=3).map(line).collect(),
        models: vec!["A100".to_owned()],
    };
    let hosts = hosts(&inventory).unwrap();
    let is_free = |host: &ModelledHost| world.state().free_devices(host.node()).count() == 8;
    let lease = |id| world.state().leases.get(&id).unwrap().clone();
    apply_reports(&world, &hosts);
    assert!(hosts.iter().all(is_free));

    let (short, long) = (place(&world, 16, "true"), place(&world, 2, "sleep"));
    assert_eq!(lease(short).nodes().count(), 2);
    apply_reports(&world, &hosts);
    assert_eq!(lease(short).status, LeaseStatus::Ended(EndReason::Completed));
    assert_eq!(lease(long).status, LeaseStatus::Active);
    world.operate(Command::ReleaseLease { lease: long });
    apply_reports(&world, &hosts);
    assert_eq!(lease(long).status, LeaseStatus::Ended(EndReason::Released));
    assert!(hosts.iter().all(is_free));
}
