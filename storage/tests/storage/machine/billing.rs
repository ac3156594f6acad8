//! Parses the billing commands of golden scripts. Also has a ledger audit, and a test cluster for long histories.
//!
//! `Words` is a parsed script line, and `books` is the billing state.

use std::collections::BTreeMap;

use holdfast_proto::billing::Action;
use holdfast_proto::billing::account::{Movement, Transaction};
use holdfast_proto::billing::ledger::{Entry, Kind, Record};
use holdfast_proto::billing::month::Month;
use holdfast_proto::billing::policy::TariffChange;
use holdfast_proto::command::Command;
use holdfast_proto::event::Event;
use holdfast_proto::id::LeaseId;
use holdfast_proto::time::Timestamp;
use holdfast_storage::machine::State;
use holdfast_storage::machine::billing::import::Importer;

use super::words::Words;
use super::world::{World, name, tariff};

/// Reads an amount such as `2.95`.
pub(super) fn micros(text: &str) -> Result<u64, String> {
    let (whole, part) = text.split_once('.').unwrap_or((text, ""));
    format!("{whole}{part:0<6}")
        .parse()
        .map_err(|_| format!("{text} is no amount"))
}

pub(super) fn command(world: &mut World, words: &Words) -> Result<Command, String> {
    if matches!(words.verb.as_str(), "assign" | "exchange") {
        return guest_action(world, words).map(Command::from);
    }
    let state = world.machine.state();
    let tenant = name(words.opt("tenant").unwrap_or("blue"))?;
    let to_message = |error: serde_json::Error| error.to_string();
    let action = match words.verb.as_str() {
        "set-policy" => {
            let mut tariff = tariff(words, state.cluster.tariff + 1)?;
            if tariff.prices.is_empty() {
                tariff
                    .prices
                    .clone_from(&state.tariffs.get(&state.cluster.tariff).unwrap().prices);
            }
            Action::SetTariff(Box::new(TariffChange {
                tariff,
                policy: serde_json::from_str(&world.json(words.opt("policy").unwrap_or("{}"))).map_err(to_message)?,
                effective: words.seconds("effective").ok().map(Timestamp),
            }))
        }
        "set-account" => {
            let change = serde_json::from_str(&world.json(words.get("change")?)).map_err(to_message)?;
            Action::SetAccount { tenant, change }
        }
        "post" => Action::Post(Transaction {
            tenant,
            movement: match words.opt("kind").unwrap_or("payment") {
                "payment" => Movement::Payment,
                "payout" => Movement::Payout,
                "adjustment" => Movement::Adjustment,
                _ if words.opt("month").is_some() => Movement::RefundMonth(words.get("month")?.parse().unwrap()),
                _ => Movement::RefundLease {
                    lease: world.lease(words)?,
                    charged_micros: micros(words.get("charged")?)?,
                    months: (
                        words.get("first")?.parse().unwrap(),
                        words.get("last")?.parse().unwrap(),
                    ),
                },
            },
            micros: micros(words.get("amount")?)?,
            currency: words.opt("currency").unwrap_or("USD").to_owned(),
            reference: words.get("reference")?.to_owned(),
            note: String::new(),
        }),
        "announce-spot" => Action::AnnounceSpot {
            model: name(words.get("model")?)?,
            micros: micros(words.get("price")?)?,
        },
        "rewind" => {
            let to = Timestamp(words.seconds("to")?);
            let overbilled = state.books.overbilled(to).unwrap();
            Action::Rewind { to, overbilled }
        }
        "cancel-tariff" => Action::CancelTariff,
        "import" => {
            // As a new leader would: from the first event, up to the first batch that is not imported yet.
            let mut importer = Importer::default();
            let batch = world
                .records
                .iter()
                .flat_map(|record| importer.read(state, record))
                .next();
            Action::Import(batch.ok_or("everything is imported")?)
        }
        _ => Action::Tick,
    };
    Ok(action.into())
}

