//! A prepaid customer who tries random requests to get something for nothing, while the operator changes prices. It
//! reserves GPUs on two nodes, runs gangs and guests on them, renews, and takes its payments back.
//!
//! [`crate::check::floor`] checks its bills.

use std::time::Duration;

use holdfast_proto::billing::Action;
use holdfast_proto::billing::account::{AccountChange, Budget};
use holdfast_proto::billing::month::STANDARD_MONTH;
use holdfast_proto::billing::policy::TariffChange;
use holdfast_proto::command::{Command, CreateLease, CreateLeaseWith, Envelope};
use holdfast_proto::condition::{Claim, Condition};
use holdfast_proto::customer::CustomerAction;
use holdfast_proto::customer::payment::{Receipt, Reversal};
use holdfast_proto::fields::Fields;
use holdfast_proto::id::NodeId;
use holdfast_proto::lease::{Plan, Spread};
use holdfast_proto::reservation::{ReserveDevices, Window};
use holdfast_proto::time::Span;
use holdfast_proto::version::RELEASE_0_4;
use holdfast_scheduler::calendar::book;
use holdfast_storage::machine::State;

use super::cluster::Cluster;
use super::{clients, heal};
use crate::check::floor::{CHEATER, RESERVED_GPUS};
use crate::random::Stream;
use crate::runtime;
use crate::workload::{client, setup};

/// Its payments: a few seconds of one GPU, and enough for a commitment at the highest price.
const PAYMENTS_MICROS: [u64; 2] = [20_000, 20_000_000_000];
const LEASES_MAX: usize = 4;

pub(super) async fn run(cluster: Cluster) {
    let mut rng = runtime::stream("cheater", &[]);
    while !cluster.is_closed() {
        let leader = heal::leader(&cluster).map(|(node, live)| (node, live.state()));
        if let Some((node, state)) = leader.filter(|(_, state)| state.cluster.level >= RELEASE_0_4) {
            if let Err(problem) = check(&state) {
                return cluster.judge.violate("cheater", problem);
            }
            if let Some(envelope) = next_command(&state, node, &mut rng) {
                // Ignore the result: the next iteration reads the state again.
                let _ = runtime::timeout(Duration::from_secs(3), clients::propose_at_origin(&cluster, &envelope)).await;
            }
        }
        runtime::sleep(Duration::from_millis(rng.between(20, 300))).await;
    }
}

/// Checks that the customer has reserved GPUs only if its payments, less its chargebacks, can pay for them.
fn check(state: &State) -> Result<(), String> {
    let tenant = setup::name(CHEATER);
    let statements = state.books.statements().filter(|(_, of, ..)| **of == tenant);
    let paid: i64 = statements.map(|(.., totals)| totals.paid_micros).sum();
    let standing = state.reservations_of(&tenant).map(|record| &record.made);
    let cost: u64 = standing
        .filter(|made| !made.allocations.is_empty())
        .filter_map(|made| made.price_micros(made.window.until.since(state.applied.stamp.max(made.window.from))))
        .sum();
    // Invoices round, so a reservation that is paid as quoted may lack up to five cents.
    match i128::from(cost) <= i128::from(paid.max(0)) + 50_000 {
        true => Ok(()),
        false => Err(format!("{CHEATER} has paid {paid}, and holds GPUs that cost {cost}")),
    }
}

