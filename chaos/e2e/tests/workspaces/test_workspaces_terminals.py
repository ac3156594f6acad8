"""A terminal is greeted, warned before its workspace stops, and told why it closed."""

import re
import subprocess
import threading
import time
from contextlib import contextmanager

from cluster import TIMEOUT, Cluster, wait
from tenancy import await_sandboxes, configure
from test_workspaces_ssh import User


class Terminal:
    def __init__(self, process):
        self.process, self.text = process, ""
        self.reader = threading.Thread(target=self.read)
        self.reader.start()

    def read(self):
        while data := self.process.stdout.read(4096):
            self.text += data.decode(errors="replace")

    def type(self, line):
        self.process.stdin.write(f"{line}\n".encode())

    def shows(self, pattern):
        try:
            return wait(lambda: re.search(pattern, self.text), pattern)
        finally:
            print(self.text)

    def closed(self):
        self.process.wait(TIMEOUT)
        self.reader.join()
        return self.text.splitlines()


@contextmanager
def terminal(user, *args):
    """Opens a shell with OpenSSH, or with these arguments of `holdfast`."""
    argv = user.argv(*args) if args else ["ssh", "-F", "config", "-tt", "dev"]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    with subprocess.Popen(argv, bufsize=0, cwd=user.project, env=user.env, **pipes) as process:
        opened = Terminal(process)
        try:
            opened.type("echo rea''dy")
            opened.shows("ready")
            yield opened
        finally:
            process.kill()
            opened.reader.join()


def workspace(cluster, *flags):
    await_sandboxes(cluster)
    (user := User(cluster, "blue")).ok("workspace", "create", "dev", "1xh100", "--yes", *flags)
    user.configure("dev")
    return user


def login(user):
    return user.sh("ssh -tt dev", b"exit\n").stdout.decode()


def test_terminals_are_warned_of_expiry_and_told_of_a_stop():
    with Cluster() as cluster:
        cluster.add(*configure(cluster))
        user = workspace(cluster, "--for=10m", "--grace=2s")
        assert re.search(r"Holdfast workspace dev costs [\d.]+ \w+/h\r\nIt stops in 9m", login(user))
        for command in ("ssh dev 'sleep 3; echo hi'", "ssh -qtt dev echo hi", "echo echo hi | ssh -T dev"):
            done = user.sh(command)
            assert (done.stdout.strip(), done.stderr) == (b"hi", b"")
        user.sh("ssh dev touch .hushlogin")
        assert "costs" not in login(user)
        with (
            terminal(user) as one,
            terminal(user, "ssh", "-t", "dev") as two,
            terminal(user, "exec", "-t", "dev") as three,
        ):
            advice = r"holdfast: workspace dev stops in \dm\w*: its lease expires; extend it with `holdfast (.*)`"
            [command] = {each.shows(advice)[1] for each in (one, two, three)}
            user.ok(*command.split())
            user.ok("workspace", "stop", "dev")
            for each in (one, two, three):
                assert "a stop was requested; start it with `holdfast workspace start dev`" in "".join(
                    each.closed()[-2:]
                )
                assert each.text.count("holdfast: workspace dev stops in") == 1
        user.ok("workspace", "start", "dev", "--yes", "--for=12s")
        with terminal(user) as shell:
            assert "its lease expired" in "".join(shell.closed()[-2:])


def test_funds_limit_the_time_left():
    with Cluster() as cluster:
        cluster.add(*configure(cluster))
        user = workspace(cluster, "--grace=2s")
        rate = float(re.search(r"costs ([\d.]+)", login(user))[1])
        cluster.ok("credit", "limit", "blue", f"{rate * 2:.2f}")
        assert re.search(r"It stops in 1h5\dm: the funds", login(user))
        with terminal(user) as shell:
            cluster.ok("credit", "limit", "blue", f"{rate / 12:.2f}")
            shell.shows("holdfast: workspace dev stops in .*holdfast top-up")
            cluster.ok("credit", "limit", "blue", "prepaid")
            assert "funds ran out" in "".join(shell.closed()[-2:])


def test_typing_postpones_an_idle_stop():
    with Cluster() as cluster:
        (script := cluster.root / "faults").write_text("0s gpu0 idle")
        cluster.add(*configure(cluster)[:2], "--simulate=1xh100", "--simulate-script", script)
        user = workspace(cluster, "--grace=2s")
        with terminal(user) as shell:
            cluster.ok("health", "policy", "--idle-warn=1s", "--idle-release=8s")
            # Longer than an idle stop takes.
            for _ in range(22):
                shell.type("true")
                time.sleep(1)
            assert shell.process.poll() is None
            shell.text = ""
            shell.shows("stops in .*: its GPUs are idle")
            assert "its GPUs were idle" in "".join(shell.closed()[-2:])


def test_the_first_login_after_a_move_or_a_lost_node_says_so():
    with Cluster() as cluster:
        cluster.add(*(flags := configure(cluster)))
        await_sandboxes(cluster)
        user = workspace(cluster, "--grace=2s", "--failover-after=0s")
        worker = cluster.add(*flags, role="worker")
        await_sandboxes(cluster)
        assert "restarted" not in login(user)

        def runs_again():
            wait(lambda: user.cli("ssh", "dev", "true").returncode == 0, "the workspace to run")

        with terminal(user) as shell:
            user.ok("lease", "migrate", "dev")
            assert "workspace dev is restarting" in "".join(shell.closed()[-2:])
        runs_again()
        with terminal(user) as shell:
            assert re.search("It restarted .* a migration", shell.text) and "rolled back" not in shell.text
            assert "restarted" not in login(user)
            worker.power_off()
            assert "node was lost" in "".join(shell.closed()[-2:])
        runs_again()
        assert re.search(f"It restarted .* node {worker.name} was lost\r\nIts files were rolled back to", login(user))
