//! Tests the lifecycle's transitions.

use super::*;

fn launched(policy: DeadlinePolicy) -> Lifecycle {
    let mut spec = Spec::new("r", "root", vec!["true".into()], 1_000);
    spec.policy = policy;
    spec.freeze_max_ms = 500;
    spec.grace_ms = 100;
    let mut lifecycle = Lifecycle::new(&spec);
    lifecycle.launched();
    lifecycle
}

fn cause(lifecycle: &Lifecycle) -> Option<EndCause> {
    match lifecycle.phase() {
        Phase::Killing { cause } | Phase::Ended { cause } | Phase::Stopping { cause, .. } => Some(cause),
        _ => None,
    }
}

#[test]
fn policy_selects_the_action_at_the_deadline() {
    let check = |policy, expected| assert_eq!(launched(policy).tick(1_000), expected, "{policy:?}");
    check(DeadlinePolicy::Freeze, Some(Action::Freeze));
    check(DeadlinePolicy::Stop, Some(Action::Kill));
    check(DeadlinePolicy::Keep, None);
    assert_eq!(launched(DeadlinePolicy::Freeze).tick(999), None);
}

#[test]
fn renewal_only_extends_the_deadline() {
    let mut lifecycle = launched(DeadlinePolicy::Freeze);
    let renew = |until_boot_ms| RunRequest::Deadline {
        until_boot_ms,
        run_until_boot_ms: None,
    };
    assert_eq!(lifecycle.handle(renew(2_000), 500), Ok(None));
    assert_eq!(lifecycle.handle(renew(1_500), 600), Ok(None));
    assert_eq!((lifecycle.next_wake(), lifecycle.tick(1_999)), (Some(2_000), None));
    assert_eq!(lifecycle.tick(2_000), Some(Action::Freeze));
}

#[test]
fn bound_only_shortens_the_deadline() {
    let mut lifecycle = launched(DeadlinePolicy::Freeze);
    for (until_boot_ms, wakes_ms) in [(1_500, 1_000), (700, 700)] {
        assert_eq!(lifecycle.handle(RunRequest::Bound { until_boot_ms }, 500), Ok(None));
        assert_eq!(lifecycle.next_wake(), Some(wakes_ms));
    }
}

#[test]
fn renewal_does_not_thaw_and_expired_thaw_is_rejected() {
    let mut lifecycle = launched(DeadlinePolicy::Freeze);
    lifecycle.tick(1_000);
    lifecycle
        .handle(
            RunRequest::Deadline {
                until_boot_ms: 3_000,
                run_until_boot_ms: None,
            },
            1_100,
        )
        .expect("renewal is accepted");
    assert_eq!(lifecycle.phase(), Phase::Frozen { since_boot_ms: 1_000 });
    assert_eq!(
        lifecycle.handle(RunRequest::Thaw { until_boot_ms: 1_200 }, 1_200),
        Err(RunRejection::Lapsed)
    );
    assert_eq!(
        lifecycle.handle(RunRequest::Thaw { until_boot_ms: 3_000 }, 1_200),
        Ok(Some(Action::Thaw))
    );
    assert_eq!((lifecycle.phase(), lifecycle.frozen_ms(9_000)), (Phase::Running, 200));
}

#[test]
fn workload_is_killed_after_freeze_max() {
    let mut lifecycle = launched(DeadlinePolicy::Freeze);
    lifecycle.tick(1_000);
    assert_eq!(lifecycle.next_wake(), Some(1_500));
    assert_eq!(
        (lifecycle.tick(1_499), lifecycle.tick(1_500)),
        (None, Some(Action::Kill))
    );
    assert_eq!(
        (cause(&lifecycle), lifecycle.frozen_ms(2_000)),
        (Some(EndCause::FreezeMax), 500)
    );
}

#[test]
fn stop_escalates_to_kill_after_grace_or_at_the_deadline() {
    let mut in_time = launched(DeadlinePolicy::Freeze);
    assert_eq!(
        in_time.handle(RunRequest::Stop { grace_ms: 200 }, 100),
        Ok(Some(Action::Terminate))
    );
    assert_eq!((in_time.tick(299), in_time.tick(300)), (None, Some(Action::Kill)));
    assert_eq!(cause(&in_time), Some(EndCause::Stopped));

    let mut late = launched(DeadlinePolicy::Freeze);
    assert_eq!(
        late.handle(RunRequest::Stop { grace_ms: 5_000 }, 900),
        Ok(Some(Action::Terminate))
    );
    assert_eq!((late.next_wake(), late.tick(1_000)), (Some(1_000), Some(Action::Kill)));
}

