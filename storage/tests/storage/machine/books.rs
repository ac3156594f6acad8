//! The ledger over long histories: upgrades, snapshots, backups, retention and month ends.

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

use super::billing::{Desk, audit, entries, records};
use crate::support::open_adapter;

const JANUARY: Month = Month(57 * 12);

/// One GPU costs a cent a second.
fn desk(seconds_before_february: u64, level: u32) -> Desk {
    Desk::new(
        JANUARY.end().0 - seconds_before_february * 1_000,
        "8xh100",
        "h100:36",
        level,
    )
}

fn short_leases(desk: &mut Desk, count: usize) -> Vec<LeaseId> {
    let one = |_| {
        let lease = desk.start("devices=1", "n1:0");
        desk.0.now_ms += 1_000;
        desk.exit(lease, "code:0");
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
    let mut desk = desk(2_100, 12);
    let moved = desk.start("devices=1", "n1:1");
    for _ in 0..2_000 {
        desk.0.now_ms += 1_000;
        desk.say(&format!("migrate-lease lease={moved}"));
        desk.exit(moved, "stopped");
        desk.place(moved, "n1:1");
    }
    desk.exit(moved, "code:0");
    desk.say("reserve-devices devices=1 for=1000 on=n2:0");
    desk.say(&format!("cancel-reservation reservation=reservation-{}", desk.0.index));
    let leases = short_leases(&mut desk, ENDED_LEASES_MAX + 200);
    let running = desk.start("devices=1", "n1:1");
    desk.wait(10);
    desk.say("raise-machine-level level=13");
    assert!(!desk.state().books.is_closed(JANUARY));
    while desk.state().books.is_importing() {
        desk.say("import");
    }
    assert!(
        desk.0
            .log
            .iter()
            .all(|(_, envelope)| envelope.encode().len() < COMMAND_BYTES_MAX / 2)
    );
    desk.exit(running, "code:0");

    let state = desk.state();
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
    let mut desk = desk(ENDED_LEASES_MAX as u64 + 100, 12);
    short_leases(&mut desk, ENDED_LEASES_MAX + 20);
    desk.say("raise-machine-level level=13");
    desk.wait(200);
    while desk.state().books.is_importing() {
        desk.say("import");
    }
    audit(desk.state()).unwrap();
    let months = desk.state().books.statements();
    let months: Vec<_> = months.map(|(.., totals)| totals.lines_micros / 10_000).collect();
    assert_eq!(months, [ENDED_LEASES_MAX as i64, 20]);
}

#[tokio::test]
async fn sealed_records_survive_snapshots_their_replacement_transfer_and_a_restore() {
    let mut desk = desk(1_200, 13);
    let leases = short_leases(&mut desk, 1_200);
    desk.say("tick");
    let expected = records(desk.state());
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
    let log = desk
        .0
        .log
        .iter()
        .map(|(index, envelope)| entry(*index, Payload::Normal(Proposal(envelope.encode()))));
    adapter.apply(futures_util::stream::iter(log)).await.unwrap();
    let early = adapter.source().state();
    // The third snapshot deletes the first.
    for index in 1..=3 {
        adapter
            .apply(futures_util::stream::iter([entry(
                desk.0.index + index,
                Payload::Blank,
            )]))
            .await
            .unwrap();
        adapter.get_snapshot_builder().await.build_snapshot().await.unwrap();
    }
    let name = format!("{:020}-{:020}-{:016x}.snap", desk.0.index + 3, 1, 1);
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
    let mut desk = desk(9_000, 13);
    let lease = desk.start("devices=1 plan=reserved", "n1:0");
    assert_eq!(
        desk.state().leases.get(&lease).unwrap().requested.terms.plan,
        Plan::OnDemand
    );
    desk.say("reserve-devices devices=1 for=100 on=n2:0");
    let reservation = desk.0.index;
    desk.say("set-tariff version=2 prices=h100:250 currency=CNY");
    desk.wait(100);
    desk.say(&format!("end-reservation reservation=reservation-{reservation}"));
    let entry = entries(desk.state()).remove(0);
    assert_eq!((entry.amount_micros, &*entry.item.currency), (1_000_000, "USD"));
}

#[test]
fn an_hourly_limit_counts_the_discounted_price() {
    let mut desk = desk(9_000, 13);
    desk.say("set-policy policy={'discounts':{'blue':500000}}");
    desk.say("set-limits tenant=blue limits=spend:36");
    desk.say("create-lease devices=1");
    let lease = desk.start("devices=1", "n1:0");
    assert_eq!(
        desk.state()
            .used(desk.state().leases.get(&lease).unwrap())
            .micros_per_hour,
        18_000_000
    );
}

#[test]
fn retention_deletes_old_records_and_keeps_their_totals() {
    let mut desk = desk(100, 13);
    desk.say("set-policy policy={'keep_months':1}");
    short_leases(&mut desk, 3);
    desk.wait(27 * 86_400);
    assert!(desk.state().books.has_records(JANUARY));
    desk.wait(2 * 86_400);
    assert!(!desk.state().books.has_records(JANUARY));
    assert_eq!(desk.state().books.statements().next().unwrap().3.lines_micros, 30_000);
    assert_eq!(invariant::check(desk.state()), []);
}

#[test]
fn an_outage_across_a_month_end_is_split_and_billed_to_neither_month() {
    let mut desk = desk(100, 13);
    let lease = desk.start("devices=1", "n1:0");
    desk.wait(60);
    desk.0.now_ms += 100_000;
    desk.say("tick");
    desk.wait(20);
    desk.exit(lease, "code:0");
    let amounts: Vec<_> = entries(desk.state())
        .iter()
        .map(|entry| (entry.month.0 % 12, entry.amount_micros))
        .collect();
    assert_eq!(amounts, [(0, 600_000), (1, 200_000)]);
    let uptime = |covered, down| Uptime {
        covered: Span::seconds(covered),
        down: Span::seconds(down),
        outages: 1,
    };
    assert_eq!(uptimes(desk.state()), [uptime(100, 40), uptime(80, 60)]);
}

#[test]
fn only_the_latest_outages_are_listed_but_all_are_counted() {
    let mut desk = desk(90_000, 24);
    let lease = desk.start("devices=1", "n1:0");
    for _ in 0..40 {
        desk.wait(2);
        desk.0.now_ms += 10_000;
        desk.say("tick");
    }
    let outages = desk.state().lease_fields(lease).outages.clone().unwrap();
    assert_eq!((outages.len(), outages[31].until.unwrap().0), (32, desk.0.now_ms));
    desk.exit(lease, "code:0");
    assert_eq!(uptimes(desk.state())[0].outages, 40);
}

#[test]
fn a_month_from_before_the_ledger_is_rounded_and_not_taxed() {
    let mut desk = desk(100, 12);
    let lease = desk.start("devices=1", "n1:0");
    desk.0.now_ms += 1_234;
    desk.exit(lease, "code:0");
    desk.wait(200);
    desk.say("raise-machine-level level=13");
    desk.say("set-policy policy={'tax_ppm':500000}");
    desk.say("import");
    let totals = desk.state().books.statements().next().unwrap().3;
    assert_eq!((totals.lines_micros, totals.posted_micros), (12_340, 10_000));
}

#[test]
fn an_outage_that_outlasts_a_lease_does_not_cancel_its_bill() {
    let mut desk = desk(90_000, 13);
    let (silent, frozen) = (
        desk.start("devices=1 for=100", "n1:0"),
        desk.start("devices=1 for=100", "n2:0"),
    );
    desk.wait(90);
    desk.say("mark-node-unreachable node=n2");
    desk.0.now_ms += 7_200_000;
    desk.say("return-node node=n2 generation=1");
    for lease in [silent, frozen] {
        desk.exit(lease, "code:0");
        assert_eq!(billed(desk.state(), lease), [900_000]);
    }
}

#[test]
fn downtime_counts_from_the_fault_and_a_requested_move_is_none() {
    let mut desk = desk(9_000, 13);
    let lease = desk.start("devices=1", "n2:0");
    desk.wait(100);
    let heard = desk.0.now_ms;
    desk.wait(4);
    desk.say(&format!(
        "mark-node-unreachable node=n2 fields={{'last_heard':{heard}}}"
    ));
    desk.wait(5);
    desk.say("mark-node-lost node=n2");
    desk.wait(1);
    desk.place(lease, "n3:0");
    desk.wait(50);
    desk.say(&format!("migrate-lease lease={lease}"));
    desk.exit(lease, "stopped");
    desk.wait(40);
    desk.place(lease, "n1:0");
    desk.exit(lease, "code:0");
    assert_eq!(
        uptimes(desk.state()),
        [Uptime {
            covered: Span::seconds(200),
            down: Span::seconds(10),
            outages: 1
        }]
    );
}

#[test]
fn a_commitment_is_billed_month_by_month_although_the_cluster_was_off() {
    let mut desk = desk(3_600, 13);
    desk.say("reserve-devices devices=1 for=31536000 on=n1:0 fields={'months':12}");
    let reservation = desk.0.index;
    desk.0.now_ms = Month(JANUARY.0 + 3).start().0;
    desk.say("tick");
    desk.say(&format!("cancel-reservation reservation=reservation-{reservation}"));
    let hours: Vec<_> = entries(desk.state())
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
    let mut desk = desk(9_000, 13);
    desk.say("post amount=6 reference=first");
    desk.say("set-account change={'credit-limit':0}");
    let lease = desk.start("devices=1", "n1:0");
    desk.wait(540);
    desk.0.now_ms += 7_300;
    desk.say("keep-time");
    desk.wait(90);
    desk.exit(lease, "stopped");
    assert_eq!(billed(desk.state(), lease), [6_000_000]);
}

#[test]
fn a_commitments_outage_across_a_month_end_is_free_and_counted_in_both_months() {
    let mut desk = desk(100, 19);
    desk.say("reserve-devices devices=1 on=n2:0 for=2628000 fields={'months':1}");
    let reservation = *desk.state().reservations.keys().next().unwrap();
    desk.wait(60);
    desk.0.now_ms += 70_000;
    desk.say("tick");
    desk.wait(20);
    desk.say(&format!(
        "cancel-reservation reservation={reservation} as=operator fields={{'waive_fee':true}}"
    ));
    let months = uptimes(desk.state())
        .into_iter()
        .map(|month| (month.covered.0, month.down.0, month.outages));
    assert_eq!(months.collect::<Vec<_>>(), [(100_000, 40_000, 1), (50_000, 30_000, 1)]);
    let charges = entries(desk.state())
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
        let mut desk = desk(1_000, 19);
        let lease = desk.start("devices=1", "n1:0");
        desk.wait(10);
        desk.say("quiet-node node=n1 span=120");
        desk.0.now_ms += 30_000;
        desk.say("register-node node=n1 incarnation=2 replaces=1");
        desk.say(&format!("{report} lease={lease} node=n1"));
        desk.say(&format!("release-lease lease={lease}"));
        desk.exit(lease, "stopped");
        assert_eq!(billed(desk.state(), lease).iter().sum::<u64>(), paid_seconds * 10_000);
        assert_eq!(uptimes(desk.state())[0].down, down);
    }
}

