//! Rounding and tax against a prepaid balance.

use holdfast_proto::version::ACCOUNTING;
use holdfast_storage::machine::invariant;

use super::billing::TestCluster;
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
