//! Rounding and tax against a prepaid balance.
//!
//! `applied.stamp` is the cluster time, and a reservation record's `made` is the reservation itself.

use holdfast_proto::billing::ledger::Kind;
use holdfast_proto::billing::money;
use holdfast_proto::version::{ACCOUNTING, RESILIENCE};
use holdfast_storage::machine::invariant;

use super::billing::{TestCluster, audit, entries};
use super::world::name;

#[test]
fn rounding_and_tax_changes_never_overdraw_a_prepaid_account() {
    for case in 0..60 {
        let mut sim = TestCluster::new(1_000_000, "8xh100", "h100:37", ACCOUNTING);
        let tax = |choice: usize| format!("set-policy policy={{'tax_ppm':{}}}", [0, 190_000, 270_000][choice % 3]);
        sim.apply(&tax(case));
        sim.apply(&format!("post amount=0.{} reference=wire", 20 + case));
        sim.apply("set-account change={'credit-limit':0}");
        // Each costs just over half a cent, and rounds up.
        for _ in 0..case % 5 {
            let lease = sim.start("devices=1", "n1:0");
            sim.0.now_ms += 520;
            sim.exit(lease, "code:0");
        }
        sim.start("devices=1", "n1:0");
        sim.apply(&tax(case / 3));
        sim.start("devices=1", "n1:1");
        sim.wait(60);
        let state = sim.state();
        let balance = state
            .funds_of(&name("blue").unwrap(), state.applied.stamp)
            .balance_micros;
        assert!((0..=40_000).contains(&balance), "case {case}: {balance}");
        assert_eq!(invariant::check(state), []);
    }
}

const TAXES_PPM: [u32; 4] = [0, 60_000, 88_750, 270_000];

/// Starts `seconds` before a month ends. The minimum charge is 0.616667.
fn before_month_end(seconds: u64, tax_ppm: u32) -> TestCluster {
    let mut sim = TestCluster::new((31 * 86_400 - seconds) * 1_000, "8xh100", "h100:37", RESILIENCE);
    sim.apply(&format!("set-policy policy={{'tax_ppm':{tax_ppm},'minimum':60000}}"));
    sim
}

fn fund(sim: &mut TestCluster, paid_micros: i64, limit_micros: i64) {
    let (whole, part) = (paid_micros / 1_000_000, paid_micros % 1_000_000);
    sim.apply(&format!("post amount={whole}.{part:06} reference=wire"));
    sim.apply(&format!("set-account change={{'credit-limit':{limit_micros}}}"));
}

/// Audits the ledger. Returns the balance and the amount written off.
fn outcome(sim: &TestCluster) -> (i64, i64) {
    let state = sim.state();
    assert_eq!(invariant::check(state), []);
    audit(state).unwrap();
    let funds = state.funds_of(&name("blue").unwrap(), state.applied.stamp);
    let all = entries(state).into_iter();
    let write_offs = all.filter(|entry| entry.kind == Kind::Rounding && entry.is_settlement());
    (funds.balance_micros, write_offs.map(|entry| -entry.amount_micros).sum())
}

/// Checks that either at most 3 cents are left and nothing was written off, or nothing is left after a write-off of at
/// most 3 cents.
fn assert_funds_exhausted(sim: &TestCluster, limit_micros: i64, case: &str) {
    let (balance, written_off) = outcome(sim);
    let found = (balance + limit_micros, written_off);
    assert!(matches!(found, (0..=30_000, 0) | (0, 1..=30_000)), "{case}: {found:?}");
}

/// Prepays exactly a reservation's quoted price with tax, then creates it. Returns the cluster and its log index.
fn reserve_as_quoted(seconds: u64, tax_ppm: u32, term: &str) -> (TestCluster, u64) {
    let request = format!("reserve-devices devices=1 on=n1:0 {term}");
    let mut probe = before_month_end(seconds, tax_ppm);
    probe.apply(&request);
    let made = &probe.state().reservations.values().next().unwrap().made;
    let net = money::round(money::signed(made.price_micros(made.window.length()).unwrap()), "USD");
    let mut sim = before_month_end(seconds, tax_ppm);
    fund(&mut sim, net + money::tax(net, tax_ppm, "USD"), 0);
    sim.apply(&request);
    let index = sim.0.index;
    (sim, index)
}

#[test]
fn a_minimum_charge_held_across_a_month_end_never_overdraws() {
    for tax_ppm in TAXES_PPM {
        let least = 616_800 + 616_800 * i64::from(tax_ppm) / 1_000_000;
        let whole_cents = (least / 10_000 + 1) * 10_000;
        for (paid, limit) in [(whole_cents, 0), (least, 0), (500_000, least - 500_000)] {
            for seconds in (1..55).step_by(3) {
                let mut sim = before_month_end(seconds, tax_ppm);
                fund(&mut sim, paid, limit);
                let lease = sim.start("devices=1", "n1:0");
                sim.wait(seconds + 1);
                sim.exit(lease, "code:0");
                assert_funds_exhausted(&sim, limit, &format!("{tax_ppm} ppm, {paid} paid, {seconds} s"));
            }
        }
    }
}

#[test]
fn a_reservation_funded_as_quoted_never_overdraws() {
    for tax_ppm in TAXES_PPM {
        for seconds in 1..40 {
            let length = 2 * seconds + 60;
            let (mut sim, index) = reserve_as_quoted(seconds, tax_ppm, &format!("for={length}"));
            sim.wait(length);
            sim.apply(&format!("end-reservation reservation=reservation-{index}"));
            assert_funds_exhausted(&sim, 0, &format!("{tax_ppm} ppm, {seconds} s"));
        }
    }
}

#[test]
fn a_commitment_funded_as_quoted_can_be_cancelled_around_a_month_end() {
    for tax_ppm in TAXES_PPM {
        for seconds in 10..20 {
            for (outage_ms, elapsed) in [(0, 3), (0, 30), (5_003, 3), (5_003, 30)] {
                let (mut sim, index) = reserve_as_quoted(seconds, tax_ppm, "for=31536000 fields={'months':12}");
                sim.0.now_ms += outage_ms;
                sim.apply("keep-time");
                sim.wait(elapsed);
                sim.apply(&format!("cancel-reservation reservation=reservation-{index} as=blue"));
                let case = format!("{tax_ppm} ppm, {seconds} s, cancelled after {elapsed} s");
                match outage_ms {
                    0 => assert_funds_exhausted(&sim, 0, &case),
                    _ => assert!(outcome(&sim).0 >= 0, "{case} and an outage"),
                }
            }
        }
    }
}

#[test]
fn only_an_overdraft_from_rounding_is_written_off() {
    // The invoice is 0.62. Cases are (paid, (balance, written off)), in micros.
    for (paid, expected) in [(630_000, (10_000, 0)), (617_000, (0, 3_000)), (500_000, (-120_000, 0))] {
        let mut sim = before_month_end(1_000, 0);
        sim.apply("reserve-devices devices=1 on=n1:0 for=60");
        let index = sim.0.index;
        fund(&mut sim, paid, 0);
        sim.wait(60);
        sim.apply(&format!("end-reservation reservation=reservation-{index}"));
        assert_eq!(outcome(&sim), expected, "{paid} paid");
    }
}