#[test]
fn second_stop_only_shortens_the_grace_period() {
    let mut lifecycle = launched(DeadlinePolicy::Freeze);
    lifecycle
        .handle(RunRequest::Stop { grace_ms: 300 }, 0)
        .expect("stop is accepted");
    assert_eq!(lifecycle.handle(RunRequest::Stop { grace_ms: 900 }, 10), Ok(None));
    assert_eq!(lifecycle.next_wake(), Some(300));
    lifecycle
        .handle(RunRequest::Stop { grace_ms: 50 }, 20)
        .expect("stop is accepted");
    assert_eq!(lifecycle.next_wake(), Some(70));
}

#[test]
fn stopping_a_frozen_workload_kills_it() {
    let mut lifecycle = launched(DeadlinePolicy::Freeze);
    lifecycle.tick(1_000);
    assert_eq!(
        lifecycle.handle(RunRequest::Stop { grace_ms: 9_000 }, 1_100),
        Ok(Some(Action::Kill))
    );
    assert_eq!(cause(&lifecycle), Some(EndCause::Stopped));
    assert_eq!(
        lifecycle.handle(RunRequest::Thaw { until_boot_ms: 9_000 }, 1_200),
        Err(RunRejection::Ending)
    );
}

/// Otherwise an expired lease would keep running, and be billed, throughout a control plane outage.
#[test]
fn expiry_applies_under_every_policy() {
    for policy in [DeadlinePolicy::Freeze, DeadlinePolicy::Stop, DeadlinePolicy::Keep] {
        let mut lifecycle = launched(policy);
        let renewal = RunRequest::Deadline {
            until_boot_ms: 9_000,
            run_until_boot_ms: Some(700),
        };
        lifecycle.handle(renewal, 100).expect("renewal is accepted");
        assert_eq!(
            (lifecycle.tick(699), lifecycle.tick(700)),
            (None, Some(Action::Terminate)),
            "{policy:?}"
        );
        assert_eq!(
            (cause(&lifecycle), lifecycle.tick(800)),
            (Some(EndCause::RunUntil), Some(Action::Kill))
        );
    }
}

#[test]
fn expiry_kills_a_frozen_workload_immediately() {
    let mut lifecycle = launched(DeadlinePolicy::Freeze);
    lifecycle
        .handle(
            RunRequest::Deadline {
                until_boot_ms: 0,
                run_until_boot_ms: Some(1_200),
            },
            0,
        )
        .expect("renewal is accepted");
    lifecycle.tick(1_000);
    assert_eq!(
        (lifecycle.next_wake(), lifecycle.tick(1_200)),
        (Some(1_200), Some(Action::Kill))
    );
}

#[test]
fn exit_kills_remaining_processes_and_keeps_the_first_cause() {
    let mut exited = launched(DeadlinePolicy::Freeze);
    assert_eq!(exited.main_ended(EndCause::Exited, 5), Some(Action::Kill));
    assert_eq!(exited.main_ended(EndCause::GuardLost, 6), None);
    assert_eq!(exited.handle(RunRequest::Kill, 7), Ok(None));
    exited.emptied();
    assert_eq!(
        exited.phase(),
        Phase::Ended {
            cause: EndCause::Exited
        }
    );

    let mut stopped = launched(DeadlinePolicy::Freeze);
    stopped
        .handle(RunRequest::Stop { grace_ms: 300 }, 0)
        .expect("stop is accepted");
    stopped.main_ended(EndCause::Exited, 10);
    assert_eq!(cause(&stopped), Some(EndCause::Stopped));
}

#[test]
fn launch_is_denied_after_the_deadline() {
    let mut spec = Spec::new("r", "root", vec!["true".into()], 1_000);
    assert!(Lifecycle::new(&spec).may_launch(999));
    assert!(!Lifecycle::new(&spec).may_launch(1_000));
    spec.policy = DeadlinePolicy::Keep;
    assert!(Lifecycle::new(&spec).may_launch(1_000));
    spec.run_until_boot_ms = Some(900);
    assert!(!Lifecycle::new(&spec).may_launch(1_000));
}

#[test]
fn failed_freeze_escalates_to_kill() {
    let mut lifecycle = launched(DeadlinePolicy::Freeze);
    lifecycle.tick(1_000);
    assert_eq!(lifecycle.freeze_failed(1_250), Some(Action::Kill));
    assert_eq!(cause(&lifecycle), Some(EndCause::FreezeFailed));
}
