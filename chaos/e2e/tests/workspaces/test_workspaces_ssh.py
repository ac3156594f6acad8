"""OpenSSH's clients and rsync reach leases and workspaces whose images have no SSH server."""

import fcntl
import json
import os
import pty
import re
import shutil
import signal
import socket
import struct
import subprocess
import termios
from contextlib import ExitStack, contextmanager

import pytest

from cluster import HOST, TIMEOUT, Cluster, wait
from services import call
from tenancy import Tenant, await_sandboxes, configure

IDLE = "trap exit TERM; sleep 3600 & wait"
# The voter terminates every SSH connection, so sessions on the worker are relayed.
ON_VOTER, ON_WORKER = ("--zone", "a"), ("--zone", "b")


@pytest.fixture(scope="module")
def pair():
    with Cluster() as cluster:
        cluster.add(*(flags := configure(cluster)))
        cluster.add(*flags, role="worker")
        await_sandboxes(cluster)
        yield cluster


class User(Tenant):
    def open(self, *flags, gpus="1xh100"):
        """Starts the lease `box`, and configures ssh for it."""
        self.cluster.reaches(lease := self.start(IDLE, "--name", "box", *flags, gpus=gpus), "active")
        self.configure("box")
        return lease

    def configure(self, *args):
        (self.project / "config").write_text(self.ok("ssh-config", *args))

    def sh(self, script, stdin=b"", code=0):
        """Runs a local shell command, without Holdfast's variables."""
        tools = "".join(f'{tool}() {{ command {tool} -F config "$@"; }}; ' for tool in ("ssh", "scp", "sftp"))
        argv = ["bash", "-ec", tools + script]
        done = subprocess.run(
            argv,
            cwd=self.project,
            env={"PATH": self.env["PATH"]},
            input=stdin,
            capture_output=True,
            timeout=TIMEOUT,
            check=False,
        )
        assert done.returncode == code, done.stderr
        return done

    def remote(self, script):
        return self.sh("ssh box sh -e", script.encode()).stdout.decode()

    @contextmanager
    def session(self, *args, stdin=subprocess.PIPE):
        argv = ["ssh", "-F", "config", *args]
        with subprocess.Popen(
            argv, cwd=self.project, stdin=stdin, stdout=subprocess.PIPE, stderr=subprocess.PIPE
        ) as process:
            try:
                yield process
            finally:
                process.kill()

    def keygen(self, name, *flags):
        call("ssh-keygen", "-q", "-N", "", "-f", self.project / name, *(flags or ["-t", "ed25519"]))

    def plain(self, node, login, key, command="true", code=0):
        """Logs in at one node with no configuration but the published host key."""
        published = json.loads(self.cluster.http("GET", "/v1/ssh", token=self.token)[1])
        (self.project / "known").write_text(f"* {published['host_key']}\n")
        options = f"-Fnone -oBatchMode=yes -oUserKnownHostsFile=known -oIdentitiesOnly=yes -i {key} -p {port_of(node)}"
        done = self.sh(f"command ssh {options} {login}@{HOST} '{command}'", code=code)
        return (done.stdout + done.stderr).decode()


def port_of(node):
    return wait(lambda: (node.cluster.view()[node.name].get("host") or {}).get("ssh"), "an SSH port")["port"]


@pytest.fixture
def user(pair):
    pair.reset()
    return User(pair, f"t{next(pair.numbers)}")


@pytest.mark.parametrize("zone", [ON_VOTER, ON_WORKER])
def test_commands_get_their_streams_environment_and_exit_code(user, image_archive, zone):
    user.open("--image", image_archive, "--env", "GREETING=hello", *zone)
    done = user.sh("ssh box 'echo $GREETING $PWD; echo oops >&2; exit 7'", code=7)
    assert (done.stdout, done.stderr) == (b"hello /workspace\n", b"oops\n")
    data = os.urandom(24 << 20)
    assert user.sh("ssh -oRekeyLimit=8M box 'sleep 1; cat' | (sleep 2; cat)", data).stdout == data
    # More input arrives while the command writes and does not read.
    late = "for i in $(seq 30); do head -c 60000 /dev/zero; done; sleep 2; echo"
    assert user.sh(f"({late}) | ssh box head -c 200000000 /dev/zero | wc -c").stdout == b"200000000\n"
    done = user.cli("ssh", "box", "--", "cat; echo $GREETING;", "exit 9", stdin=b"\xff\0")
    assert (done.returncode, done.stdout) == (9, b"\xff\0hello\n")


