"""OpenSSH's clients and rsync reach leases and workspaces whose images have no SSH server."""

import asyncio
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
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import asyncssh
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

    def library(self, script):
        """Runs a coroutine function with an AsyncSSH connection to `box`."""
        self.keygen("library")
        self.ok("ssh-key", "create", "library.pub")
        options = {"username": f"box+{self.name}", "client_keys": [self.project / "library"], "known_hosts": None}

        async def connected(port):
            async with asyncio.timeout(TIMEOUT), asyncssh.connect(HOST, port, config=None, **options) as connection:
                await script(connection)

        asyncio.run(connected(port_of(self.cluster.nodes[0])))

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


@pytest.fixture(params=["image", "sandbox", "process"])
def box(request, user, pair, debian):
    """A user whose lease is of each kind."""
    pair.ok("tenant", "set", user.name, f"--trusted={str(request.param == 'process').lower()}")
    user.open(*(["--image", debian] if request.param == "image" else []), *ON_WORKER)
    return user


def test_a_session_has_sshds_variables_terminal_and_signals(box):
    assert box.sh("ssh -tt box 'sleep 1; echo hi'").stdout == b"hi\r\n"
    assert box.sh("ssh box 'echo x >/dev/stderr; cat /dev/stdin'", b"in").stdout == b"in"
    assert box.sh("ssh box 'kill -KILL $$'", code=137).stdout == b""
    assert box.ok("exec", "-t", "box", "stty", "size") == "24 80\r\n"
    assert [box.cli("exec", "box", program).returncode for program in ("absent", "/etc/passwd")] == [127, 126]

    async def script(connection):
        variables = {"LC_TERMINAL": (odd := "it's $HOME\n`x`"), "OTHER": "1"}
        command = 'printf %s "$LC_TERMINAL|$OTHER|$SSH_TTY|$SSH_CONNECTION|$SSH_CLIENT"'
        done = await connection.run(command, env=variables)
        ours, theirs = connection.get_extra_info("sockname")[1], connection.get_extra_info("peername")[1]
        assert done.stdout == f"{odd}|||{HOST} {ours} {HOST} {theirs}|{HOST} {ours} {theirs}"
        locales = {"LANG": "xx_YY.UTF-8", "LC_CTYPE": "UTF-8", "LC_TIME": "POSIX", "LC_PAPER": "C.UTF-8"}
        done = await connection.run('echo "$LANG|$LC_CTYPE|$LC_TIME|$LC_PAPER"', env=locales)
        assert (done.stdout, done.stderr) == ("C.UTF-8||POSIX|C.UTF-8\n", "")
        done = await connection.run("env | grep -c ^LC_N[0-9]", env={f"LC_N{number}": "1" for number in range(200)})
        assert done.stdout == "128\n"
        modes = {asyncssh.PTY_ECHO: 0, asyncssh.PTY_VERASE: 8, asyncssh.PTY_VINTR: 255, asyncssh.PTY_IUTF8: 1}
        command = 'stty -a; test "$(tty)" = "$SSH_TTY" && test -O "$SSH_TTY" && echo $TERM >/dev/tty'
        done = await connection.run(command, term_type="vt100", term_size=(99, 33), term_modes=modes, check=True)
        for setting in ("rows 33; columns 99", "erase = ^H", "intr = <undef>", " -echo ", "vt100"):
            assert setting in done.stdout
        assert "iutf8" in done.stdout.split()
        # The signal reaches the whole group, also after the end of input and before the command has started.
        process = await connection.create_process("sleep 600; true", stdin=asyncssh.DEVNULL)
        process.terminate()
        assert (await process.wait()).returncode == -signal.SIGTERM
        process = await connection.create_process("trap 'exit 5' USR2; echo up; sleep 600 & wait")
        await process.stdout.readline()
        process.send_signal("USR2")
        assert (await process.wait()).returncode == 5
        # A signal that the client did not send is an exit code.
        for name, code in (("SEGV", 139), ("TERM", 143)):
            done = await connection.run(f"kill -{name} $$")
            assert (done.exit_status, done.exit_signal) == (code, None)

    box.library(script)
    with box.session("box", "echo $$; exec sleep 600") as dropped:
        pid = int(dropped.stdout.readline())
    wait(lambda: box.remote(f"kill -0 {pid} || echo gone"), "the hangup")


