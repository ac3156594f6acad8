//! Runs the worked billing examples through the state machine. `HOLDFAST_DATA` supplies the table that they must match.

use holdfast_proto::billing::ledger::{Kind, Record};
use holdfast_proto::billing::month::Month;
use holdfast_proto::id::ReservationId;
use holdfast_proto::lease::EndReason;
use holdfast_proto::time::Timestamp;

use super::billing::{Desk, audit, entries, records};

const HOUR: u64 = 3_600;

/// A cluster with a minimum charge of 60 s, at the given second of a day.
fn desk(month: &str, day: u64, seconds: u64, prices: &str, policy: &str) -> Desk {
    let start = month.parse::<Month>().unwrap().start().0 + ((day - 1) * 24 * HOUR + seconds) * 1_000;
    let model = prices.split(':').next().unwrap();
    let mut desk = Desk::new(start, &format!("100x{model}"), prices, 13);
    desk.say(&format!("set-policy policy={{'minimum':60000{policy}}}"));
    desk
}

fn h100(policy: &str) -> Desk {
    desk("2026-03", 2, 10 * HOUR, "h100:2.95/1.25", policy)
}

fn run(mut desk: Desk, devices: u32, seconds: u64) -> Desk {
    let lease = desk.start(&format!("devices={devices}"), &format!("n1:0-{}", devices - 1));
    desk.wait(seconds);
    desk.exit(lease, "code:0");
    desk
}

fn cents(desk: &Desk, counts: impl Fn(Kind, Month) -> bool) -> i64 {
    audit(desk.state()).unwrap();
    let lines = entries(desk.state())
        .into_iter()
        .filter(|entry| counts(entry.kind, entry.month));
    lines.map(|entry| entry.rounded_micros).sum::<i64>() / 10_000
}

fn total(desk: &Desk) -> i64 {
    cents(desk, |kind, _| kind.is_line())
}

fn never_started() -> i64 {
    let mut desk = h100("");
    desk.say("create-lease devices=1");
    let lease = format!("lease-{}", desk.0.index);
    desk.say(&format!("commit-placement lease={lease} on=n1:0"));
    desk.say(&format!("release-lease lease={lease}"));
    assert_eq!(desk.state().live_leases().count(), 0);
    total(&desk)
}

fn month_end() -> i64 {
    let desk = run(desk("2026-01", 31, 23 * HOUR, "h100:1.333333", ""), 3, 4_800);
    assert_eq!(
        cents(&desk, |kind, month| kind.is_line() && month.to_string() == "2026-01"),
        400
    );
    total(&desk)
}

fn failovers() -> i64 {
    let mut desk = desk("2026-03", 2, 0, "a100:1.39", "");
    let lease = desk.start("devices=1", "n2:0");
    for (moves, seconds) in [1234, 2, 777, 3600, 59, 4001, 600, 1111, 77, 999, 1333, 1205]
        .into_iter()
        .enumerate()
    {
        let (from, to, generation) = (2 + moves % 2, 3 - moves % 2, 1 + moves / 2);
        desk.wait(seconds);
        desk.say(&format!("mark-node-unreachable node=n{from} generation={generation}"));
        desk.wait(5);
        desk.say(&format!("mark-node-lost node=n{from} generation={generation}"));
        desk.place(lease, &format!("n{to}:0"));
        desk.say(&format!("return-node node=n{from} generation={generation}"));
    }
    desk.wait(2);
    desk.exit(lease, "code:0");
    total(&desk)
}

/// Eight GPUs that are frozen for 30 minutes, from `after` seconds of `seconds`.
fn frozen(mut desk: Desk, after: u64, seconds: u64) -> Desk {
    let lease = desk.start("devices=8", "n2:0-7");
    desk.wait(after);
    let heard = desk.0.now_ms;
    desk.say(&format!(
        "mark-node-unreachable node=n2 fields={{'last_heard':{heard}}}"
    ));
    desk.wait(1_800);
    desk.say("return-node node=n2 generation=1");
    desk.wait(seconds - after - 1_800);
    desk.exit(lease, "code:0");
    desk
}

fn capped() -> i64 {
    let mut desk = h100("");
    let lease = desk.start("devices=8 cap=50000000", "n1:0-7");
    desk.wait(7_627);
    assert_eq!(desk.state().due(Timestamp(desk.0.now_ms)), []);
    desk.wait(1);
    assert_eq!(desk.state().due(Timestamp(desk.0.now_ms))[0].reason, EndReason::Capped);
    desk.say(&format!("end-lease lease={lease} reason=capped"));
    desk.wait(30);
    desk.exit(lease, "stopped");
    assert!(desk.state().leases.get(&lease).unwrap().meter.charged_micros <= 50_000_000);
    total(&desk)
}

