//! The ledger and billing state (`books`) over long histories: upgrades, snapshots, backups, retention and month ends.

use holdfast_proto::billing::ledger::{Kind, Record, Uptime};
use holdfast_proto::billing::month::Month;
use holdfast_proto::id::LeaseId;
use holdfast_proto::lease::Plan;
use holdfast_proto::limits::COMMAND_BYTES_MAX;
use holdfast_proto::time::Span;
use holdfast_storage::backup;
use holdfast_storage::disk::memory::MemoryDisk;
use holdfast_storage::machine::state::ENDED_LEASES_MAX;
use holdfast_storage::machine::{State, invariant};
use holdfast_storage::types::{Entry, LeaderId, LogId, Payload, Proposal};
use openraft::storage::{RaftSnapshotBuilder, RaftStateMachine};

use super::billing::{TestCluster, audit, entries, records};
use crate::support::open_adapter;

/// January 2027, in months since 1970.
const JANUARY: Month = Month(57 * 12);

/// One GPU costs a cent (10,000 micros) a second. `level` is the cluster version: 13 adds the ledger, 19 run-time
/// reports, and 24 the list of outages.
fn new_cluster(seconds_before_february: u64, level: u32) -> TestCluster {
    TestCluster::new(
        JANUARY.end().0 - seconds_before_february * 1_000,
        "8xh100",
        "h100:36",
        level,
    )
}

fn short_leases(sim: &mut TestCluster, count: usize) -> Vec<LeaseId> {
    let one = |_| {
        let lease = sim.start("devices=1", "n1:0");
        sim.0.now_ms += 1_000;
        sim.exit(lease, "code:0");
        lease
    };
    (0..count).map(one).collect()
}

fn billed(state: &State, lease: LeaseId) -> Vec<u64> {
    let bills = state
        .books
        .records_of(lease)
        .unwrap()
        .into_iter()
        .filter_map(|record| match record {
            Record::Lease(month) => month.bill,
            _ => None,
        });
    bills
        .flat_map(|bill| bill.lines)
        .map(|line| line.amount_micros)
        .collect()
}

fn uptimes(state: &State) -> Vec<Uptime> {
    let uptime = |record| match record {
        Record::Lease(month) => Some(month.uptime),
        _ => None,
    };
    records(state).into_iter().filter_map(uptime).collect()
}

#[test]
fn an_upgrade_imports_every_charge_once_although_the_leader_changes_after_each_batch() {
    let mut sim = new_cluster(2_100, 12);
    let moved = sim.start("devices=1", "n1:1");
    for _ in 0..2_000 {
        sim.0.now_ms += 1_000;
        sim.apply(&format!("migrate-lease lease={moved}"));
        sim.exit(moved, "stopped");
        sim.place(moved, "n1:1");
    }
    sim.exit(moved, "code:0");
    sim.apply("reserve-devices devices=1 for=1000 on=n2:0");
    sim.apply(&format!("cancel-reservation reservation=reservation-{}", sim.0.index));
    let leases = short_leases(&mut sim, ENDED_LEASES_MAX + 200);
    let running = sim.start("devices=1", "n1:1");
    sim.wait(10);
    sim.apply("raise-machine-level level=13");
    assert!(!sim.state().books.is_closed(JANUARY));
    while sim.state().books.is_importing() {
        sim.apply("import");
    }
    assert!(
        sim.0
            .log
            .iter()
            .all(|(_, envelope)| envelope.encode().len() < COMMAND_BYTES_MAX / 2)
    );
    sim.exit(running, "code:0");

    let state = sim.state();
    audit(state).unwrap();
    assert!(state.books.is_closed(JANUARY));
    assert_eq!(billed(state, moved), [10_000; 2_000]);
    assert!(leases.iter().step_by(50).all(|lease| billed(state, *lease) == [10_000]));
    let months: Vec<_> = state
        .books
        .statements()
        .map(|(.., totals)| totals.lines_micros / 10_000)
        .collect();
    assert_eq!(months, [2_000 + 100 + 100, 1_100 + 10]);
}

#[test]
fn charges_that_are_imported_after_their_month_has_closed_go_to_the_next() {
    let mut sim = new_cluster(ENDED_LEASES_MAX as u64 + 100, 12);
    short_leases(&mut sim, ENDED_LEASES_MAX + 20);
    sim.apply("raise-machine-level level=13");
    sim.wait(200);
    while sim.state().books.is_importing() {
        sim.apply("import");
    }
    audit(sim.state()).unwrap();
    let months = sim.state().books.statements();
    let months: Vec<_> = months.map(|(.., totals)| totals.lines_micros / 10_000).collect();
    assert_eq!(months, [ENDED_LEASES_MAX as i64, 20]);
}

