//! The state does not grow with the age of a cluster.

use std::collections::BTreeMap;
use std::sync::Arc;

use holdfast_proto::frame;
use holdfast_proto::id::LeaseId;
use holdfast_proto::limits::FRAME_BYTES_MAX;
use holdfast_proto::time::Timestamp;
use holdfast_proto::version;
use holdfast_storage::machine::{LEVEL_MAX, State, invariant};

use super::billing::TestCluster;

const DAY_MS: u64 = 86_400_000;
/// The frame kind of billing records, whose compressed size varies.
const RECORDS: u16 = frame::kind::DISK + 0x14f;

/// Simulates a day of churn: creates and then removes a node, tokens, a webhook, a workspace, leases and so on.
fn churn(sim: &mut TestCluster, day: u64) {
    let (token, now) = (1_000 + 10 * day, sim.0.now_ms / 1_000);
    let meter = format!(
        "{{'node':'{}','serial':1,'usage':[],'latency':[0{}]}}",
        sim.0.node(&format!("d{day:03}")),
        ",0".repeat(15)
    );
    let script = format!(
        "create-join-token token={token}
        admit-node node=z1/d{day:03} token={token}
        register-node node=d{day:03} incarnation=1
        report-inventory node=d{day:03} devices=8xh100
        service node=d{day:03} action={{'meter':{meter}}}
        remove-node node=d{day:03}
        create-access-token token={token}1 tenant=blue request=1
        revoke-token token={token}1
        create-access-token token={token}2 tenant=blue expires={end}
        customer enter ann session=s{day}
        customer sign-up p{day:03}
        customer reject p{day:03}
        create-webhook webhook=w{day} tenant=blue
        remove-subscription subscription=w{day} tenant=blue
        workspace create v{day}
        workspace store v{day} gb=1
        workspace delete v{day}
        customer mail-done blue
        reserve-devices devices=2 from={end} for=7200 on=n2:0-1",
        end = now + 3_600
    );
    script.lines().for_each(|line| sim.apply(line.trim()));
    let reservation = *sim.state().reservations.keys().next().unwrap();
    sim.apply(&format!("cancel-reservation reservation={reservation} as=blue"));
    let lease = sim.start(&format!("devices=1 as=@s{day}"), "n1:0");
    sim.apply("create-lease devices=1 fields={'array':{'ranges':[{'first':0,'last':0,'step':1}]}}");
    let gate = |action, array| format!("set value={{'gate':{{'{action}':'{array}'}}}} as=n1");
    let array = LeaseId::from_index(sim.0.index);
    sim.apply(&gate("advance", array));
    sim.wait(8);
    sim.exit(lease, "code:0");
    sim.apply(&format!("release-lease lease={array}"));
    let state = sim.state().clone();
    for old in state
        .arrays()
        .filter(|array| state.is_forgettable(array, Timestamp(now * 1_000)))
    {
        sim.apply(&gate("forget", old.id));
    }
}

/// The bytes of each kind of frame in a snapshot.
fn sizes(state: &State) -> BTreeMap<u16, i64> {
    let (encoded, mut sizes) = (state.encode(), BTreeMap::new());
    let mut rest = &encoded[..];
    while !rest.is_empty() {
        let length = frame::HEADER_BYTES + u32::from_le_bytes(rest[8..12].try_into().unwrap()) as usize;
        *sizes.entry(frame::peek_kind(&rest[..length]).unwrap()).or_default() += length as i64;
        rest = &rest[length..];
    }
    sizes
}

/// Runs a year of churn at cluster version `level`. Returns the final state and the snapshot's growth from 1 August to
/// 1 January, in bytes per frame kind. Obsolete entities are retained for three months, and the three months before
/// each date total 92 days, so the two snapshots are comparable.
fn growth(level: u32) -> (State, BTreeMap<u16, i64>) {
    let mut sim = TestCluster::new(100_000, "8xh100", "h100:36", level);
    sim.apply("import");
    sim.apply("set-policy policy={'keep_months':1,'storage_micros_per_gb_month':1000000}");
    sim.apply("customer storefront - value={'sign_up':'approval','email':true}");
    sim.apply("create-service devices=1 for=3600 settings={}");
    let mut baseline = BTreeMap::new();
    for day in 0..=365 {
        sim.0.now_ms = day * DAY_MS + 100_000;
        sim.apply("tick");
        churn(&mut sim, day);
        if day == 212 {
            baseline = sizes(sim.state());
        }
    }
    assert_eq!(invariant::check(sim.state()), []);
    let mut grown = sizes(sim.state());
    assert!(grown.remove(&RECORDS) < Some(baseline[&RECORDS] * 11 / 10));
    grown
        .iter_mut()
        .for_each(|(kind, bytes)| *bytes -= baseline.get(kind).unwrap_or(&0));
    grown.retain(|_, bytes| *bytes > 0);
    (sim.state().clone(), grown)
}

#[test]
fn a_year_of_churn_leaves_only_tombstones_and_invoice_totals() {
    // In bytes: a node tombstone for each of the 153 days, and invoice totals for each of the five months.
    let allowed = 153 * 8 + 5 * 300;
    let (state, grown) = growth(LEVEL_MAX);
    assert!(grown.values().sum::<i64>() <= allowed, "{grown:x?}");
    assert_eq!(state.removed_nodes().count(), 366);
    assert!(
        growth(version::ARRAYS).1.values().sum::<i64>() > 10 * allowed,
        "the churn is too light to show anything"
    );
}

#[test]
fn leases_whose_lines_exceed_a_frame_together_are_read_back() {
    let mut sim = TestCluster::new(100_000, "8xh100", "h100:36", LEVEL_MAX);
    let leases = ["n1:0", "n1:1"].map(|on| sim.start("devices=1", on));
    sim.wait(8);
    leases.iter().for_each(|lease| sim.exit(*lease, "code:0"));
    let mut state = sim.state().clone();
    for lease in leases {
        // As large as half a million billing line items, and quicker to encode.
        Arc::make_mut(state.leases.get_mut(&lease).unwrap()).reason = Some("x".repeat(FRAME_BYTES_MAX / 2));
    }
    assert!(State::decode(&state.encode()).unwrap() == state);
}