def test_a_stalled_channel_holds_its_writer_back_and_no_other_channel(user):
    user.open(*ON_WORKER)
    with user.session("-M", "-S", "master", "box", "echo up; head -c 190000000 /dev/zero; touch done") as stalled:
        assert stalled.stdout.readline() == b"up\n"
        user.sh("ssh -S master box 'sleep 5; test ! -e done'")
        assert len(stalled.stdout.read()) == 190_000_000


@pytest.mark.parametrize("in_image", [True, False])
def test_a_terminal_resizes_and_leaves_background_processes_running(user, debian, in_image):
    path = "/opt/conda/bin:/usr/bin:/bin"
    user.open(*(["--image", debian] if in_image else []), "--env", f"PATH={path}", *ON_WORKER)
    ours, theirs = pty.openpty()
    with (
        os.fdopen(ours, "wb", 0) as keyboard,
        os.fdopen(theirs, "rb") as terminal,
        user.session("box", stdin=terminal) as shell,
    ):

        def value(expression):
            keyboard.write(f'echo "<"="{expression}"=">"\n'.encode())
            return next(found[1] for line in shell.stdout if (found := re.search(rb"<=(.*)=>", line))).decode()

        assert value("$PATH").startswith(path)
        if in_image:
            assert value("$(bash -lc 'echo $PATH')") == path
        fcntl.ioctl(ours, termios.TIOCSWINSZ, struct.pack("4H", 50, 132, 0, 0))
        shell.send_signal(signal.SIGWINCH)
        wait(lambda: value("$(stty size)") == "50 132", "the new size")
        keyboard.write(b"nohup sleep 600 & echo $! >first; sleep 1; exit 3\n")
        assert shell.wait(20) == 3
    user.sh("ssh box 'nohup sleep 600 >/dev/null 2>&1 & echo $! >second'")
    with user.session("-tt", "box", "echo $$; exec sleep 600") as dropped:
        pid = int(dropped.stdout.readline())
    wait(lambda: user.remote(f"kill -0 {pid} || echo gone"), "the hangup")
    user.remote("kill -0 $(cat first); kill -0 $(cat second)")


def test_tmux_outlives_its_terminal_and_unix_sockets_are_forwarded(user, pair):
    user.open()
    server = "import socket; s = socket.socket(socket.AF_UNIX); s.bind('/tmp/s'); s.listen(); s.accept()[0].send(b'hi')"
    user.sh("ssh box 'cat >server.py'", server.encode())
    user.sh("TERM=xterm ssh -tt box tmux new -d /usr/bin/python3 server.py")
    wait(lambda: user.remote("tmux has; ls /tmp/s || true"), "the server")
    with user.session(f"-L{HOST}:{(port := next(pair.ports))}:/tmp/s", "box", "echo up; cat") as tunnel:
        assert tunnel.stdout.readline() == b"up\n"
        with socket.create_connection((HOST, port), TIMEOUT) as client:
            assert client.makefile().read() == "hi"


def listing(root):
    found = {path.relative_to(root): path.stat() for path in root.rglob("*")}
    return {
        path: (stat.st_mode, int(stat.st_mtime), (root / path).is_file() and (root / path).read_bytes())
        for path, stat in found.items()
    }


def make_tree(root):
    (root / "a dir/empty").mkdir(parents=True)
    for name, size, mode in [("big", 3 << 20, 0o644), ("a dir/数据 1", 5, 0o755), ("none", 0, 0o400)]:
        (root / name).write_bytes(os.urandom(size))
        (root / name).chmod(mode)
    for path in root.rglob("*"):
        os.utime(path, (10**9, 10**9))
    return listing(root)


@pytest.mark.parametrize("protocol", ["-O", "-s"])
def test_scp_works_in_busybox(user, image_archive, protocol):
    user.open("--image", image_archive, *ON_WORKER)
    tree, scp = make_tree(user.project / "tree"), f"scp {protocol}"
    user.sh(f"{scp} -rp tree box:copy; {scp} -rp box:~/copy back; mkdir some; {scp} 'box:copy/b*' some")
    assert listing(user.project / "back") == tree
    assert [path.name for path in (user.project / "some").iterdir()] == ["big"]
    assert user.sh(f"echo short >big; {scp} big box:copy; ssh box cat copy/big").stdout == b"short\n"
    assert b"No such file" in user.sh(f"{scp} box:absent .", code=1).stderr
    assert b"/holdfast/big" in user.sh(f"{scp} big box:/holdfast/", code=1).stderr