#[tokio::test]
async fn sealed_records_survive_snapshots_their_replacement_transfer_and_a_restore() {
    let mut sim = new_cluster(1_200, 13);
    let leases = short_leases(&mut sim, 1_200);
    sim.apply("tick");
    let expected = records(sim.state());
    assert_eq!(expected.len(), 2 * 1_200 + 1);

    let disk = MemoryDisk::new(1);
    let (mut adapter, _) = open_adapter(disk.clone());
    let leader_id = LeaderId { term: 1, node_id: 1 };
    let entry = |index, payload| {
        Ok((
            Entry {
                log_id: LogId { leader_id, index },
                payload,
            },
            None,
        ))
    };
    let log = sim
        .0
        .log
        .iter()
        .map(|(index, envelope)| entry(*index, Payload::Normal(Proposal(envelope.encode()))));
    adapter.apply(futures_util::stream::iter(log)).await.unwrap();
    let early = adapter.source().state();
    // The third snapshot deletes the first.
    for index in 1..=3 {
        adapter
            .apply(futures_util::stream::iter([entry(sim.0.index + index, Payload::Blank)]))
            .await
            .unwrap();
        adapter.get_snapshot_builder().await.build_snapshot().await.unwrap();
    }
    let name = format!("{:020}-{:020}-{:016x}.snap", sim.0.index + 3, 1, 1);
    let path = std::path::Path::new("/data/snapshots").join(name);
    let flip = || {
        disk.corrupt(&path, disk.bytes(&path).unwrap().len() as u64 - 100, |bytes| {
            bytes[0] ^= 1
        })
    };
    // Even an older state reads its records from the newest file, and detects corruption there.
    flip();
    assert!(early.books.records(JANUARY, drop).is_err() && backup::encode(&early, "test").is_err());
    flip();
    assert_eq!(records(&early), expected);

    let sent = adapter.get_current_snapshot().await.unwrap().unwrap();
    let (mut other, _) = open_adapter(MemoryDisk::new(2));
    other.install_snapshot(&sent.meta, sent.snapshot).await.unwrap();
    assert_eq!(records(&other.source().state()), expected);

    drop(adapter);
    disk.crash();
    let state = open_adapter(disk.clone()).0.source().state();
    let restored = backup::read(&backup::encode(&state, "test").unwrap())
        .unwrap()
        .state
        .restored();
    assert_eq!(
        (records(&restored), billed(&restored, leases[0])),
        (expected, vec![10_000])
    );
}

#[test]
fn the_reserved_plan_alone_earns_no_discount_and_a_reservation_keeps_its_currency() {
    let mut sim = new_cluster(9_000, 13);
    let lease = sim.start("devices=1 plan=reserved", "n1:0");
    assert_eq!(
        sim.state().leases.get(&lease).unwrap().requested.terms.plan,
        Plan::OnDemand
    );
    sim.apply("reserve-devices devices=1 for=100 on=n2:0");
    let reservation = sim.0.index;
    sim.apply("set-tariff version=2 prices=h100:250 currency=CNY");
    sim.wait(100);
    sim.apply(&format!("end-reservation reservation=reservation-{reservation}"));
    let entry = entries(sim.state()).remove(0);
    assert_eq!((entry.amount_micros, &*entry.item.currency), (1_000_000, "USD"));
}

#[test]
fn an_hourly_limit_counts_the_discounted_price() {
    let mut sim = new_cluster(9_000, 13);
    sim.apply("set-policy policy={'discounts':{'blue':500000}}");
    sim.apply("set-limits tenant=blue limits=spend:36");
    sim.apply("create-lease devices=1");
    let lease = sim.start("devices=1", "n1:0");
    assert_eq!(
        sim.state()
            .used(sim.state().leases.get(&lease).unwrap())
            .micros_per_hour,
        18_000_000
    );
}

#[test]
fn retention_deletes_old_records_and_keeps_their_totals() {
    let mut sim = new_cluster(100, 13);
    sim.apply("set-policy policy={'keep_months':1}");
    short_leases(&mut sim, 3);
    sim.wait(27 * 86_400);
    assert!(sim.state().books.has_records(JANUARY));
    sim.wait(2 * 86_400);
    assert!(!sim.state().books.has_records(JANUARY));
    assert_eq!(sim.state().books.statements().next().unwrap().3.lines_micros, 30_000);
    assert_eq!(invariant::check(sim.state()), []);
}

