//! One sample of every event.

#![allow(dead_code, unreachable_pub)]

use holdfast_proto::condition::{Condition, Share};
use holdfast_proto::displacement::{Cause, ReservedCause};
use holdfast_proto::event::{Event, LeaseRequested};
use holdfast_proto::fields::{Entity, FieldsSet};
use holdfast_proto::id::{Attempt, ClusterId, Cursor, Epoch, Era, Generation, Incarnation, LeaseId, NodeId};
use holdfast_proto::lease::{EndReason, LeaseKind};
use holdfast_proto::node::NodeRole;
use holdfast_proto::placement::Exit;
use holdfast_proto::preemption::Preemption;
use holdfast_proto::rejection::Rejection;
use holdfast_proto::reservation::ReservationCharge;
use holdfast_proto::tenant::{JoinToken, Quota};
use holdfast_proto::time::{Span, Timestamp};
use holdfast_proto::webhook::{Undelivered, Webhook};

use crate::values::{
    LEASE, NODE, TOKEN, access_token, address, allocation, boot, charge_line, checkpoint, digest, fence, health_edge,
    inventory, limits, liquid_cooling_selector, name, node_work, request, reservation, rollup, spec, subscription,
    tariff, terms, undelivered, workload,
};

pub fn all() -> Vec<Event> {
    let mut all = cluster();
    all.extend(nodes());
    all.extend(leases());
    all.extend(placements());
    all.extend(subscriptions());
    all.extend(reservations());
    all.extend(super::billing::events());
    all.push(Event::FieldsSet(Box::new(FieldsSet {
        entity: Entity::Node(NODE),
        fields: super::values::fields(),
    })));
    all.push(Event::PlacementAbandoned {
        lease: LEASE,
        epoch: Epoch(2),
        avoid: vec![NODE],
    });
    let command = "set".to_owned();
    all.push(Event::RequestUnchanged { command });
    all.extend(super::service::events());
    all.push(Event::HealthWarned(Box::new(holdfast_proto::fleet::HealthWarning {
        kind: holdfast_proto::fleet::WarningKind::GpuRisk,
        node: NodeId(7),
        device: Some(holdfast_proto::id::DeviceId([3; 16])),
        lease: None,
        text: "corrected ECC errors are rising".to_owned(),
    })));
    let notice = r#"{"volume":{"tenant":"blue","kind":"workspace","name":"dev"},"stage":"last-warning","deadline":9}"#;
    all.push(Event::VolumeUnpaid(serde_json::from_str(notice).unwrap()));
    all.sort_by_key(Event::tag);
    all
}

fn cluster() -> Vec<Event> {
    vec![
        Event::ClusterInitialized {
            cluster: ClusterId([0x51; 16]),
            era: Era(1),
        },
        Event::VotersChanged {
            voters: vec![NodeId(1), NODE],
        },
        Event::JoinTokenCreated(JoinToken {
            token: TOKEN,
            secret: digest(0x52),
            role: NodeRole::Replica,
            expires: Timestamp(1_700_000_900_000),
        }),
        Event::AccessTokenCreated(access_token()),
        Event::TokenRevoked { token: TOKEN },
        Event::TenantSet {
            tenant: name("blue"),
            quota: Quota { devices_max: 64 },
        },
        Event::LimitsSet {
            tenant: name("blue"),
            limits: limits(),
        },
        Event::TariffSet(tariff()),
        Event::StateHashRecorded {
            at: Cursor { index: 88, sub: 3 },
            hash: digest(0x53),
        },
        Event::MachineLevelRaised { level: 2 },
        // A quorum outage ended.
        Event::SilenceEnded {
            since: Timestamp(1_700_000_001_000),
        },
        Event::NodeLabelled {
            node: NODE,
            labels: vec!["cooling=liquid".parse().unwrap()],
        },
        Event::PreemptionSet {
            preemption: Some(Preemption { run: Span(600_000) }),
        },
        Event::TimeSet {
            time: Timestamp(1_700_000_009_000),
        },
        Event::Annotated {
            subject: name("upgrade"),
            text: "begins now".to_owned(),
        },
        Event::RequestRefused {
            rejection: Rejection::QuotaExceeded {
                tenant: name("blue"),
                asked: 9,
                left: 8,
            },
        },
    ]
}

fn nodes() -> Vec<Event> {
    let (node, generation) = (NODE, Generation(4));
    vec![
        Event::NodeJoined {
            spec: spec(),
            token: Some(TOKEN),
        },
        Event::NodeRegistered {
            node,
            incarnation: Incarnation(0x54),
            boot: boot(),
            address: address(),
        },
        Event::InventoryReported {
            node,
            inventory: inventory(),
        },
        Event::NodeUnreachable { node, generation },
        Event::NodeLost { node, generation },
        Event::NodeReturned {
            node,
            generation,
            // The node's workloads.
            work: vec![node_work()],
        },
        Event::NodeCordoned {
            node,
            cordoned: true,
            reason: "fan".to_owned(),
        },
        Event::NodeRemoved { node },
        // The node announced planned downtime.
        Event::NodeQuieted {
            node,
            until: Timestamp(1_700_000_060_000),
        },
        Event::DeviceGraded {
            node,
            edge: health_edge(),
        },
        Event::RollupReported {
            node,
            rollups: vec![rollup()],
        },
        Event::ClockSuspected {
            node,
            offset_ms: -3_600_000,
        },
    ]
}

