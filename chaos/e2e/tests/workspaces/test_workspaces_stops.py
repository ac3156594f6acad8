"""What a stop does to the programs on a workspace's terminals, and what stops a workspace from inside."""

import os
import subprocess
import time
from contextlib import ExitStack, contextmanager

import pytest

from cluster import Cluster, wait
from tenancy import Tenant, await_sandboxes, configure
from workspace import FREQUENT_SNAPSHOTS, Workspace

GRACE_S = 60
# It prints while it saves, which fails on a closed terminal, and counts its signals.
TRAIN = """
import pathlib, signal, sys, time
signals = []
signal.signal(signal.SIGTERM, lambda *_: signals.append(1))
pathlib.Path(f"ready/{sys.argv[1]}").touch()
while not signals:
    time.sleep(0.05)
time.sleep(2)
print("saving", flush=True)
pathlib.Path(f"saved/{sys.argv[1]}").write_text(f"{len(signals)}\\n")
"""
PYTHON = "/usr/bin/python3 train.py"
NEXT = "touch saved/next-line"
# Commands that are typed into a tmux window each.
TYPED = {
    "prompt": f"{PYTHON} prompt; {NEXT}",
    "background": f"{PYTHON} background &",
    "orphan": f"({PYTHON} orphan &)",
    "pipeline": f"{PYTHON} pipeline | tee log",
    "nested": f"""zsh -fic 'dash -ic "{PYTHON} nested; {NEXT}"; {NEXT}'""",
    "script": f"""script -qc 'bash -ic "{PYTHON} script; {NEXT}"' /dev/null""",
    "spawned": f"""/usr/bin/python3 -c 'import pty; pty.spawn("{PYTHON} spawned".split())'""",
}
DETACHED = {
    "pane": f"tmux new -d '{PYTHON} pane; {NEXT}'",
    "trap": f"""tmux new -d bash -c 'trap "exit" TERM; {PYTHON} trap & wait'""",
    "screen": f"SCREENDIR=$HOME/screens screen -dm sh -c '{PYTHON} screen; {NEXT}'",
    "dtach": f"dtach -n socket {PYTHON} dtach",
}
# The host's own command must never run, so the test first checks which file the name leads to.
GUARDED = 'grep -q "Holdfast workspace" "$(command -v shutdown)" && shutdown'


# The script's own output is discarded, so a message can only have come through the terminal.
WARNED = "/usr/local/bin/shutdown +9 >/dev/null; sleep 1; /usr/local/bin/shutdown"


@pytest.fixture(scope="module")
def cluster():
    with Cluster() as cluster:
        cluster.add(*configure(cluster, workloads=FREQUENT_SNAPSHOTS))
        await_sandboxes(cluster)
        yield cluster


@pytest.fixture
def create(cluster, request):
    with ExitStack() as stack:

        def create(kind, *command):
            trust = ["--trusted"] if kind == "process" else []
            image = ["--image", request.getfixturevalue("debian")] if kind == "image" else []
            dev = Workspace(Tenant(cluster, f"t{os.urandom(4).hex()}", *trust))
            dev.do("create", "1xh100", f"--grace={GRACE_S}s", *image, *command)
            stack.callback(dev.do, "stop")
            (dev.tenant.project / "train.py").write_text(TRAIN)
            dev.tenant.ok("cp", "train.py", "dev:")
            dev.sh("mkdir ready saved; touch .zshrc")
            return dev

        yield lambda kind, *command: create(kind, "--env=TMUX_TMPDIR=" + private_tmp(kind, cluster), *command)


def private_tmp(kind, cluster):
    """A directory for tmux's socket. A plain process would otherwise share the server of the host's user."""
    return str(cluster.root) if kind == "process" else "/tmp"


@contextmanager
def terminal(dev, typed, *args):
    outer, inner = os.openpty()
    env = dev.tenant.env | {"TERM": "xterm"}
    with subprocess.Popen(dev.tenant.argv(*args), env=env, stdin=inner, stdout=inner, stderr=inner) as client:
        try:
            os.write(outer, typed.encode())
            yield
        finally:
            client.kill()
            os.close(outer)
            os.close(inner)


def type_into_tmux(dev, typed, shell="bash"):
    window = dev.sh(f"tmux new -d -P {shell}").strip()
    dev.tenant.ok("exec", "dev", "--", "tmux", "send-keys", "-t", window, typed, "Enter")
    return window


def await_ready(dev, names):
    for name in names:
        wait(lambda name=name: name in dev.sh("ls ready").split(), f"{name} to start")


def stop_and_start(dev):
    began = time.monotonic()
    dev.do("stop")
    assert time.monotonic() - began < GRACE_S / 3, "the stop outlasted the work"
    dev.do("start")


def saves(dev):
    return dict(line.split(":") for line in dev.sh("cd saved; grep -H -c '^1$' * || :").split())


