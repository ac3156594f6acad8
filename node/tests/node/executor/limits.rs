//! The limits and the identity that a workload gets from a restricted daemon.

use super::*;

/// The output of `script` under a supervisor whose shell command begins with `prefix`.
fn output_under(prefix: &str, script: &str) -> String {
    let fixture = Fixture::new();
    let mut spec = fixture.spec("1-1-e1-a1", script);
    spec.group = GroupChoice::Off;
    let dir = fixture.launcher.run_dir(&spec.run);
    fs::create_dir(&dir).unwrap();
    record::write_atomic(&dir, record::SPEC_FILE, &spec).unwrap();
    let line = format!(r#"{prefix} "$0" supervise "$1""#);
    let status = Command::new("sh").args(["-c", &line]).args([program(), dir]).status();
    assert!(status.unwrap().success());
    fixture.exit(&spec.run);
    fixture.output(&spec.run)
}

#[test]
fn resource_limits_suit_nccl_whatever_the_daemon_inherited() {
    let prefix = "ulimit -n 1000; ulimit -Sn 100; ulimit -Sl 0; ulimit -Ss unlimited;";
    let script = "ulimit -n; ulimit -s; [ $(ulimit -l) = $(ulimit -Hl) ] && echo raised";
    assert_eq!(output_under(prefix, script), "1000\n8192\nraised\n");
}

#[test]
fn a_user_namespace_that_cannot_be_mapped_is_not_used() {
    if !nix::unistd::geteuid().is_root() {
        holdfast_base::testing::skip("needs root");
        return;
    }
    // Root without CAP_SETFCAP may create a user namespace but not map itself into it.
    assert_eq!(
        output_under("setpriv --bounding-set=-sys_admin,-setfcap", "id -u"),
        "0\n"
    );
}

#[test]
fn the_pids_limit_stops_runaway_forks() {
    let fixture = Fixture::new();
    if !isolation::report(&program(), &fixture.root).unwrap().pids {
        holdfast_base::testing::skip("no pids limit is enforced here");
        return;
    }
    let mut spec = fixture.spec(
        "1-1-e1-a1",
        "for n in 1 2 3 4 5; do sleep 1000 & echo $n; done 2>/dev/null",
    );
    spec.limits.pids_max = Some(3);
    fixture.launcher.launch(&spec).unwrap();
    fixture.exit(&spec.run);
    assert_eq!(fixture.output(&spec.run), "1\n2\n");
}