fn next_command(state: &State, node: NodeId, rng: &mut Stream) -> Option<Envelope> {
    let tenant = setup::name(CHEATER);
    let own = state.live_leases().filter(|lease| lease.requested.tenant == tenant);
    let leases = Vec::from_iter(own.map(|lease| lease.id()));
    let reservation = state
        .reservations_of(&tenant)
        .next()
        .map(|record| record.made.reservation);
    let has_paid = state.books.statements().any(|(_, of, ..)| *of == tenant);
    let command = match (rng.below(20), reservation) {
        _ if !state.tenants.contains_key(&tenant) => Command::SetTenant {
            tenant,
            quota: setup::QUOTA,
        },
        _ if state.books.account(&tenant).credit_limit_micros.is_none() => {
            let change = AccountChange::CreditLimit(Some(0));
            Action::SetAccount { tenant, change }.into()
        }
        (number, _) if number < 3 || !has_paid => {
            return Some(setup::of_node(node, payment(state, has_paid, rng).into()));
        }
        (3, _) => reprice(state, rng),
        (4, _) => {
            let budget = rng.chance(300).then_some(Budget { micros: 0, stop: true });
            CustomerAction::SetBudget(tenant, budget).into()
        }
        (5..=9, None) => reserve(state, rng)?,
        (5, Some(reservation)) if rng.chance(200) => Command::CancelReservation { reservation },
        (6..=9, Some(reservation)) if leases.len() < LEASES_MAX => {
            let conditions = vec![Condition::Claim(Box::new(Claim { reservation }))];
            let lease = lease(rng);
            Command::CreateLeaseWith(Box::new(CreateLeaseWith { lease, conditions }))
        }
        (10, _) => Command::ReleaseLease {
            lease: *rng.pick(&leases)?,
        },
        (11..=14, _) => Command::RenewLease {
            lease: *rng.pick(&leases)?,
            more: Span(rng.between(1_000, 15_000)),
        },
        (number, _) if leases.len() < LEASES_MAX => {
            let mut lease = lease(rng);
            lease.terms.plan = if number == 15 { Plan::Spot } else { Plan::OnDemand };
            Command::CreateLease(Box::new(lease))
        }
        _ => return None,
    };
    Some(setup::of_operator(node, command))
}

/// Returns a payment, its chargeback, or the chargeback's return. The first is a large payment.
fn payment(state: &State, has_paid: bool, rng: &mut Stream) -> CustomerAction {
    let number = if has_paid { rng.below(4) } else { 1 };
    let (payment, micros) = (format!("{CHEATER}:{number}"), PAYMENTS_MICROS[usize::from(number == 1)]);
    let currency = state.currency(state.cluster.tariff).to_owned();
    if !has_paid || rng.chance(300) {
        let (tenant, note) = (setup::name(CHEATER), String::new());
        return CustomerAction::Pay(
            payment,
            Receipt {
                tenant,
                micros,
                currency,
                note,
            },
        );
    }
    CustomerAction::Reverse {
        reference: format!("dispute-{payment}"),
        payment,
        reversal: Reversal {
            micros,
            currency,
            is_dispute: true,
            is_returned: rng.chance(400),
        },
    }
}

/// Returns the next tariff, at one to four times the first one's prices.
fn reprice(state: &State, rng: &mut Stream) -> Command {
    let (mut tariff, factor) = (setup::tariff(state.cluster.tariff + 1), rng.between(1, 4));
    tariff
        .prices
        .iter_mut()
        .for_each(|price| price.micros_per_device_hour *= factor);
    let mut policy = (*state.current_policy()).clone();
    policy.service_notice = Some(Span::seconds(1));
    Action::SetTariff(Box::new(TariffChange {
        tariff,
        policy,
        effective: None,
    }))
    .into()
}

/// Returns a commitment or a short window on two nodes, if they have room.
fn reserve(state: &State, rng: &mut Stream) -> Option<Command> {
    let mut request = client::lease(RESERVED_GPUS, 0, 0, false).request;
    request.spread = Spread::Zones;
    let (from, mut fields) = (state.applied.stamp, Fields::default());
    fields.months = rng.chance(700).then_some(1);
    let span = fields.months.map_or(Span::seconds(60), |_| STANDARD_MONTH);
    let until = from.plus(span);
    let allocations = book(state, (&request, &[]), Window { from, until }, from).ok()?;
    let (tenant, label) = (setup::name(CHEATER), None);
    let reserve = ReserveDevices {
        tenant,
        label,
        request,
        from,
        span,
        allocations,
    };
    Some(Command::ReserveDevices(Box::new(reserve)).with_fields(fields))
}

/// Returns a request whose workload outlasts it, sometimes with a cap or a billed grace period.
fn lease(rng: &mut Stream) -> CreateLease {
    let mut lease = client::lease(if rng.chance(500) { RESERVED_GPUS } else { 1 }, 600_000, 0, false);
    (lease.tenant, lease.request.spread) = (setup::name(CHEATER), Spread::Zones);
    lease.terms.duration = Span(rng.between(1_000, 12_000));
    lease.terms.grace = Span::seconds(if rng.chance(150) { 12 } else { 1 });
    lease.terms.cap_micros = rng.chance(200).then(|| rng.between(5_000, 60_000));
    lease
}