def test_a_terminal_ends_with_its_input(box):
    for command in ("", "bash", "sh"):
        output = box.sh(f"ssh -tt box {command}", b"sleep 1\necho $((6 * 7))%; (exit 3)\n", code=3).stdout
        assert b"42%" in output and b"^@" not in output
    assert box.sh("ssh -tt box 'sleep 1; wc -c; wc -c'", b"abc").stdout == b"abc3\r\n0\r\n"


def test_the_agent_is_forwarded_for_one_session(box):
    box.keygen("key", "-t", "ed25519", "-C", "for-git")
    # A request for the agent's keys, as the image has no ssh-add.
    (box.project / "ask.py").write_text(
        "import os, socket; path = os.environ['SSH_AUTH_SOCK']; found = os.stat(path)\n"
        "assert (found.st_mode & 0o777, found.st_uid) == (0o600, os.getuid())\n"
        "for _ in range(3):\n"
        "    (s := socket.socket(socket.AF_UNIX)).connect(path); s.send(bytes([0, 0, 0, 1, 11]))\n"
        "    assert s.recv(999).endswith(b'for-git')\n"
        "print(path)"
    )
    for client in (["ssh", "-F", "config"], box.argv("ssh"), box.argv("exec")):
        argv = ["ssh-agent", "sh", "-c", 'ssh-add -q key && "$@" -A box /usr/bin/python3 <ask.py', "sh", *client]
        path = subprocess.check_output(argv, cwd=box.project, env=box.env, timeout=TIMEOUT, text=True).strip()
        wait(lambda path=path: box.remote(f"test -e $(dirname {path}) || echo gone"), "the socket's removal")
    assert box.remote("echo ${SSH_AUTH_SOCK-none}") == "none\n"


def test_git_clones_through_the_agent_and_sockets_and_x11_are_forwarded(user, pair):
    user.open(*ON_WORKER)
    user.keygen("key")
    user.ok("ssh-key", "create", "key.pub")
    # The lease is also the Git server, reached through a remote forward.
    clone = f"""git init -q origin; git -C origin -c user.name=a -c user.email=a@b commit -q --allow-empty -m first
        export GIT_SSH_COMMAND='ssh -oStrictHostKeyChecking=no'
        git clone -q ssh://box+{user.name}@127.0.0.1:2222/workspace/origin copy
        git -C copy log --format=%s"""
    forward = f"-R2222:{HOST}:{port_of(pair.nodes[0])}"
    done = user.sh(f"ssh-agent sh -c 'ssh-add -q key; ssh -AF config {forward} box sh -e'", clone.encode())
    assert done.stdout == b"first\n"
    # The remote socket leads to the local agent, and can be forwarded again once it is gone.
    listed = "ssh -F config -oExitOnForwardFailure=yes -R $1:$SSH_AUTH_SOCK box SSH_AUTH_SOCK=$1 ssh-add -l"
    for _ in range(2):
        assert b"ED25519" in user.sh(f"ssh-agent sh -c 'ssh-add -q key; {listed}' sh /tmp/forwarded").stdout
        wait(lambda: user.remote("test -e /tmp/forwarded || echo gone"), "the socket's removal")
    user.sh(f"ssh-agent sh -c '{listed}' sh /holdfast/denied", code=255)
    # ssh passes a connection on only if it presents the cookie.
    client = """import os, socket, struct, subprocess
cookie = bytes.fromhex(subprocess.getoutput('xauth list $DISPLAY').split()[-1])
s = socket.create_connection(('127.0.0.1', 6000 + int(float(os.environ['DISPLAY'].split(':')[1]))))
s.sendall(struct.pack('<cxHHHHxx20s', b'l', 11, 0, 18, 16, b'MIT-MAGIC-COOKIE-1') + cookie); print(s.recv(9))"""
    with socket.create_server((HOST, 0)) as server, ThreadPoolExecutor() as threads:
        server.settimeout(TIMEOUT)
        command = f"DISPLAY={HOST}:{server.getsockname()[1] - 6000} ssh -Y box /usr/bin/python3"
        done = threads.submit(user.sh, command, client.encode())
        with server.accept()[0] as display:
            assert b"MIT-MAGIC-COOKIE-1" in display.recv(99)
            display.send(b"screen")
            assert done.result().stdout == b"b'screen'\n"


