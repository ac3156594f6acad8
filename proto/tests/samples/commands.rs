//! One sample of every command.

#![allow(dead_code, unreachable_pub)]

use holdfast_proto::checkpoint::{CheckpointChange, Chunk};
use holdfast_proto::command::{Command, CreateLease, CreateLeaseWith, InitCluster};
use holdfast_proto::condition::{Condition, Share};
use holdfast_proto::displacement::{Cause, ReservedCause};
use holdfast_proto::id::{Attempt, ClusterId, Cursor, Epoch, Era, Generation, Incarnation, LeaseId, NodeId, Nonce};
use holdfast_proto::lease::{EndReason, LeaseKind};
use holdfast_proto::node::NodeRole;
use holdfast_proto::placement::Exit;
use holdfast_proto::preemption::Preemption;
use holdfast_proto::reservation::{MoveReservation, ReserveDevices, ReserveDevicesWith};
use holdfast_proto::setting::Setting;
use holdfast_proto::tenant::Quota;
use holdfast_proto::time::{Span, Timestamp};
use holdfast_proto::webhook::{CreateWebhook, Delivery, RotateWebhook};

use crate::values::{
    LEASE, NODE, TOKEN, access_token, address, allocation, boot, checkpoint, digest, fence, health_edge, inventory,
    limits, liquid_cooling_selector, name, node_work, request, reservation, rollup, spec, subscription, tariff, terms,
    undelivered, workload,
};

pub fn all() -> Vec<Command> {
    let mut all = cluster();
    all.extend(nodes());
    all.extend(tenants());
    all.extend(leases());
    all.extend(subscriptions());
    all.extend(reservations());
    all.extend(labels());
    all.push(Command::CreateLease(Box::new(create())).with_fields(super::values::fields()));
    all.extend(super::billing::commands());
    all.extend(super::service::commands(create()));
    all.sort_by_key(Command::tag);
    all
}

fn cluster() -> Vec<Command> {
    vec![
        Command::InitCluster(Box::new(InitCluster {
            cluster: ClusterId([0x41; 16]),
            era: Era(1),
            node: spec(),
            operator: access_token(),
            tariff: tariff(),
        })),
        Command::RecordVoters {
            voters: vec![NodeId(1), NodeId(2), NODE],
        },
        Command::RecordStateHash {
            at: Cursor { index: 88, sub: 3 },
            hash: digest(0x42),
        },
        Command::RaiseMachineLevel { level: 2 },
        Command::KeepTime,
        Command::Set {
            setting: Box::new(Setting::Progress {
                lease: LEASE,
                epoch: Epoch(2),
                text: "Pulling pytorch".to_owned(),
            }),
        },
        Command::MigrateLease {
            lease: LEASE,
            from: Some(NODE),
        },
        Command::ChangeCheckpoints {
            lease: LEASE,
            change: Box::new(CheckpointChange::DropHolder {
                root: Chunk {
                    digest: digest(0x51),
                    bytes: 40,
                },
            }),
        },
        Command::SetPreemption {
            preemption: Some(Preemption { run: Span(600_000) }),
        },
        Command::SetTime {
            time: Timestamp(1_700_000_009_000),
        },
        Command::ReportClockSuspect {
            node: NODE,
            offset_ms: -3_600_000,
        },
        Command::Annotate {
            subject: name("upgrade"),
            text: "begins now".to_owned(),
        },
    ]
}

fn nodes() -> Vec<Command> {
    let (node, incarnation, generation) = (NODE, Incarnation(0x43), Generation(4));
    vec![
        Command::AdmitNode {
            token: TOKEN,
            secret: digest(0x44),
            spec: spec(),
        },
        Command::RegisterNode {
            node,
            incarnation,
            replaces: Some(Incarnation(0x45)),
            boot: boot(),
            address: address(),
        },
        Command::ReportInventory {
            node,
            incarnation,
            inventory: inventory(),
        },
        Command::MarkNodeUnreachable { node, generation },
        Command::MarkNodeLost { node, generation },
        Command::ReturnNode {
            node,
            incarnation,
            generation,
            nonce: Nonce(0x46),
            // The node's workloads.
            work: vec![node_work()],
        },
        Command::CordonNode {
            node,
            cordoned: true,
            reason: "fan".to_owned(),
        },
        Command::RemoveNode { node },
        // Announces planned downtime.
        Command::QuietNode {
            node,
            incarnation,
            span: Span(60_000),
        },
        Command::ReportHealth {
            node,
            edges: vec![health_edge()],
        },
        Command::ReportRollup {
            node,
            rollups: vec![rollup()],
        },
        Command::GradeDevice {
            node,
            edge: health_edge(),
        },
    ]
}

