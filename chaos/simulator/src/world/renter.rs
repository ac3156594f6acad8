//! Billing workload: a commitment, workloads that outlast faults, gangs released during startup, a prepaid tenant that
//! runs out of funds, and a cluster clock that is set ahead and rewound.

use std::time::Duration;

use holdfast_proto::billing::Action;
use holdfast_proto::billing::account::{AccountChange, Movement, Transaction};
use holdfast_proto::billing::month::STANDARD_MONTH;
use holdfast_proto::command::{Command, CreateLease, CreateLeaseWith};
use holdfast_proto::condition::{Claim, Condition};
use holdfast_proto::fields::Fields;
use holdfast_proto::id::NodeId;
use holdfast_proto::lease::{Isolation, LeaseStatus, Plan};
use holdfast_proto::placement::Allocation;
use holdfast_proto::reservation::ReserveDevices;
use holdfast_proto::time::{Span, Timestamp};
use holdfast_proto::version::RELEASE_0_4;
use holdfast_storage::machine::State;
use holdfast_storage::machine::state::Run;

use super::clock::true_wall_ms;
use super::cluster::Cluster;
use super::{clients, heal};
use crate::check::money::PREPAID;
use crate::mutant::Mutant;
use crate::runtime;
use crate::workload::{client, setup};

pub(super) const RENTER: &str = "renter";
/// The label of the gang that is released while it starts.
const EARLY_RELEASE_LABEL: &str = "impatient";
/// The node on which the billing mutants' targeted plans inject faults.
const NODE: NodeId = NodeId(3);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// Often enough to see a gang between the starts of two ranks.
const START_POLL_INTERVAL: Duration = Duration::from_millis(2);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Opens both accounts and makes the commitment, before other tenants take the GPUs.
pub(super) async fn open(cluster: &Cluster) {
    for _ in 0..100 {
        // Wait for a cluster version (`level`) with guests, and for all nodes to be schedulable.
        let ready = |state: &State| {
            state.cluster.level >= RELEASE_0_4 && state.nodes.values().all(|node| node.is_schedulable())
        };
        if let Some(state) = heal::leader(cluster)
            .map(|(_, live)| live.state())
            .filter(|state| ready(state))
        {
            for command in accounts()
                .into_iter()
                .chain(commitment(&state))
                .chain(missing_lease_commands(&state))
            {
                propose(cluster, command).await;
            }
            if let Some((_, live)) = heal::leader(cluster) {
                propose(cluster, overage(&live.state(), cluster.mutant)).await;
            }
            return;
        }
        runtime::sleep(POLL_INTERVAL).await;
    }
}

/// Replaces the leases that end, until the clients are stopped.
pub(super) async fn run(cluster: Cluster) {
    while !cluster.is_closed() {
        let mut wait = POLL_INTERVAL;
        if let Some(state) = heal::leader(&cluster).map(|(_, live)| live.state()) {
            let mut commands = missing_lease_commands(&state);
            let gang = state.live_leases().find(|lease| {
                lease.requested.label == Some(setup::name(EARLY_RELEASE_LABEL)) && lease.keeps_placement()
            });
            if let Some(gang) = gang {
                let mut ranks = gang.placement.iter().flat_map(|placement| &placement.members);
                let is_starting =
                    gang.status == LeaseStatus::Starting || ranks.any(|rank| matches!(rank.run, Run::Started(_)));
                commands = is_starting
                    .then(|| Command::ReleaseLease { lease: gang.id() })
                    .into_iter()
                    .collect();
                wait = START_POLL_INTERVAL;
            }
            for command in commands {
                propose(&cluster, command).await;
            }
        }
        runtime::sleep(wait).await;
    }
}

async fn propose(cluster: &Cluster, command: Command) {
    if !cluster.is_closed() {
        propose_to_leader(cluster, command).await;
    }
}

async fn propose_to_leader(cluster: &Cluster, command: Command) {
    if let Some((node, _)) = heal::leader(cluster) {
        // Ignore the result: callers read the state again.
        let _ = runtime::timeout(
            REQUEST_TIMEOUT,
            clients::propose_at_origin(cluster, &setup::of_operator(node, command)),
        )
        .await;
    }
}

fn accounts() -> Vec<Command> {
    let tenant = setup::name(PREPAID);
    let payment = Action::Post(Transaction {
        tenant: tenant.clone(),
        movement: Movement::Payment,
        // Ten seconds of one GPU.
        micros: 10_000,
        currency: "USD".to_owned(),
        reference: PREPAID.to_owned(),
        note: String::new(),
    });
    let limit = Action::SetAccount {
        tenant,
        change: AccountChange::CreditLimit(Some(0)),
    };
    let create = |name| Command::SetTenant {
        tenant: setup::name(name),
        quota: setup::QUOTA,
    };
    vec![create(RENTER), create(PREPAID), limit.into(), payment.into()]
}