def test_sftp_has_the_users_view_and_permissions(user, pair):
    user.open("--volume", f"{pair.root}/shared:/workspace/data")
    (private := pair.root / "shared/private").write_text("root's")
    private.chmod(0o600)
    (marker := pair.root / "marker").write_text("the host's")
    batch = "put config data/a\nrename data/a data/b\nchmod 640 data/b\nln -s data/b link\n"
    batch += "ln data/b data/c\nrm data/c\nmkdir d\nrmdir d\ndf\nls -l\nget link"
    assert re.search(rb"\nlrwx.* link\n", user.sh("sftp -b - box", batch.encode()).stdout)
    assert (user.project / "link").read_text() == (pair.root / "shared/b").read_text() != ""
    mode, owner, uid = user.remote("stat -c '%a %u' data/b; id -u").split()
    assert (mode, owner) == ("640", uid)
    assert b"Permission denied" in user.sh("scp box:data/private .", code=1).stderr
    assert b"No such file" in user.sh(f"scp box:{marker} .", code=1).stderr
    user.sh(r"mkdir raw; echo 1 >raw/$'\xff'; echo 2 >raw/$'\xfe'")
    user.sh("scp -r raw box: && scp -r box:raw got && diff -r raw got")


@pytest.mark.parametrize("trusted", ["true", "false"])
def test_rsync_and_scp_work_without_an_image(user, pair, trusted):
    pair.ok("tenant", "set", user.name, f"--trusted={trusted}")
    user.open(*ON_WORKER)
    tree = make_tree(user.project / "tree")
    user.sh("export RSYNC_RSH='ssh -F config'; rsync -a tree box:; rsync -a box:tree/ one; scp -rp box:tree two")
    assert listing(user.project / "one") == listing(user.project / "two") == tree


@pytest.mark.parametrize("zone", [ON_VOTER, ON_WORKER])
def test_ports_are_forwarded_both_ways(user, pair, image_archive, zone):
    lease = user.open("--image", image_archive, *zone)
    user.remote("echo served >index.html; busybox httpd -p 8000 >/dev/null 2>&1")
    local, socks = next(pair.ports), next(pair.ports)
    forwards = [f"-L{HOST}:{local}:localhost:8000", f"-D{HOST}:{socks}", f"-R9000:{HOST}:{local}"]
    with user.session("-oExitOnForwardFailure=yes", *forwards, "box", "echo up; cat") as tunnel:
        assert tunnel.stdout.readline() == b"up\n"
        # Only the container can resolve its own host name.
        for target in [f"{HOST}:{local}", *(f"-x socks5h://{HOST}:{socks} {host}:8000" for host in (HOST, lease))]:
            assert user.sh(f"curl -sS {target}").stdout == b"served\n"
        assert user.remote(f"for i in 1 2 3 4; do busybox wget -qO- http://{HOST}:9000 & done; wait") == "served\n" * 4
        # That port is open only on the host's loopback.
        for host in (HOST, lease):
            assert b"refused" in user.sh(f"ssh -W {host}:{local} box", code=255).stderr
        user.sh(f"ssh -oExitOnForwardFailure=yes {forwards[2]} box true", code=255)


def test_every_node_and_key_type_reaches_every_rank(user, pair):
    lease = user.open("--nodes", 2, gpus="2xh100")
    for kind, bits in [("ed25519", 256), ("ecdsa", 256), ("ecdsa", 384), ("ecdsa", 521), ("rsa", 3072)]:
        user.keygen(key := f"{kind}-{bits}", "-t", kind, "-b", str(bits))
        user.ok("ssh-key", "create", f"{key}.pub")
        assert user.sh(f"ssh-keygen -lf {key}").stdout.split()[1].decode() in user.ok("ssh-key", "list")
        for rank, node in enumerate(pair.nodes):
            assert user.plain(node, f"{lease}+{user.name}+{rank}", key, "hostname") == f"{lease}-{rank}\n"
    assert "ranks 0 to 1" in user.plain(node, f"box+{user.name}+2", key, code=255)
    assert "NAME+TENANT" in user.plain(node, "root", key, code=255)
    assert "host_key" not in pair.view()["n1"]["host"]["ssh"]


def test_another_tenant_learns_nothing(user, pair):
    lease, other, node = user.open(), User(pair, "other"), pair.nodes[0]
    other.keygen("key")
    other.ok("ssh-key", "add", "key.pub", "--name", "theirs")
    for tenant, expected in [(user.name, "Permission denied"), ("other", "no workspace or running lease")]:
        [seen] = {
            other.plain(node, f"{name}+{tenant}", "key", code=255).replace(name, "")
            for name in ("box", lease, "absent")
        }
        assert expected in seen
    assert user.fails("ssh-key", "list", "--tenant", "other")[0] == 77
    assert "theirs" not in user.ok("--json", "events", "--after", "0")