fn tenants() -> Vec<Command> {
    vec![
        Command::CreateJoinToken {
            token: TOKEN,
            secret: digest(0x47),
            role: NodeRole::Witness,
            // Time to live.
            life: Span(900_000),
        },
        Command::CreateAccessToken(access_token()),
        Command::RevokeToken { token: TOKEN },
        Command::SetTenant {
            tenant: name("blue"),
            quota: Quota { devices_max: 64 },
        },
        Command::SetLimits {
            tenant: name("blue"),
            limits: limits(),
        },
        Command::SetTariff(tariff()),
    ]
}

fn subscriptions() -> Vec<Command> {
    vec![
        Command::CreateSubscription(Box::new(subscription())),
        Command::AcknowledgeEvents {
            key: subscription().key,
            through: Cursor { index: 99, sub: 4 },
        },
        Command::RemoveSubscription {
            key: subscription().key,
        },
        Command::CreateWebhook(Box::new(CreateWebhook {
            subscription: subscription(),
            url: "https://hooks.example/invoices".to_owned(),
            salt: digest(0x58),
            secret: digest(0x59),
        })),
        Command::ReportDelivery {
            key: subscription().key,
            delivery: Delivery::Failed(Box::new(undelivered())),
        },
        Command::TestWebhook {
            key: subscription().key,
        },
        Command::RetryDeliveries {
            key: subscription().key,
        },
        Command::RotateWebhook(Box::new(RotateWebhook {
            key: subscription().key,
            salt: digest(0x5a),
            secret: digest(0x5b),
        })),
    ]
}

fn labels() -> Vec<Command> {
    vec![Command::ReportLabels {
        node: NODE,
        incarnation: Incarnation(0x48),
        labels: vec!["cooling=liquid".parse().unwrap()],
    }]
}

fn reservations() -> Vec<Command> {
    let sample = reservation();
    let reservation = sample.reservation;
    let reserve = ReserveDevices {
        tenant: sample.tenant,
        label: sample.label,
        request: sample.request,
        from: sample.window.from,
        span: Span(7_200_000),
        allocations: sample.allocations,
    };
    vec![
        Command::ReserveDevices(Box::new(reserve.clone())),
        Command::ReserveDevicesWith(Box::new(ReserveDevicesWith {
            reserve,
            conditions: vec![liquid_cooling_selector()],
        })),
        Command::CancelReservation { reservation },
        Command::MoveReservation(Box::new(MoveReservation {
            reservation,
            allocations: vec![allocation()],
            reason: "node gpu-1 is lost".to_owned(),
        })),
        Command::EndReservation { reservation },
        Command::DisplaceLease {
            lease: LEASE,
            epoch: Epoch(5),
            cause: Cause::Reserved(Box::new(ReservedCause { reservation })),
        },
        Command::ResizeLease {
            lease: LEASE,
            devices: 4,
        },
        // Reports that an invalid checkpoint was skipped.
        Command::PassOverCheckpoint {
            lease: LEASE,
            fence: fence(),
            step: 70,
            reason: "weights does not match its digest in the manifest".to_owned(),
        },
    ]
}

fn create() -> CreateLease {
    CreateLease {
        tenant: name("blue"),
        kind: LeaseKind::Session,
        label: Some(name("train-7b")),
        request: request(),
        terms: terms(),
        workload: workload(),
    }
}

fn leases() -> Vec<Command> {
    let (lease, epoch, attempt, node) = (LEASE, Epoch(5), Attempt(6), NODE);
    vec![
        Command::CreateLease(Box::new(create())),
        Command::DrainNode {
            node,
            span: Span(1_800_000),
            reason: "fan".to_owned(),
        },
        Command::EvictLease { lease, epoch, node },
        Command::PreemptLease {
            lease,
            epoch,
            by: LeaseId::from_index(99),
        },
        Command::FinishDrain { node },
        Command::CreateLeaseWith(Box::new(CreateLeaseWith {
            lease: create(),
            conditions: vec![Condition::Share(Box::new(Share { milli: 400 }))],
        })),
        Command::CommitPlacement {
            lease,
            epoch,
            allocations: vec![allocation()],
        },
        Command::DeferPlacement {
            lease,
            reason: "2 h100 are free".to_owned(),
        },
        Command::ReportPrepared {
            lease,
            epoch,
            follows: attempt,
            node,
            incarnation: Incarnation(0x48),
        },
        Command::ReportStarted {
            lease,
            epoch,
            attempt,
            node,
        },
        Command::ReportExited {
            lease,
            epoch,
            attempt,
            node,
            exit: Exit::LaunchFailed("no such program".to_owned()),
        },
        Command::ReleaseLease { lease },
        Command::RenewLease {
            lease,
            more: Span(3_600_000),
        },
        Command::EndLease {
            lease,
            reason: EndReason::Capped,
            renewal: 4097,
        },
        Command::CommitCheckpoint {
            lease,
            fence: fence(),
            checkpoint: checkpoint(),
        },
    ]
}