#[test]
fn an_outage_across_a_month_end_is_split_and_billed_to_neither_month() {
    let mut sim = new_cluster(100, 13);
    let lease = sim.start("devices=1", "n1:0");
    sim.wait(60);
    sim.0.now_ms += 100_000;
    sim.apply("tick");
    sim.wait(20);
    sim.exit(lease, "code:0");
    let amounts: Vec<_> = entries(sim.state())
        .iter()
        .map(|entry| (entry.month.0 % 12, entry.amount_micros))
        .collect();
    assert_eq!(amounts, [(0, 600_000), (1, 200_000)]);
    let uptime = |covered, down| Uptime {
        covered: Span::seconds(covered),
        down: Span::seconds(down),
        outages: 1,
    };
    assert_eq!(uptimes(sim.state()), [uptime(100, 40), uptime(80, 60)]);
}

#[test]
fn only_the_latest_outages_are_listed_but_all_are_counted() {
    let mut sim = new_cluster(90_000, 24);
    let lease = sim.start("devices=1", "n1:0");
    for _ in 0..40 {
        sim.wait(2);
        sim.0.now_ms += 10_000;
        sim.apply("tick");
    }
    let outages = sim.state().lease_fields(lease).outages.clone().unwrap();
    assert_eq!((outages.len(), outages[31].until.unwrap().0), (32, sim.0.now_ms));
    sim.exit(lease, "code:0");
    assert_eq!(uptimes(sim.state())[0].outages, 40);
}

#[test]
fn a_month_from_before_the_ledger_is_rounded_and_not_taxed() {
    let mut sim = new_cluster(100, 12);
    let lease = sim.start("devices=1", "n1:0");
    sim.0.now_ms += 1_234;
    sim.exit(lease, "code:0");
    sim.wait(200);
    sim.apply("raise-machine-level level=13");
    sim.apply("set-policy policy={'tax_ppm':500000}");
    sim.apply("import");
    let totals = sim.state().books.statements().next().unwrap().3;
    assert_eq!((totals.lines_micros, totals.posted_micros), (12_340, 10_000));
}

#[test]
fn an_outage_that_outlasts_a_lease_does_not_cancel_its_bill() {
    let mut sim = new_cluster(90_000, 13);
    let (active, frozen) = (
        sim.start("devices=1 for=100", "n1:0"),
        sim.start("devices=1 for=100", "n2:0"),
    );
    sim.wait(90);
    sim.apply("mark-node-unreachable node=n2");
    sim.0.now_ms += 7_200_000;
    sim.apply("return-node node=n2 generation=1");
    for lease in [active, frozen] {
        sim.exit(lease, "code:0");
        assert_eq!(billed(sim.state(), lease), [900_000]);
    }
}

#[test]
fn downtime_starts_at_the_fault_and_excludes_a_requested_migration() {
    let mut sim = new_cluster(9_000, 13);
    let lease = sim.start("devices=1", "n2:0");
    sim.wait(100);
    let last_contact = sim.0.now_ms;
    sim.wait(4);
    sim.apply(&format!(
        "mark-node-unreachable node=n2 fields={{'last_heard':{last_contact}}}"
    ));
    sim.wait(5);
    sim.apply("mark-node-lost node=n2");
    sim.wait(1);
    sim.place(lease, "n3:0");
    sim.wait(50);
    sim.apply(&format!("migrate-lease lease={lease}"));
    sim.exit(lease, "stopped");
    sim.wait(40);
    sim.place(lease, "n1:0");
    sim.exit(lease, "code:0");
    assert_eq!(
        uptimes(sim.state()),
        [Uptime {
            covered: Span::seconds(200),
            down: Span::seconds(10),
            outages: 1
        }]
    );
}

#[test]
fn a_commitment_is_billed_month_by_month_although_the_cluster_was_off() {
    let mut sim = new_cluster(3_600, 13);
    sim.apply("reserve-devices devices=1 for=31536000 on=n1:0 fields={'months':12}");
    let reservation = sim.0.index;
    sim.0.now_ms = Month(JANUARY.0 + 3).start().0;
    sim.apply("tick");
    sim.apply(&format!("cancel-reservation reservation=reservation-{reservation}"));
    // One GPU-hour of the commitment costs 21.60.
    let hours: Vec<_> = entries(sim.state())
        .iter()
        .map(|entry| (entry.kind, entry.amount_micros / 21_600_000))
        .collect();
    let used = [1, 28 * 24, 31 * 24].map(|hours| (Kind::Reservation, hours));
    assert_eq!(
        hours,
        [&used[..], &[(Kind::Cancellation, 8_760 - 1 - 59 * 24)]].concat()
    );
}

