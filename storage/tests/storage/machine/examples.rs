//! Runs the worked billing examples through the state machine. `HOLDFAST_DATA` supplies the table that they must match.

use holdfast_proto::billing::ledger::{Kind, Record};
use holdfast_proto::billing::month::Month;
use holdfast_proto::id::ReservationId;
use holdfast_proto::lease::EndReason;
use holdfast_proto::time::Timestamp;

use super::billing::{TestCluster, audit, entries, records};

const HOUR: u64 = 3_600;

/// A cluster with a minimum charge of 60 s, at the given second of a day.
fn new_cluster(month: &str, day: u64, seconds: u64, prices: &str, policy: &str) -> TestCluster {
    let start = month.parse::<Month>().unwrap().start().0 + ((day - 1) * 24 * HOUR + seconds) * 1_000;
    let model = prices.split(':').next().unwrap();
    let mut sim = TestCluster::new(start, &format!("100x{model}"), prices, 13);
    sim.apply(&format!("set-policy policy={{'minimum':60000{policy}}}"));
    sim
}

fn h100(policy: &str) -> TestCluster {
    new_cluster("2026-03", 2, 10 * HOUR, "h100:2.95/1.25", policy)
}

fn run(mut sim: TestCluster, devices: u32, seconds: u64) -> TestCluster {
    let lease = sim.start(&format!("devices={devices}"), &format!("n1:0-{}", devices - 1));
    sim.wait(seconds);
    sim.exit(lease, "code:0");
    sim
}

fn cents(sim: &TestCluster, counts: impl Fn(Kind, Month) -> bool) -> i64 {
    audit(sim.state()).unwrap();
    let lines = entries(sim.state())
        .into_iter()
        .filter(|entry| counts(entry.kind, entry.month));
    lines.map(|entry| entry.rounded_micros).sum::<i64>() / 10_000
}

fn total(sim: &TestCluster) -> i64 {
    cents(sim, |kind, _| kind.is_line())
}

fn never_started() -> i64 {
    let mut sim = h100("");
    sim.apply("create-lease devices=1");
    let lease = format!("lease-{}", sim.0.index);
    sim.apply(&format!("commit-placement lease={lease} on=n1:0"));
    sim.apply(&format!("release-lease lease={lease}"));
    assert_eq!(sim.state().live_leases().count(), 0);
    total(&sim)
}

fn month_end() -> i64 {
    let sim = run(new_cluster("2026-01", 31, 23 * HOUR, "h100:1.333333", ""), 3, 4_800);
    assert_eq!(
        cents(&sim, |kind, month| kind.is_line() && month.to_string() == "2026-01"),
        400
    );
    total(&sim)
}

fn failovers() -> i64 {
    let mut sim = new_cluster("2026-03", 2, 0, "a100:1.39", "");
    let lease = sim.start("devices=1", "n2:0");
    for (failover, seconds) in [1234, 2, 777, 3600, 59, 4001, 600, 1111, 77, 999, 1333, 1205]
        .into_iter()
        .enumerate()
    {
        let (from, to, generation) = (2 + failover % 2, 3 - failover % 2, 1 + failover / 2);
        sim.wait(seconds);
        sim.apply(&format!("mark-node-unreachable node=n{from} generation={generation}"));
        sim.wait(5);
        sim.apply(&format!("mark-node-lost node=n{from} generation={generation}"));
        sim.place(lease, &format!("n{to}:0"));
        sim.apply(&format!("return-node node=n{from} generation={generation}"));
    }
    sim.wait(2);
    sim.exit(lease, "code:0");
    total(&sim)
}

/// Runs eight GPUs for `seconds`, including a 30-minute freeze that starts `after` seconds in.
fn frozen(mut sim: TestCluster, after: u64, seconds: u64) -> TestCluster {
    let lease = sim.start("devices=8", "n2:0-7");
    sim.wait(after);
    let last_contact = sim.0.now_ms;
    sim.apply(&format!(
        "mark-node-unreachable node=n2 fields={{'last_heard':{last_contact}}}"
    ));
    sim.wait(1_800);
    sim.apply("return-node node=n2 generation=1");
    sim.wait(seconds - after - 1_800);
    sim.exit(lease, "code:0");
    sim
}

