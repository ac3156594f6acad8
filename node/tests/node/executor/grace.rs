//! SIGTERM and the grace period reach a trainer however it was started.

use super::*;

/// Checkpoints on SIGTERM, but only once the test creates the file `go`.
const TRAINER: &str = "
trap 'touch $DIR/signalled; until [ -e $DIR/go ]; do sleep 0.02; done; echo saved; exit 0' TERM
touch $DIR/up
while :; do sleep 0.02; done";

fn start(fixture: &Fixture, spec: &Spec) -> Box<SupervisorHandle> {
    fs::write(fixture.file("train"), TRAINER).unwrap();
    let attached = fixture.launch(spec);
    fixture.wait_for("up");
    attached
}

fn assert_checkpoints(fixture: &Fixture, spec: &Spec, attached: &mut SupervisorHandle) -> ExitRecord {
    fixture.wait_for("signalled");
    assert!(matches!(attached.send(None).unwrap().phase, Phase::Stopping { .. }));
    fs::write(fixture.file("go"), "").unwrap();
    let exit = fixture.exit(&spec.run);
    let output = fixture.output(&spec.run);
    assert!(output.contains("saved\n") && !output.contains("next"), "{output}");
    fixture.wait_for_nothing_left();
    exit
}

#[test]
fn a_trainer_behind_a_shell_checkpoints_within_the_grace_period() {
    for script in [
        "sh $DIR/train; echo next",
        "bash -c 'sh $DIR/train; echo next'; echo next",
        "setsid sh $DIR/train & wait",
        "(setsid sh $DIR/train &); exec sleep 1000",
        "(until [ -e log ]; do sleep 0.02; done; sh $DIR/train) | tee log",
        "trap exit TERM; sh $DIR/train; echo next",
        "trap exit TERM; sh $DIR/train & wait",
        "trap '' TERM; env --default-signal=TERM sh $DIR/train; exit",
    ] {
        println!("script: {script}");
        for_each_mode("1-1-e1-a1", script, |fixture, spec| {
            let mut attached = start(fixture, &spec);
            attached
                .send(Some(RunRequest::Stop {
                    grace_ms: FAR_FUTURE_MS,
                }))
                .unwrap();
            assert_eq!(
                assert_checkpoints(fixture, &spec, &mut attached).cause,
                EndCause::Stopped
            );
        });
    }
}

#[test]
fn a_process_that_handles_sigterm_keeps_its_workers_while_it_checkpoints() {
    let fixture = Fixture::new();
    let script = format!("sh -c '{TICKER}' & . $DIR/train");
    let spec = fixture.spec("1-1-e1-a1", &script);
    let mut attached = start(&fixture, &spec);
    fixture.wait_for("ticks");
    attached
        .send(Some(RunRequest::Stop {
            grace_ms: FAR_FUTURE_MS,
        }))
        .unwrap();
    wait_until("the worker runs on", || grows(&fixture.file("ticks")).then_some(()));
    assert_checkpoints(&fixture, &spec, &mut attached);
}

#[test]
fn a_clean_exit_during_a_shutdown_does_not_complete_the_job() {
    for signal in [Signal::TERM, Signal::URG] {
        let fixture = Fixture::new();
        let mut spec = fixture.spec("1-1-e1-a1", "exec sh $DIR/train");
        spec.grace_ms = FAR_FUTURE_MS;
        let mut attached = start(&fixture, &spec);
        procfs::signal(attached.identity().pid, attached.identity().start_ticks, signal);
        let exit = assert_checkpoints(&fixture, &spec, &mut attached);
        assert_eq!((exit.code, exit_of(&exit)), (Some(0), Exit::Vanished));
    }
}

#[test]
fn a_job_that_ends_by_itself_does_not_wait_for_its_children() {
    for_each_mode("1-1-e1-a1", "sleep 1000 & kill -40 $$", |fixture, spec| {
        fixture.launcher.launch(&spec).unwrap();
        assert_eq!(exit_of(&fixture.exit(&spec.run)), Exit::Signal(40));
        fixture.wait_for_nothing_left();
    });
}

#[test]
fn a_workload_does_not_inherit_signals_that_the_daemon_ignores() {
    use nix::sys::signal::{SIGQUIT, SigHandler, signal};

    // SAFETY: ignoring a signal installs no handler.
    unsafe { signal(SIGQUIT, SigHandler::SigIgn) }.unwrap();
    let fixture = Fixture::new();
    let spec = fixture.spec("1-1-e1-a1", "kill -QUIT $$");
    fixture.launcher.launch(&spec).unwrap();
    assert_eq!(exit_of(&fixture.exit(&spec.run)), Exit::Signal(3));
}