/// If nothing triggered settlement, an overdrawn workload would run for free.
#[test]
fn funds_for_ten_minutes_buy_exactly_ten_although_the_leader_changes() {
    let mut sim = new_cluster(9_000, 13);
    sim.apply("post amount=6 reference=first");
    sim.apply("set-account change={'credit-limit':0}");
    let lease = sim.start("devices=1", "n1:0");
    sim.wait(540);
    sim.0.now_ms += 7_300;
    sim.apply("keep-time");
    sim.wait(90);
    sim.exit(lease, "stopped");
    assert_eq!(billed(sim.state(), lease), [6_000_000]);
}

#[test]
fn a_commitments_outage_across_a_month_end_is_free_and_counted_in_both_months() {
    let mut sim = new_cluster(100, 19);
    sim.apply("reserve-devices devices=1 on=n2:0 for=2628000 fields={'months':1}");
    let reservation = *sim.state().reservations.keys().next().unwrap();
    sim.wait(60);
    sim.0.now_ms += 70_000;
    sim.apply("tick");
    sim.wait(20);
    sim.apply(&format!(
        "cancel-reservation reservation={reservation} as=operator fields={{'waive_fee':true}}"
    ));
    let months = uptimes(sim.state())
        .into_iter()
        .map(|month| (month.covered.0, month.down.0, month.outages));
    assert_eq!(months.collect::<Vec<_>>(), [(100_000, 40_000, 1), (50_000, 30_000, 1)]);
    let charges = entries(sim.state())
        .into_iter()
        .map(|entry| (entry.month, entry.amount_micros));
    assert_eq!(
        charges.collect::<Vec<_>>(),
        [(JANUARY, 420_000), (JANUARY.next(), 140_000)]
    );
}

#[test]
fn an_announced_restart_is_an_outage_only_if_the_workload_did_not_survive_it() {
    for (report, paid_seconds, down) in [
        (
            "report-started fields={'run_time':{'alive':40000,'frozen':0}}",
            40,
            Span(0),
        ),
        ("report-exited exit=vanished", 10, Span::seconds(30)),
    ] {
        let mut sim = new_cluster(1_000, 19);
        let lease = sim.start("devices=1", "n1:0");
        sim.wait(10);
        sim.apply("quiet-node node=n1 span=120");
        sim.0.now_ms += 30_000;
        sim.apply("register-node node=n1 incarnation=2 replaces=1");
        sim.apply(&format!("{report} lease={lease} node=n1"));
        sim.apply(&format!("release-lease lease={lease}"));
        sim.exit(lease, "stopped");
        assert_eq!(billed(sim.state(), lease).iter().sum::<u64>(), paid_seconds * 10_000);
        assert_eq!(uptimes(sim.state())[0].down, down);
    }
}

#[test]
fn an_ended_lease_is_not_evicted_until_its_isolated_node_has_reported() {
    let mut sim = new_cluster(100_000, 19);
    let lease = sim.start("devices=1 isolation=keep", "n2:0");
    sim.apply("mark-node-unreachable node=n2");
    sim.apply("mark-node-lost node=n2");
    sim.wait(50);
    sim.apply(&format!("release-lease lease={lease}"));
    short_leases(&mut sim, ENDED_LEASES_MAX + 1);
    sim.exit(lease, "code:0 fields={'run_time':{'alive':30000,'frozen':0}}");
    assert_eq!(sim.state().leases.get(&lease).unwrap().meter.charged_micros, 300_000);
    short_leases(&mut sim, 1);
    assert!(!sim.state().leases.contains_key(&lease));
    assert_eq!(audit(sim.state()), Ok(()));
}

#[test]
fn a_jump_of_the_clock_expires_no_records() {
    let mut sim = new_cluster(100, 19);
    sim.apply("set-policy policy={'keep_months':1}");
    short_leases(&mut sim, 1);
    sim.0.now_ms += 100 * 86_400_000;
    sim.apply("tick");
    assert!(sim.state().books.has_records(JANUARY));
    sim.0.now_ms = sim.state().books.month().unwrap().end().0;
    sim.apply("tick");
    assert!(!sim.state().books.has_records(JANUARY));
}