@pytest.mark.parametrize("kind", ["sandbox", "process"])
def test_work_on_any_terminal_gets_one_signal_and_its_grace_period(create, kind):
    dev = create(kind)
    for typed in TYPED.values():
        type_into_tmux(dev, typed)
    dev.sh("; ".join(DETACHED.values()))
    suspended = type_into_tmux(dev, f"{PYTHON} suspended")
    names = [*TYPED, *DETACHED, "suspended", "ssh", "exec", "attached"]
    with (
        terminal(dev, f"{PYTHON} ssh; {NEXT}\n", "ssh", "dev"),
        terminal(dev, "", "exec", "dev", "--", "sh", "-c", f"{PYTHON} exec; {NEXT}"),
        terminal(dev, f"tmux new '{PYTHON} attached'\n", "ssh", "dev"),
    ):
        await_ready(dev, names)
        dev.sh(f"tmux send-keys -t {suspended} C-z")
        stop_and_start(dev)
    assert saves(dev) == dict.fromkeys(names, "1")


@pytest.mark.parametrize("kind", ["sandbox", "process"])
def test_idle_shells_are_hung_up_and_save_their_history(create, kind):
    dev = create(kind)
    dev.sh("echo 'HISTFILE=~/history-zsh SAVEHIST=9' >.zshrc")
    type_into_tmux(dev, "HISTFILE=~/history-tmux; touch ready/tmux")
    type_into_tmux(dev, "touch ready/zsh", "zsh")
    type_into_tmux(dev, "touch ready/dash", "dash")
    type_into_tmux(dev, f"HISTFILE=~/history-busy; {PYTHON} busy")
    with terminal(dev, "bash\nHISTFILE=~/history-nested; touch ready/nested\n", "ssh", "dev"):
        await_ready(dev, ["tmux", "zsh", "dash", "busy", "nested"])
        stop_and_start(dev)
    for name in ("tmux", "zsh", "busy", "nested"):
        assert name in dev.sh(f"cat history-{name}")


@pytest.mark.parametrize("kind", ["image", "sandbox", "process"])
def test_shutdown_stops_a_workspace_gently(create, kind):
    dev = create(kind)
    if kind != "image":
        # An absolute path, or the PATH of a login shell, must not lead to the host's command either.
        for path in dev.sh("ls /usr/sbin/shutdown /usr/sbin/poweroff /usr/sbin/halt /usr/sbin/reboot || :").split():
            assert dev.sh(f"grep -c 'Holdfast workspace' {path}") == "1\n"
    for flags, error in [("-r now", "cannot restart itself"), ("23:00", "now or +MINUTES"), ("-k", "not supported")]:
        code, message = dev.tenant.fails("exec", "dev", "--", "sh", "-c", f"{GUARDED} {flags}")
        assert (code, error in message) == (1, True)
    assert "stops in 5 min" in dev.sh(f"{GUARDED} -h +5")
    assert "cancelled" in dev.sh(f"{GUARDED} -c")
    dev.sh(f"setsid {PYTHON} other >/dev/null 2>&1 &")
    await_ready(dev, ["other"])
    if kind == "image":
        dev.sh("printf '#!/bin/sh\\nexit 1\\n' >/usr/sbin/shutdown; chmod +x /usr/sbin/shutdown")
        dev.tenant.cli("ssh", "dev", "sudo shutdown now")
    else:
        dev.tenant.cli("exec", "dev", "--", "tmux", "new", "-d", f"sh -lc '{GUARDED}'")
    view = dev.reaches("stopped")
    assert (view["stopped_because"], view["lease"]["end_reason"]) == ("`shutdown` was run inside it", "completed")
    dev.do("start")
    assert saves(dev) == {"other": "1"}
    copy = dev.tenant.cli("run", "1xh100", "--for=1m", "--yes", "--from=dev", "--", "sh", "-c", GUARDED)
    assert b"only a workspace" in copy.stdout + copy.stderr


def test_a_move_during_the_grace_period_does_not_undo_a_shutdown(tenant, image_archive):
    (dev := Workspace(tenant)).do("create", "1xh100", "--image", image_archive, "--grace=60s")
    saver = "trap 'sleep 8; exit' TERM; touch /tmp/ready; while :; do sleep 1; done"
    dev.sh(f'setsid sh -c "{saver}" >/dev/null 2>&1 & until [ -e /tmp/ready ]; do sleep 0.1; done')
    assert b"shutdown was run" in tenant.cli("exec", "-t", "dev", "--", "sh", "-c", WARNED).stdout
    tenant.ok("lease", "migrate", "dev")
    assert dev.reaches("stopped")["lease"]["epoch"] == 2
    dev.do("start")
    assert dev.sh("sleep 2; echo running") == "running\n"


@pytest.mark.parametrize("kill", ["pkill sh", "kill -9 -1"])
def test_killing_processes_leaves_a_workspace_running(create, kill):
    dev = create("image")
    lease = dev.view()["last_lease"]
    for _ in range(2):
        dev.tenant.cli("exec", "dev", "--", "bash", "-c", kill)
    assert dev.saved()["state"] == "running"
    assert (dev.sh("echo alive"), dev.view()["last_lease"]) == ("alive\n", lease)
    stop_and_start(dev)


def test_a_workspace_still_ends_with_its_own_command(create):
    dev = create("image", "--", "sh", "-c", "trap 'exit 0' TERM; sleep 600 & wait")
    dev.tenant.cli("exec", "dev", "--", "pkill", "sh")
    assert dev.reaches("stopped")["stopped_because"] == "its main process exited"
    dev.do("start", "--", "sleep", "600")
    dev.tenant.cli("exec", "dev", "--", "poweroff")
    assert dev.reaches("stopped")["lease"]["end_reason"] == "completed"
