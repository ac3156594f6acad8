//! Launches in quick succession, whose supervisors are forked by a fork server.

use std::os::unix::fs::PermissionsExt;

use super::*;

fn arguments(pid: i32) -> Vec<String> {
    let line = String::from_utf8(procfs::command_line(pid)).unwrap();
    line.split_terminator('\0').map(str::to_owned).collect()
}

/// Launches eight runs at once.
fn burst(fixture: &Fixture, script: &str) -> Vec<SupervisorHandle> {
    let launch = |attempt| fixture.launch(&fixture.spec(&format!("1-1-e1-a{attempt}"), script));
    thread::scope(|scope| {
        let threads: Vec<_> = (1..=8).map(|attempt| scope.spawn(move || launch(attempt))).collect();
        threads.into_iter().map(|thread| *thread.join().unwrap()).collect()
    })
}

/// Replaces the fixture's program with a script that runs `prologue` first.
fn wrap(fixture: &mut Fixture, prologue: &str) {
    let (path, dir) = (fixture.file("holdfast"), fixture.dir.path());
    let script = format!("#!/bin/sh\ncd {dir:?}\n{prologue}\nexec {:?} \"$@\"\n", program());
    // Written by a child, because a fork in another test could inherit a descriptor and make the file busy.
    let mut writer = Command::new("sh");
    let writer = writer.args(["-c", "printf %s \"$1\" >\"$0\""]).arg(&path).arg(script);
    assert!(writer.status().unwrap().success());
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
    fixture.launcher = Launcher::new(path, dir).unwrap();
}

#[test]
fn forked_supervisors_look_like_any_other_and_outlive_their_server() {
    let mut fixture = Fixture::new();
    wrap(&mut fixture, "case $2 in -*) echo $$ >>servers; esac");
    let script = "readlink /proc/self/fd/0; ls /proc/self/fd; echo end; exec sleep 1000";
    let supervisors = burst(&fixture, script);
    let servers = fs::read_to_string(fixture.file("servers")).unwrap();
    for server in servers.lines().map(|pid| pid.parse().unwrap()) {
        wait_until("the server to exit", || arguments(server).is_empty().then_some(()));
    }
    let found = find_orphans(fixture.launcher.dir(), "no-such-cgroup", &BTreeSet::new());
    assert_eq!(found.len(), supervisors.len());
    let mut outputs = BTreeSet::new();
    for mut supervisor in supervisors {
        let dir = supervisor.dir().to_str().unwrap();
        assert_eq!(arguments(supervisor.identity().pid)[1..], ["supervise", dir]);
        let run = supervisor.run().to_owned();
        outputs.insert(wait_until("the output", || {
            Some(fixture.output(&run)).filter(|output| output.ends_with("end\n"))
        }));
        assert_eq!(supervisor.send(None).unwrap().phase, Phase::Running);
        let _ = supervisor.send(Some(RunRequest::Kill));
        fixture.exit(&run);
    }
    // The first launch uses no server, so the others have inherited no descriptor from one.
    assert_eq!(outputs.len(), 1, "{outputs:?}");
    assert!(outputs.first().unwrap().starts_with("/dev/null\n"));
    fixture.wait_for_nothing_left();
}

#[test]
fn every_run_starts_once_if_the_binary_has_no_fork_server() {
    let mut fixture = Fixture::new();
    wrap(&mut fixture, "case $2 in -*) touch rejected; exit 1; esac");
    let supervisors = burst(&fixture, "echo ran; exec sleep 1000");
    assert!(fixture.file("rejected").exists());
    for supervisor in supervisors {
        let output = || Some(fixture.output(supervisor.run())).filter(|output| !output.is_empty());
        assert_eq!(wait_until("the output", output), "ran\n");
    }
}