def test_unusable_keys_are_rejected_before_they_are_sent(user, pair):
    user.keygen("key")
    user.keygen("weak", "-t", "rsa", "-b", "1024")
    user.sh("cat key.pub key >both; ssh-keygen -ef key >rfc; (echo -n 'restrict '; cat key.pub) >options; touch empty")
    reasons = {
        "key": "private key",
        "both": "private key",
        "weak.pub": "not 1024",
        "rfc": "ssh-keygen -i",
        "options": "without options",
        "empty": "found 0",
    }
    with socket.create_server((HOST, 0)) as silent:
        for name, reason in reasons.items():
            code, text = user.fails("--address", f"{HOST}:{silent.getsockname()[1]}", "ssh-key", "add", name)
            assert (code, reason in text) == (64, True), text
    status, text = pair.http(
        "POST", "/v1/ssh-keys", {"public_key": (user.project / "key").read_text()}, token=user.token
    )
    assert (status, "private key" in text, "BEGIN" in text) == (422, True, False)


@pytest.mark.parametrize("how", ["key", "token", "tenant"])
def test_revocation_closes_sessions_and_rejects_logins(user, pair, how):
    user.open(*ON_WORKER)
    [key] = json.loads(user.ok("--json", "ssh-key", "list"))["keys"]
    command, closed, rejected = {
        "key": (["ssh-key", "delete", key["fingerprint"], "--tenant", user.name], b"was removed", b"Permission denied"),
        "token": (["token", "revoke", key["token"]], b"was removed", b"Permission denied"),
        "tenant": (["tenant", "suspend", user.name], b"suspended", b"suspended"),
    }[how]
    with user.session("-N", "-M", "-S", "master", "box") as master:
        wait((user.project / "master").exists, "the login")
        with user.session("-S", "master", "box", "echo up; cat") as shell:
            assert shell.stdout.readline() == b"up\n"
            pair.ok(*command)
            assert master.wait(10) == 255 and shell.wait(10) != 0
        assert closed in master.stderr.read()
    assert rejected in user.sh("ssh box true", code=255).stderr


def test_a_taken_port_is_replaced_and_connections_without_a_login_are_limited():
    with Cluster() as cluster, socket.create_server((HOST, 0)) as taken, ExitStack() as stack:
        node = cluster.add(*configure(cluster, settings=f"ssh.port = {taken.getsockname()[1]}"))
        address = (HOST, port_of(node))
        (user := User(cluster, "blue")).keygen("key")
        user.ok("ssh-key", "add", "key.pub")
        clients = [stack.enter_context(socket.create_connection(address, TIMEOUT)) for _ in range(256)]
        assert all(client.recv(100).startswith(b"SSH-2.0-") for client in clients)
        assert "no workspace" in user.plain(node, "absent+blue", "key", code=255)
        clients[0].settimeout(1)
        assert clients[0].recv(100) == b""
        assert {client.recv(100) for client in clients} == {b""}


def test_a_workspaces_entry_outlives_its_node(image_archive):
    with Cluster() as cluster:
        cluster.add_voters(*configure(cluster))
        await_sandboxes(cluster)
        user = User(cluster, "blue")

        def published():
            return json.loads(cluster.http("GET", "/v1/ssh", token=user.token)[1])["addresses"]

        wait(lambda: len(published()) == 3, "every voter to have the host key")
        first = next(index for index, node in enumerate(cluster.nodes) if published()[0] == f"{HOST}:{port_of(node)}")
        user.ok("workspace", "create", "box", "1xh100", "--image", image_archive, "--zone", "abc"[first], "--yes")
        assert f"ssh -p {port_of(cluster.nodes[first])} box+blue@{HOST}" in user.ok("workspace", "show", "box")
        user.configure()
        user.sh("echo kept >note; scp note box:")
        user.ok("workspace", "stop", "box")
        assert b"holdfast workspace start box" in user.sh("ssh box true", code=255).stderr
        assert "holdfast workspace start box" in user.fails("ssh", "box")[1]
        cluster.nodes[first].power_off()
        shutil.rmtree(cluster.nodes[first].data)
        user.ok("workspace", "start", "box", "--zone", "abc"[first - 1], "--yes")
        assert user.remote("cat note") == "kept\n"
        # An entry that knew only the lost node asks the API for the others.
        user.sh("sed -i '/ProxyCommand/s/,.*//' config")
        assert user.remote("cat note") == "kept\n"