def test_sftp_has_opensshs_flags_and_extensions(user, debian):
    user.open("--image", debian)
    (user.project / "big").write_bytes(data := os.urandom(3 << 20))
    batch = "put big\ncp big copy\nln -s big link\nchown -h 1 link\nls -l\nget copy"
    listed = user.sh("sftp -b - box", batch.encode()).stdout.decode()
    assert re.search(r"lrwxrwxrwx .* daemon +root .* link\n", listed), listed
    assert (user.project / "copy").read_bytes() == data
    assert user.sh("ssh box 'echo hi >/bin/note'; scp box:~bin/note .; cat note").stdout == b"hi\n"

    async def script(connection):
        async with connection.start_sftp_client() as sftp:
            async with await sftp.open("lock", asyncssh.FXF_READ | asyncssh.FXF_CREAT) as lock:
                assert (await lock.statvfs()).namemax == 255
            listed = {entry.filename: entry.longname for entry in await sftp.readdir()}
            assert re.fullmatch(r"lrwxrwxrwx +1 daemon +root +3 .* link", listed["link"])
            with pytest.raises(asyncssh.SFTPError):
                await sftp.open("lock", asyncssh.FXF_READ | asyncssh.FXF_CREAT | asyncssh.FXF_EXCL)

    user.library(script)


def test_installing_an_entry_changes_no_other_host(user):
    user.open()
    user.env["HOLDFAST_CONFIG"] = f"{user.env['HOME']}/.config/holdfast"
    user.env["HOME"] = str(home := user.project / "home")
    config, included = home / ".ssh/config", user.project / "included"
    included.write_text("Host *\n  ProxyJump bastion\n")
    defaults = b"Host *\n  User me\n  PubkeyAuthentication no\n  HostKeyAlgorithms rsa-sha2-512\n"

    def settings(file):
        return [user.sh(f"command ssh -GF {file} {host}").stdout for host in ("other", "work")]

    user.ok("ssh-config", "box", "--install")
    assert config.stat().st_mode & 0o777 == 0o600
    config.unlink()
    config.symlink_to(target := user.project / "dotfile")
    for own in (
        defaults,
        b"User me\nPort 2200\nHost work\n  HostName work.test",
        f"Include {included}\nMatch all\n  User me\n".encode(),
        b"\xef\xbb\xbf# \xd6\xd0\r\n" + defaults.replace(b"\n", b"\r\n"),
    ):
        (user.project / "before").write_bytes(own.removeprefix(b"\xef\xbb\xbf"))
        target.write_bytes(own)
        target.chmod(0o400)
        user.ok("ssh-config", "box", "--install")
        once = target.read_bytes()
        user.ok("ssh-config", "box", "--install")
        assert (target.read_bytes(), target.stat().st_mode & 0o777, config.is_symlink()) == (once, 0o400, True)
        assert settings(config) == settings("before")
        user.sh(f"command ssh -F {config} box true")
    included.write_text("Host box\n  HostName mine.test\n")
    for own in (f"Include {included}\n", "Match originalhost box\n  HostName mine.test\n"):
        target.write_text(own)
        assert b"hides your own `Host box`" in user.cli("ssh-config", "box", "--install").stderr
    for own, is_warned in ((defaults, True), (b"Host work\n  User me\n", False)):
        target.write_bytes(own)
        assert (b"--install" in user.cli("ssh-config", "box").stderr) == is_warned


def test_a_keys_comment_may_have_any_encoding(user):
    for encoding, comment in [("gbk", "张三@电脑"), ("cp1252", "José")]:
        user.keygen(encoding)
        key = (user.project / f"{encoding}.pub").read_text().split()[:2]
        (user.project / f"{encoding}.pub").write_text(" ".join([*key, comment]), encoding)
        user.ok("ssh-key", "create", f"{encoding}.pub")
        assert key[1] in user.ok("--json", "ssh-key", "list")
        user.ok("ssh-key", "delete", f"{encoding}.pub")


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