#[test]
fn a_lease_is_remembered_until_its_isolated_node_has_reported() {
    let mut desk = desk(100_000, 19);
    let lease = desk.start("devices=1 isolation=keep", "n2:0");
    desk.say("mark-node-unreachable node=n2");
    desk.say("mark-node-lost node=n2");
    desk.wait(50);
    desk.say(&format!("release-lease lease={lease}"));
    short_leases(&mut desk, ENDED_LEASES_MAX + 1);
    desk.exit(lease, "code:0 fields={'run_time':{'alive':30000,'frozen':0}}");
    assert_eq!(desk.state().leases.get(&lease).unwrap().meter.charged_micros, 300_000);
    short_leases(&mut desk, 1);
    assert!(!desk.state().leases.contains_key(&lease));
    assert_eq!(audit(desk.state()), Ok(()));
}

#[test]
fn a_jump_of_the_clock_expires_no_records() {
    let mut desk = desk(100, 19);
    desk.say("set-policy policy={'keep_months':1}");
    short_leases(&mut desk, 1);
    desk.0.now_ms += 100 * 86_400_000;
    desk.say("tick");
    assert!(desk.state().books.has_records(JANUARY));
    desk.0.now_ms = desk.state().books.month().unwrap().end().0;
    desk.say("tick");
    assert!(!desk.state().books.has_records(JANUARY));
}