fn spot_change() -> i64 {
    let mut desk = h100(",'spot_floating':true");
    let lease = desk.start("devices=1 plan=spot", "n1:0");
    desk.wait(1_498);
    desk.wait(2);
    desk.say("announce-spot model=h100 price=1.60");
    desk.wait(1);
    desk.wait(2_099);
    desk.exit(lease, "code:0");
    total(&desk)
}

fn spot_reclaimed() -> i64 {
    let mut desk = h100(",'free_first_hour':true");
    let lease = desk.start("devices=1 plan=spot", "n1:0");
    desk.wait(1_800);
    desk.say("create-lease devices=1");
    desk.say(&format!("preempt-lease lease={lease} by=lease-{}", desk.0.index));
    desk.exit(lease, "stopped");
    desk.say(&format!("release-lease lease={lease}"));
    assert_eq!(cents(&desk, |kind, _| kind == Kind::Gpu), 62);
    total(&desk)
}

fn commitment(used: bool) -> i64 {
    let mut desk = h100(",'commitments':[{'months':1,'discount_ppm':400000}]");
    desk.say("reserve-devices devices=8 for=2628000 on=n1:0-7 fields={'months':1}");
    let reservation = ReservationId(desk.0.index);
    if used {
        let inside = desk.start(&format!("devices=8 claim={reservation}"), "n1:0-7");
        let overage = desk.start("devices=4 plan=reserved", "n2:0-3");
        desk.wait(2 * HOUR);
        desk.exit(inside, "code:0");
        desk.exit(overage, "code:0");
    }
    desk.wait(730 * HOUR);
    desk.say(&format!("end-reservation reservation={reservation}"));
    // It began on 2 March at 10:00, so April has its last 20 hours.
    assert_eq!(
        cents(&desk, |kind, month| kind.is_line() && month.to_string() == "2026-04"),
        20 * 8 * 177
    );
    total(&desk)
}

fn sla_credit() -> i64 {
    let desk = frozen(
        desk("2026-04", 1, 0, "h100:2.95", ",'sla_credits':true"),
        HOUR,
        720 * HOUR,
    );
    let uptime = records(desk.state()).into_iter().find_map(|record| match record {
        Record::Lease(month) => Some(month.uptime),
        _ => None,
    });
    assert_eq!(uptime.map(|uptime| uptime.availability_ppm() / 100), Some(9_993));
    cents(&desk, |kind, _| kind == Kind::SlaCredit)
}

fn ties() -> i64 {
    let desk = run(desk("2026-03", 2, 0, "h100:0.005", ""), 1, HOUR);
    assert_eq!(total(&desk), 0);
    total(&run(desk, 3, HOUR))
}

/// Each example's name, the cents that the state machine charged, and the right amount.
fn examples() -> Vec<(&'static str, i64, i64)> {
    let simple =
        |month, day, at, prices, devices, seconds| total(&run(desk(month, day, at, prices, ""), devices, seconds));
    vec![
        ("B01", total(&run(h100(""), 1, HOUR)), 295),
        ("B02", total(&run(h100(""), 1, 37)), 5),
        ("B03", never_started(), 0),
        ("B04", simple("2026-03", 29, 1_800, "h100:2.95", 8, 2 * HOUR), 4_720),
        ("B06", simple("2016-12", 31, 24 * HOUR - 10, "h100:2.95", 100, 20), 492),
        (
            "B07",
            simple("2028-02", 28, 12 * HOUR, "h200:3.50", 1, 48 * HOUR),
            16_800,
        ),
        ("B08", month_end(), 533),
        ("B09", failovers(), 579),
        ("B10", total(&frozen(h100(""), 1_800, 2 * HOUR)), 3_540),
        ("B12", capped(), 5_000),
        ("B13", spot_change(), 142),
        ("B14", spot_reclaimed(), 0),
        ("B17", commitment(false), 1_033_680),
        ("B18", commitment(true), 1_036_040),
        ("B20", sla_credit(), -169_920),
        ("B23", ties(), 2),
    ]
}

#[test]
fn the_examples_hold_to_the_cent() {
    for (id, charged, cents) in examples() {
        assert_eq!(charged, cents, "{id}");
    }
}

#[holdfast_test_macros::needs_data]
#[test]
fn the_examples_match_their_table() {
    let (examples, root) = (examples(), concat!(env!("CARGO_MANIFEST_DIR"), "/.."));
    let data = std::path::Path::new(root).join(std::env::var_os("HOLDFAST_DATA").unwrap());
    let table = std::fs::read_to_string(data.join("billing/examples.csv")).unwrap();
    assert_eq!(table.lines().count(), examples.len() + 1);
    for (row, (id, cents, _)) in table.lines().skip(1).zip(examples) {
        let amounts = format!(",{cents},{}.{:02},", cents / 100, cents.abs() % 100);
        assert!(
            row.starts_with(id) && row.contains(&amounts),
            "{id} is {amounts}: {row}"
        );
    }
}