fn guest_action(world: &mut World, words: &Words) -> Result<Action, String> {
    let reservation = words
        .opt("reservation")
        .map(|text| world.reservation(text))
        .transpose()?;
    Ok(match words.verb.as_str() {
        "assign" => Action::Assign {
            lease: world.lease(words)?,
            reservation,
        },
        _ => Action::Exchange {
            reservation: reservation.ok_or("reservation=R1")?,
            allocations: world.allocations(words)?,
        },
    })
}

/// Formats the billing events whose JSON is too long to read.
pub(super) fn render(event: &Event) -> Option<String> {
    let details = match event {
        Event::LedgerPosted(entry) => format!(
            "{:?} {} {} {} quantity={} amount={} rounded={}",
            entry.kind,
            entry.item.tenant,
            match entry.item.volume() {
                Some(volume) => format!("{volume} {}", entry.item.currency),
                None => entry.item.lease().map_or("-".to_owned(), |lease| lease.to_string()),
            },
            entry.month,
            entry.quantity,
            entry.amount_micros,
            entry.rounded_micros,
        ),
        Event::TariffScheduled { change } => format!("{:?}", change.as_ref().and_then(|change| change.effective)),
        Event::PolicySet(_) => return Some(event.name().to_owned()),
        Event::BillsImported(import) => format!("records={}", import.records.len()),
        _ => return None,
    };
    Some(format!("{} {details}", event.name()))
}

/// Returns the records of every month.
pub(super) fn records(state: &State) -> Vec<Record> {
    let mut all = Vec::new();
    let first = state
        .books
        .statements()
        .map(|(month, ..)| month)
        .chain(state.books.first_month())
        .min();
    for month in first
        .zip(state.books.month())
        .into_iter()
        .flat_map(|(first, last)| first.0..=last.0)
    {
        state.books.records(Month(month), |record| all.push(record)).unwrap();
    }
    all
}

pub(super) fn entries(state: &State) -> Vec<Entry> {
    let entry = |record| match record {
        Record::Entry(entry) => Some(entry),
        _ => None,
    };
    records(state).into_iter().filter_map(entry).collect()
}

/// Checks that the entries add up to the balances, to each ended lease's bill, and to whole cents in a closed month.
pub(super) fn audit(state: &State) -> Result<(), String> {
    let (mut balances, mut leases, mut months) = (BTreeMap::new(), BTreeMap::<LeaseId, i64>::new(), BTreeMap::new());
    for (book, currency, micros) in state.books.balances() {
        balances.insert((book.clone(), currency.to_owned()), micros);
    }
    for entry in entries(state) {
        for (book, micros) in entry.postings() {
            *balances.entry((book, entry.item.currency.clone())).or_default() -= micros;
        }
        if let (Kind::Gpu | Kind::Grace | Kind::Minimum, Some(lease)) = (entry.kind, entry.item.lease()) {
            *leases.entry(lease).or_default() += entry.amount_micros;
        }
        let is_invoiced = !entry.is_settlement();
        if is_invoiced && state.books.is_closed(entry.month) {
            *months.entry((entry.month, entry.item.tenant)).or_insert(0) += entry.amount_micros;
        }
    }
    let mut ended = Vec::new();
    for record in records(state) {
        if let Record::Lease(month) = &record
            && let Some(bill) = &month.bill
        {
            let lease = month.item.lease().unwrap();
            *leases.entry(lease).or_default() -= bill.lines.iter().map(|line| line.amount_micros as i64).sum::<i64>();
            ended.push(lease);
        } else if let Record::Entry(late) = &record
            && let Some(lease) = late
                .item
                .lease()
                .filter(|lease| late.is_reported_time() && ended.contains(lease))
        {
            *leases.entry(lease).or_default() -= late.amount_micros;
        }
    }
    let violations = [
        balances
            .iter()
            .find(|(_, rest)| **rest != 0)
            .map(|off| format!("{off:?} is not in the journal")),
        ended
            .iter()
            .find(|lease| leases[lease] != 0)
            .map(|lease| format!("{lease} is off by {}", leases[lease])),
        months
            .iter()
            .find(|(_, sum)| **sum % 10_000 != 0)
            .map(|odd| format!("{odd:?} is not whole cents")),
    ];
    violations.into_iter().flatten().next().map_or(Ok(()), Err)
}

