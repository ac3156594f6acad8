//! The first seeds, a tenth of them twice: what the product promises holds under faults, and one seed is one run. And what sweeps have found.

use std::path::Path;

use holdfast_chaos::case::Case;
use holdfast_chaos::hunt::hunt;
use holdfast_chaos::mutant::Mutant;
use holdfast_chaos::report::{Report, Verdict};
use holdfast_chaos::world::{self, Options};

/// Seeds that run unless `HOLDFAST_SEEDS` is set. CI runs 200.
const SEEDS_DEFAULT: u64 = 20;

fn seeds() -> u64 {
    let Ok(text) = std::env::var("HOLDFAST_SEEDS") else {
        return SEEDS_DEFAULT;
    };
    let seeds = text.trim().parse().ok().filter(|seeds| *seeds >= 5);
    seeds.unwrap_or_else(|| panic!("HOLDFAST_SEEDS must be a number of at least 5, not {text:?}"))
}

fn passes(report: &Report) {
    let why = || format!("{}\n{report}", report.failure());
    assert_eq!(
        report.verdict(),
        Verdict::Pass,
        "{}\n{}",
        report.counts.void_reason().unwrap_or_default(),
        why()
    );
}

fn fifth(part: u64) {
    let (options, seeds) = (Options::default(), seeds());
    for seed in (1..=seeds).filter(|seed| seed % 5 == part) {
        let report = world::run(seed, &options);
        println!("{report}");
        passes(&report);
        // A repeat checks determinism. `chaos/nightly.sh` compares many more, across processes.
        if seed > seeds.div_ceil(10) {
            continue;
        }
        let again = world::run(seed, &options);
        assert_eq!(
            (report.trace, report.events),
            (again.trace, again.events),
            "seed {seed} ran differently twice"
        );
    }
}

#[test]
fn seeds_hold_and_repeat_first_fifth() {
    fifth(0);
}

#[test]
fn seeds_hold_and_repeat_second_fifth() {
    fifth(1);
}

#[test]
fn seeds_hold_and_repeat_third_fifth() {
    fifth(2);
}

#[test]
fn seeds_hold_and_repeat_fourth_fifth() {
    fifth(3);
}

#[test]
fn seeds_hold_and_repeat_last_fifth() {
    fifth(4);
}

/// Runs that sweeps have found something with, which is mended; each file is named after its seed. Found were: a follower's
/// log with a gap (2000529), reads of old state on a leader that was deposed (2000302, 2000654), modelled supervisors that
/// overslept the deadline of thawed work (3001401), records that a failed sync had dropped and the next start built on
/// (9000002), a hole in a log of which the power went while it let old segments go (20003536), requests that were rightly
/// refused, which was taken for a fault (38000026, 40000120), and an exit that waited for a dropped member's checkpoint (62000059).
/// In 1100740, a restarted daemon reported an exit without its run time. In 1200659, deleting snapshots discarded a lost node's files.
/// In 1300057, a checker expected a replica on a node that had not registered yet. In 1301319, a step that was committed
/// twice lost its manifest's digest.
#[test]
fn what_was_found_once_holds() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/found");
    let files = std::fs::read_dir(&folder).expect("the folder is beside this file");
    for file in files {
        let file = file.expect("its files can be listed").path();
        let report = Case::read(&file).expect("it holds cases").run(false);
        println!("{report}");
        assert!(report.violations.is_empty(), "{}: {}", file.display(), report.failure());
    }
}

/// Bugs of each kind that the first seeds catch; `holdfast-chaos mutants` plants them all.
const PLANTED: [Mutant; 12] = [
    Mutant::RenewalBeforeOwnTerm,
    Mutant::DeadlineFromReceipt,
    Mutant::StartWithoutAcceptance,
    Mutant::ChargeLost,
    Mutant::ChargeRoundedUp,
    Mutant::GangTorn,
    Mutant::QuotaIgnored,
    Mutant::HeldUnsynced,
    Mutant::DamagedHeld,
    Mutant::HeldUnsent,
    Mutant::RestoreForgotten,
    Mutant::ShardDropped,
];

#[test]
fn planted_bugs_are_caught_within_a_few_seeds() {
    let hunted = PLANTED.iter().filter_map(|planted| hunt(*planted, 6, &|| false));
    let unseen: Vec<_> = hunted.filter(|caught| caught.seeds.is_none()).collect();
    assert_eq!(unseen, []);
}

#[test]
fn billing_bugs_are_caught_by_the_checkers_of_money() {
    for (mutant, checker) in [
        (Mutant::StartingIsFree, "money"),
        (Mutant::ShortLeaseStopsFree, "money"),
        (Mutant::IsolatedIsFree, "money"),
        (Mutant::RestartIsFree, "money"),
        (Mutant::PrepaidOverdrawn, "money"),
        (Mutant::CommitmentFreeAfterOutage, "commitments"),
        (Mutant::CommitmentBilledWhileDown, "commitments"),
        (Mutant::TermVoided, "commitments"),
        (Mutant::ClaimedTwice, "commitments"),
        (Mutant::BalanceUnrounded, "books"),
        (Mutant::TaxBackdated, "books"),
        (Mutant::WrongClockTrusted, "time"),
    ] {
        let caught = hunt(mutant, 6, &|| false).unwrap();
        assert_eq!(caught.checker.as_deref(), Some(checker), "{mutant:?}");
    }
}

#[test]
fn lost_writes_are_caught_by_the_checker_of_volumes() {
    for mutant in [Mutant::FinalSnapshotSkipped, Mutant::StaleWorkingCopy] {
        let caught = hunt(mutant, 6, &|| false).unwrap();
        assert_eq!(caught.checker.as_deref(), Some("volumes"), "{mutant:?}");
    }
}

#[test]
fn bugs_of_arrays_and_dependencies_are_caught_by_the_checker_of_sweeps() {
    for mutant in [
        Mutant::TaskRepeated,
        Mutant::ArrayLimitIgnored,
        Mutant::ArrayCapIgnored,
        Mutant::TaskCostLost,
        Mutant::DependencyIgnored,
    ] {
        let caught = hunt(mutant, 6, &|| false).unwrap();
        assert_eq!(caught.checker.as_deref(), Some("sweeps"), "{mutant:?}");
    }
}