fn capped() -> i64 {
    let mut sim = h100("");
    let lease = sim.start("devices=8 cap=50000000", "n1:0-7");
    sim.wait(7_627);
    assert_eq!(sim.state().due(Timestamp(sim.0.now_ms)), []);
    sim.wait(1);
    assert_eq!(sim.state().due(Timestamp(sim.0.now_ms))[0].reason, EndReason::Capped);
    sim.apply(&format!("end-lease lease={lease} reason=capped"));
    sim.wait(30);
    sim.exit(lease, "stopped");
    assert!(sim.state().leases.get(&lease).unwrap().meter.charged_micros <= 50_000_000);
    total(&sim)
}

fn spot_change() -> i64 {
    let mut sim = h100(",'spot_floating':true");
    let lease = sim.start("devices=1 plan=spot", "n1:0");
    sim.wait(1_498);
    sim.wait(2);
    sim.apply("announce-spot model=h100 price=1.60");
    sim.wait(1);
    sim.wait(2_099);
    sim.exit(lease, "code:0");
    total(&sim)
}

fn spot_reclaimed() -> i64 {
    let mut sim = h100(",'free_first_hour':true");
    let lease = sim.start("devices=1 plan=spot", "n1:0");
    sim.wait(1_800);
    sim.apply("create-lease devices=1");
    sim.apply(&format!("preempt-lease lease={lease} by=lease-{}", sim.0.index));
    sim.exit(lease, "stopped");
    sim.apply(&format!("release-lease lease={lease}"));
    assert_eq!(cents(&sim, |kind, _| kind == Kind::Gpu), 62);
    total(&sim)
}

fn commitment(used: bool) -> i64 {
    let mut sim = h100(",'commitments':[{'months':1,'discount_ppm':400000}]");
    sim.apply("reserve-devices devices=8 for=2628000 on=n1:0-7 fields={'months':1}");
    let reservation = ReservationId(sim.0.index);
    if used {
        let inside = sim.start(&format!("devices=8 claim={reservation}"), "n1:0-7");
        let overage = sim.start("devices=4 plan=reserved", "n2:0-3");
        sim.wait(2 * HOUR);
        sim.exit(inside, "code:0");
        sim.exit(overage, "code:0");
    }
    sim.wait(730 * HOUR);
    sim.apply(&format!("end-reservation reservation={reservation}"));
    // It began on 2 March at 10:00, so April has its last 20 hours.
    assert_eq!(
        cents(&sim, |kind, month| kind.is_line() && month.to_string() == "2026-04"),
        20 * 8 * 177
    );
    total(&sim)
}

fn sla_credit() -> i64 {
    let sim = frozen(
        new_cluster("2026-04", 1, 0, "h100:2.95", ",'sla_credits':true"),
        HOUR,
        720 * HOUR,
    );
    let uptime = records(sim.state()).into_iter().find_map(|record| match record {
        Record::Lease(month) => Some(month.uptime),
        _ => None,
    });
    assert_eq!(uptime.map(|uptime| uptime.availability_ppm() / 100), Some(9_993));
    cents(&sim, |kind, _| kind == Kind::SlaCredit)
}

fn half_cent_rounding() -> i64 {
    let sim = run(new_cluster("2026-03", 2, 0, "h100:0.005", ""), 1, HOUR);
    assert_eq!(total(&sim), 0);
    total(&run(sim, 3, HOUR))
}

/// Each example's name, the cents that the state machine charged, and the expected cents.
fn examples() -> Vec<(&'static str, i64, i64)> {
    let simple = |month, day, at, prices, devices, seconds| {
        total(&run(new_cluster(month, day, at, prices, ""), devices, seconds))
    };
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
        ("B23", half_cent_rounding(), 2),
    ]
}

#[test]
fn the_examples_are_billed_to_the_cent() {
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