fn leases() -> Vec<Event> {
    let (lease, epoch, attempt, node) = (LEASE, Epoch(5), Attempt(6), NODE);
    vec![
        Event::LeaseRequested(Box::new(LeaseRequested {
            lease,
            tenant: name("blue"),
            project: Some(name("vision")),
            kind: LeaseKind::Service,
            label: Some(name("serve-7b")),
            request: request(),
            terms: terms(),
            workload: workload(),
            tariff: 7,
        })),
        Event::NodeDraining {
            node: NODE,
            until: Timestamp(1_700_000_900_000),
        },
        Event::LeaseEvicted {
            lease,
            epoch: Epoch(5),
            node: NODE,
        },
        Event::NodeDrained { node: NODE },
        Event::LeasePreempted {
            lease,
            epoch: Epoch(5),
            by: LeaseId::from_index(99),
        },
        Event::LeaseConditioned {
            lease,
            conditions: vec![Condition::Share(Box::new(Share { milli: 400 }))],
        },
        Event::PlacementDeferred {
            lease,
            reason: "2 h100 are free".to_owned(),
        },
        Event::LeaseActivated {
            lease,
            epoch,
            attempt,
            expires: Timestamp(1_700_007_200_000),
        },
        Event::LeaseFrozen { lease, node },
        Event::LeaseThawed { lease, node },
        Event::LeaseMigrating {
            lease,
            epoch,
            reason: "node gpu-1 is lost".to_owned(),
        },
        Event::LeaseEnding {
            lease,
            reason: EndReason::Preempted,
        },
        Event::LeaseEnded {
            lease,
            reason: EndReason::Failed,
            exit_code: Some(137),
        },
        Event::LeaseRenewed {
            lease,
            duration: Span(10_800_000),
            expires: Some(Timestamp(1_700_010_800_000)),
        },
        Event::LeaseCharged(charge_line()),
        Event::CheckpointCommitted {
            lease,
            fence: fence(),
            checkpoint: checkpoint(),
        },
    ]
}

fn subscriptions() -> Vec<Event> {
    let key = subscription().key;
    let Undelivered {
        event,
        attempts,
        reason,
    } = undelivered();
    vec![
        Event::SubscriptionCreated(Box::new(subscription())),
        Event::EventsAcknowledged {
            key: key.clone(),
            through: Cursor { index: 99, sub: 4 },
        },
        Event::SubscriptionRemoved { key: key.clone() },
        Event::WebhookCreated(Box::new(Webhook {
            key: key.clone(),
            url: "https://hooks.example/invoices".to_owned(),
            salt: digest(0x58),
            secret: digest(0x59),
            token: TOKEN,
        })),
        Event::DeliveryFailed {
            key: key.clone(),
            event,
            attempts,
            reason: reason.clone(),
        },
        Event::DeliveryGivenUp {
            key: key.clone(),
            event,
            attempts,
            reason,
        },
        Event::DeliveryRecovered {
            key: key.clone(),
            event,
        },
        Event::WebhookTested { key: key.clone() },
        Event::DeliveriesRetried { key: key.clone() },
        Event::WebhookRotated(Box::new(Webhook {
            key,
            url: "https://hooks.example/invoices".to_owned(),
            salt: digest(0x5a),
            secret: digest(0x5b),
            token: TOKEN,
        })),
    ]
}

fn reservations() -> Vec<Event> {
    let sample = reservation();
    let (id, tenant) = (sample.reservation, sample.tenant.clone());
    vec![
        Event::ReservationMade(Box::new(sample)),
        Event::ReservationConditioned {
            reservation: id,
            tenant: tenant.clone(),
            conditions: vec![liquid_cooling_selector()],
        },
        Event::ReservationMoved {
            reservation: id,
            tenant: tenant.clone(),
            allocations: vec![allocation()],
            reason: "node gpu-1 is lost".to_owned(),
        },
        Event::ReservationCharged(Box::new(ReservationCharge {
            reservation: id,
            tenant: tenant.clone(),
            // How long it held its devices.
            had: Span(1_800_000),
            micros_per_hour: 19_200_000,
            amount_micros: 9_600_000,
        })),
        Event::ReservationEnded {
            reservation: id,
            tenant,
            cancelled: true,
        },
        Event::LeaseDisplaced {
            lease: LEASE,
            epoch: Epoch(5),
            cause: Cause::Reserved(Box::new(ReservedCause { reservation: id })),
        },
        Event::LeaseResized {
            lease: LEASE,
            devices: 4,
        },
        // An invalid checkpoint was skipped.
        Event::CheckpointPassedOver {
            lease: LEASE,
            fence: fence(),
            step: 70,
            reason: "weights does not match its digest in the manifest".to_owned(),
        },
    ]
}

fn placements() -> Vec<Event> {
    let (lease, epoch, attempt, node) = (LEASE, Epoch(5), Attempt(6), NODE);
    vec![
        Event::PlacementCommitted {
            lease,
            epoch,
            token: fence().token,
            allocations: vec![allocation()],
            micros_per_hour: 19_200_000,
            restore: Some(checkpoint()),
        },
        Event::AllocationPrepared {
            lease,
            epoch,
            follows: attempt,
            node,
            incarnation: Incarnation(0x55),
        },
        Event::StartAccepted { lease, epoch, attempt },
        Event::AllocationStarted {
            lease,
            epoch,
            attempt,
            node,
        },
        Event::AllocationExited {
            lease,
            epoch,
            attempt,
            node,
            exit: Exit::Signal(9),
        },
        Event::AttemptEnded { lease, epoch, attempt },
        Event::AllocationEnded { lease, epoch, node },
    ]
}