/// A cluster with one leader, for histories that are too long for a script.
pub(super) struct TestCluster(pub World);

impl TestCluster {
    /// Starts at `at_ms` and cluster version `level`, with nodes n1 to n3 in separate zones, each with `devices`.
    pub(super) fn new(at_ms: u64, devices: &str, prices: &str, level: u32) -> Self {
        let mut sim = Self(World {
            now_ms: at_ms,
            ..World::default()
        });
        sim.apply(&format!("init-cluster node=z1/n1 prices={prices}"));
        for node in 1..=3 {
            if node > 1 {
                sim.apply(&format!("create-join-token token=10{node}"));
                sim.apply(&format!("admit-node node=z{node}/n{node} token=10{node}"));
            }
            sim.apply(&format!("register-node node=n{node} incarnation=1"));
            sim.apply(&format!("report-inventory node=n{node} devices={devices} cpu=1000000"));
        }
        sim.apply("set-tenant tenant=blue devices=1000");
        sim.apply(&format!(
            "create-access-token token={} tenant=blue",
            super::world::tenant_token("blue").0
        ));
        (2..=level).for_each(|level| sim.apply(&format!("raise-machine-level level={level}")));
        sim
    }

    pub(super) fn state(&self) -> &State {
        self.0.machine.state()
    }

    pub(super) fn apply(&mut self, line: &str) {
        let envelope = self.0.envelope(&Words::parse(line).unwrap()).unwrap();
        if let Err(rejection) = self.0.apply(&envelope).outcome {
            panic!("{line}: {rejection}");
        }
    }

    /// Requests a lease and starts it; returns its id.
    pub(super) fn start(&mut self, request: &str, on: &str) -> LeaseId {
        let verb = if request.contains("claim=") {
            "create-lease-with"
        } else {
            "create-lease"
        };
        self.apply(&format!("{verb} for=9000000 {request}"));
        let lease = LeaseId::from_index(self.0.index);
        self.place(lease, on);
        lease
    }

    pub(super) fn place(&mut self, lease: LeaseId, on: &str) {
        let epoch = self.state().leases.get(&lease).unwrap().epoch.next();
        let head = format!("lease={lease} epoch={epoch} node={}", &on[..2]);
        self.apply(&format!("commit-placement lease={lease} epoch={epoch} on={on}"));
        self.apply(&format!("report-prepared {head} follows=0 incarnation=1"));
        self.apply(&format!("report-started {head} attempt=1"));
    }

    pub(super) fn exit(&mut self, lease: LeaseId, exit: &str) {
        let found = self.state().leases.get(&lease).unwrap();
        let (epoch, node) = (found.epoch, found.nodes().next().unwrap().0);
        self.apply(&format!(
            "report-exited lease={lease} epoch={epoch} node=n{node} exit={exit}"
        ));
    }

    /// Advances the clock as a leader would, with billing ticks when due. `keep-time` entries are not recorded.
    pub(super) fn wait(&mut self, seconds: u64) {
        let until = self.0.now_ms + seconds * 1_000;
        let mut keep_time = self.0.envelope(&Words::parse("keep-time").unwrap()).unwrap();
        while self.0.now_ms < until {
            let step = if self.state().live_leases().next().is_some()
                || self
                    .state()
                    .meters_reservations(Timestamp(self.0.now_ms), Timestamp(until))
            {
                4_000
            } else {
                3_600_000
            };
            self.0.now_ms = until.min(self.0.now_ms + step);
            keep_time.stamp = Timestamp(self.0.now_ms);
            if self.state().is_tick_due(keep_time.stamp) {
                self.apply("tick");
            }
            self.0.index += 1;
            assert_eq!(self.0.machine.apply(self.0.index, &keep_time).records, []);
        }
    }
}