fn commitment(state: &State) -> Option<Command> {
    // It starts at the cluster time of the last applied entry.
    let (request, from) = (lease(state, RENTER, "committed").request, state.applied.stamp);
    let allocations = vec![Allocation {
        node: NODE,
        rank: 0,
        devices: vec![state.free_devices(NODE).next()?.device.id],
        cpu_milli: request.cpu_milli_per_device,
        memory_mib: request.memory_mib_per_device,
    }];
    let mut fields = Fields::default();
    fields.months = Some(1);
    let (tenant, label, span) = (setup::name(RENTER), None, STANDARD_MONTH);
    Some(
        Command::ReserveDevices(Box::new(ReserveDevices {
            tenant,
            label,
            request,
            from,
            span,
            allocations,
        }))
        .with_fields(fields),
    )
}

/// Returns a request for one GPU in the zone of [`NODE`], for longer than a run lasts.
fn lease(state: &State, tenant: &str, label: &str) -> CreateLease {
    let mut lease = client::lease(1, 600_000, 0, false);
    (lease.tenant, lease.label) = (setup::name(tenant), Some(setup::name(label)));
    (lease.terms.duration, lease.terms.plan) = (Span::seconds(600), Plan::OnDemand);
    lease
        .request
        .zones
        .extend(state.nodes.get(&NODE).map(|node| node.spec.zone.clone()));
    lease
}

/// Returns a second, short request under the reserved plan, for which the commitment has no room.
fn overage(state: &State, mutant: Option<Mutant>) -> Command {
    let mut lease = lease(state, RENTER, "overage");
    (lease.terms.plan, lease.terms.duration) = (Plan::Reserved, Span::seconds(1));
    match state.reservations.keys().next() {
        Some(&reservation) if mutant == Some(Mutant::ClaimedTwice) => {
            let conditions = vec![Condition::Claim(Box::new(Claim { reservation }))];
            Command::CreateLeaseWith(Box::new(CreateLeaseWith { lease, conditions }))
        }
        _ => Command::CreateLease(Box::new(lease)),
    }
}

/// Sets the time 70 days ahead, and rewinds it once the ledger (`books`) has closed the months. A replica is down
/// meanwhile.
pub(super) async fn jump_and_rewind_clock(cluster: &Cluster) {
    let Some((leader, live)) = heal::leader(cluster) else {
        return;
    };
    let (began, state) = (live.replica.clock().time(), live.state());
    if !state.tenants.contains_key(&setup::name(RENTER)) || state.books.is_importing() {
        return;
    }
    if let Some(index) = cluster
        .machines
        .iter()
        .position(|machine| machine.is_member() && machine.id != leader)
    {
        cluster.crash(index, false, 300);
    }
    let time = began.plus(Span::seconds(70 * 86_400));
    propose_to_leader(cluster, Command::SetTime { time }).await;
    let (subject, text) = (setup::name("clock"), "the new time applies from this entry".to_owned());
    propose_to_leader(cluster, Command::Annotate { subject, text }).await;
    for _ in 0..100 {
        runtime::sleep(POLL_INTERVAL).await;
        let Some(state) = heal::leader(cluster).map(|(_, live)| live.state()) else {
            continue;
        };
        let to = Timestamp(true_wall_ms());
        if state.cluster.time_floor < time && state.books.month() < Some(state.books.month_of(time)) {
            return;
        }
        if state.books.month() < Some(state.books.month_of(time)) {
            continue;
        }
        let overbilled = state.books.overbilled(to).unwrap_or_default();
        propose_to_leader(cluster, Action::Rewind { to, overbilled }.into()).await;
    }
    cluster
        .judge
        .violate("time", "a rewind does not reopen the real month".to_owned());
}

/// Returns requests for those of this workload's leases that are not live.
fn missing_lease_commands(state: &State) -> Vec<Command> {
    let [mut committed, mut isolated, mut early_release] =
        ["committed", "isolated", EARLY_RELEASE_LABEL].map(|label| lease(state, RENTER, label));
    committed.terms.plan = Plan::Reserved;
    isolated.terms.isolation = Isolation::Keep;
    (early_release.request, early_release.terms.grace) = (client::lease(3, 0, 0, false).request, Span::seconds(5));
    let mut prepaid = lease(state, PREPAID, PREPAID);
    prepaid.terms.isolation = Isolation::Keep;
    let has_funds = state
        .funds_of(&prepaid.tenant, state.applied.stamp)
        .gauges
        .iter()
        .any(|gauge| gauge.left_micros > 0);
    let wanted = [committed, isolated, early_release]
        .into_iter()
        .chain(has_funds.then_some(prepaid));
    let absent = wanted.filter(|wanted| !state.live_leases().any(|lease| lease.requested.label == wanted.label));
    let create = |lease: CreateLease| {
        // The on-demand leases must pay for their own time.
        let mut fields = Fields::default();
        fields.on_demand = (lease.terms.plan == Plan::OnDemand).then_some(true);
        Command::CreateLease(Box::new(lease)).with_fields(fields)
    };
    absent.map(create).collect()
}
