use super::*;

const GUARD: i32 = 1;

/// Processes as pid, parent, and the names of their `SignalProfile` flags. `on=PID` names the leader of a terminal.
type Tree<'a> = &'a [(i32, i32, &'a str)];

fn members(tree: Tree<'_>) -> Members {
    let stat = |parent| ProcessStat {
        state: 'S',
        parent,
        start_ticks: 0,
    };
    tree.iter().map(|(pid, parent, _)| (*pid, stat(*parent))).collect()
}

fn stop(tree: Tree<'_>) -> Termination {
    let mut stop = Termination::new(GUARD, None, &BTreeMap::new(), 0, 30_000);
    for (pid, _, words) in tree {
        let leader = words.split(' ').find_map(|word| word.strip_prefix("on=")?.parse().ok());
        let profile = SignalProfile {
            handles: words.contains("handles"),
            ignores: words.contains("ignores"),
            shell: words.contains("shell"),
            background: words.contains("background"),
            filter: words.contains("filter"),
            leader,
            leads: leader == Some(*pid),
            interactive: words.contains("interactive"),
            detached: words.contains("detached"),
        };
        stop.record(*pid, profile, &members(tree));
    }
    stop
}

fn due(stop: &mut Termination, tree: Tree<'_>, now_ms: u64) -> Vec<i32> {
    let (members, keepers) = (members(tree), stop.keepers(&members(tree)));
    Vec::from_iter(stop.take_due(&members, &keepers, now_ms).iter().map(|id| id.0))
}

#[test]
fn every_process_is_signalled_once_by_half_of_the_grace_period() {
    // `expected` lists the pids signalled at once, after 1 s, and halfway through the 30 s grace period.
    let check = |tree: Tree<'_>, expected: [&[i32]; 3]| {
        let mut stop = stop(tree);
        assert_eq!([0, 1_000, 15_000].map(|now| due(&mut stop, tree, now)), expected);
    };
    // A script with `torchrun train.py`, after pids have wrapped.
    let script = [(9, GUARD, "shell"), (3, 9, "handles"), (4, 3, "handles")];
    check(&script, [&[9, 3], &[], &[4]]);
    check(
        &[(2, GUARD, "shell"), (3, 2, "handles"), (4, 2, "filter")],
        [&[2, 3], &[], &[4]],
    );
    check(
        &[(2, GUARD, "shell handles"), (3, 2, ""), (4, 2, "background")],
        [&[2], &[3], &[4]],
    );
}

#[test]
fn orphans_are_signalled_at_once_and_cleanup_commands_are_not() {
    let tree = [(2, GUARD, "handles"), (3, 2, "handles")];
    let mut stop = stop(&tree);
    assert_eq!(due(&mut stop, &tree, 0), [2]);
    let later = [(3, GUARD, ""), (4, 3, ""), (5, GUARD, "")];
    assert_eq!(due(&mut stop, &later, 100), [3, 5]);
    assert!(due(&mut stop, &later, 29_000).is_empty());
}

/// Returns the pids signalled in each scan, if every process exits in the scan after its signal.
fn rounds(tree: Tree<'_>) -> Vec<Vec<i32>> {
    let (mut stop, mut left, mut rounds) = (stop(tree), tree.to_vec(), Vec::new());
    while let signalled @ [_, ..] = &due(&mut stop, &left, 0)[..] {
        left.retain(|(pid, ..)| !signalled.contains(pid));
        rounds.push(signalled.to_vec());
    }
    rounds
}

#[test]
fn a_terminal_closes_after_its_work() {
    let (tmux, prompt) = ((2, GUARD, "handles"), (3, 2, "interactive on=3"));
    assert_eq!(rounds(&[tmux, prompt]), [[2, 3]]);
    assert_eq!(rounds(&[tmux, prompt, (4, 3, "on=3")]), [[2, 3, 4]]);
    assert_eq!(rounds(&[tmux, prompt, (4, 3, "handles detached on=3")]), [[2, 3, 4]]);
    for job in [
        (4, 3, "handles on=3"),
        (4, 3, "ignores on=3"),
        (4, GUARD, "handles on=3"),
    ] {
        let idle_pane = (5, 2, "interactive on=5");
        let mut found = rounds(&[tmux, prompt, job, idle_pane]);
        found[0].sort_unstable();
        assert_eq!(found, [[4, 5], [2, 3]]);
    }
    // `script` and `su` inside tmux.
    let nested = [
        tmux,
        prompt,
        (4, 3, "handles on=3"),
        (5, 4, "interactive on=5"),
        (6, 5, "handles on=5"),
        (7, 6, "interactive on=5"),
        (8, 7, "handles on=5"),
    ];
    assert_eq!(rounds(&nested), [&[8][..], &[6, 7], &[4, 5], &[2, 3]]);
    // A script runs Python's `pty.spawn`, which has no handler.
    let spawned = [(2, GUARD, "shell"), (3, 2, ""), (4, 3, "handles on=4")];
    assert_eq!(rounds(&spawned), [&[2, 4][..], &[3]]);
}

#[test]
fn a_manager_is_signalled_in_place_of_its_children_although_a_terminal_is_below_it() {
    let tree = [
        (2, GUARD, "handles"),
        (3, 2, "shell"),
        (4, 2, "on=4"),
        (5, 4, "handles on=4"),
    ];
    let mut stop = stop(&tree);
    stop.manager = Some(2);
    let rounds = [0, 1_000, 15_000, 16_000].map(|now| due(&mut stop, &tree, now));
    assert_eq!(rounds, [&[2, 4, 5][..], &[], &[2], &[]]);
}

#[test]
fn a_terminal_outlasts_its_shell_by_at_most_a_second() {
    let tree = [(2, GUARD, "handles"), (3, 2, "interactive on=3")];
    for (later, now_ms, expected) in [
        (&tree[..], 100, &[][..]),
        (&tree[..1], 100, &[(2, 0)]),
        (&tree, 1_000, &[(2, 0)]),
    ] {
        let mut stop = stop(&tree);
        let due = stop.take_due(&members(&tree), &Keepers::default(), 0);
        assert_eq!(stop.after_shells(due, &members(&tree), 0), [(3, 0)]);
        assert_eq!(stop.after_shells(Vec::new(), &members(later), now_ms), expected);
    }
}

#[test]
fn a_session_leader_is_held_unless_the_work_waits_for_it() {
    for (leader, child, is_held) in [
        ("shell on=2", "handles on=2", true),
        ("shell on=2", "ignores on=2", true),
        ("on=2", "handles on=2", true),
        ("on=2", "ignores on=2", false),
        ("shell on=2", "on=2", false),
    ] {
        let tree = [(2, GUARD, leader), (3, 2, child)];
        let mut stop = stop(&tree);
        assert_eq!(stop.keepers(&members(&tree)).leaders.contains(&2), is_held, "{tree:?}");
        stop.unheld.insert(2);
        assert_eq!(due(&mut stop, &tree, 0).contains(&2), !is_held, "{tree:?}");
    }
}
