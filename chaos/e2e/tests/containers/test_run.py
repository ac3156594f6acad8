"""`run`, `exec`, `cp`, `port-forward`, sessions and secrets, as a sandboxed tenant uses them."""

import fcntl
import json
import os
import pty
import re
import select
import shlex
import shutil
import socket
import struct
import subprocess
import termios
import urllib.request
from contextlib import contextmanager

import pytest

from cluster import TIMEOUT, wait
from services import call
from tenancy import Tenant, run_args

TRAIN = """
step=$(cat $HOLDFAST_CHECKPOINT_DIR/state-*/step 2>/dev/null || echo 0)
echo "epoch $HOLDFAST_EPOCH from step $step with ${#HF_TOKEN} secret letters as $USER ($(id -u)) on $(cat /marker)"
mkdir -p out && echo "weights of epoch $HOLDFAST_EPOCH" >out/model.pt
if [ $step = 0 ]; then
    mkdir $HOLDFAST_CHECKPOINT_DIR/tmp && echo 7 >$HOLDFAST_CHECKPOINT_DIR/tmp/step
    mv $HOLDFAST_CHECKPOINT_DIR/tmp $HOLDFAST_CHECKPOINT_DIR/state-7
else
    touch $HOLDFAST_CHECKPOINT_DIR/state-7/owned && echo writable
fi
until [ -e finish ]; do sleep 0.1; done
"""


class Terminal:
    def __init__(self, fd, process):
        self.fd, self.process, self.screen = fd, process, ""

    def type(self, text):
        os.write(self.fd, text.encode())

    def expect(self, text):
        while text not in self.screen:
            assert select.select([self.fd], [], [], TIMEOUT)[0], self.screen
            try:
                self.screen += os.read(self.fd, 4096).decode(errors="replace")
            except OSError:
                pytest.fail(f"no {text!r} in {self.screen!r}")
        before, self.screen = self.screen.split(text, 1)
        return before

    def resize(self, rows, columns):
        fcntl.ioctl(self.fd, termios.TIOCSWINSZ, struct.pack("HHHH", rows, columns, 0, 0))


@contextmanager
def terminal(tenant, *args):
    ours, theirs = pty.openpty()
    argv = ["setsid", "--ctty", "--wait", *tenant.argv(*args)]
    process = subprocess.Popen(argv, env=tenant.env, cwd=tenant.project, stdin=theirs, stdout=theirs, stderr=theirs)
    os.close(theirs)
    try:
        yield Terminal(ours, process)
    finally:
        os.close(ours)
        process.wait(TIMEOUT)


def elsewhere(tenant, lease):
    """Flags that reach a lease through a node that does not run it."""
    tenant.cluster.reaches(lease, "active")
    own = tenant.cluster.node_of(lease)
    return ["--address", next(node for node in tenant.cluster.nodes if node is not own).address]


def test_run_exec_and_cp_work_through_a_node_kill(tenant, rental, image):
    rental.ok("image", "add", "pytorch", image, "--compute-capability", "9.0")
    tenant.ok("secret", "set", "HF_TOKEN", stdin=b"hf_12345\n")
    (tenant.project / "train.py").write_text(TRAIN)
    flags = shlex.split("8xh100 --for 2h --image pytorch --secret HF_TOKEN --checkpoints --output out --yes --detach")
    first = rental.nodes[0]
    # The node that received the upload is the one that dies.
    lease = tenant.ok("--address", first.address, "run", *flags, "--prefer=zone:a=9", "--", "torchrun", "train.py")
    lease = lease.strip()
    shutil.rmtree(tenant.project)
    tenant.project.mkdir()
    rental.prints(lease, "epoch 1 from step 0 with 8 secret letters as root (0) on base")
    wait(lambda: rental.checkpoints(lease), "a checkpoint")
    assert rental.node_of(lease) is first
    first.power_off()

    rental.prints(lease, "epoch 2 from step 7 with 8 secret letters", "writable")
    with terminal(tenant, "exec", lease, "--", "bash") as shell:
        shell.type("cat out/model.pt; exit 5\n")
        shell.expect("weights of epoch 2")
        assert shell.process.wait(TIMEOUT) == 5
    tenant.ok("cp", f"{lease}:out/model.pt", ".")
    assert (tenant.project / "model.pt").read_text() == "weights of epoch 2\n"

    tenant.finish(lease)
    assert rental.reaches(lease, "ended")["exit_code"] == 0
    first.start()
    wait(lambda: rental.view()[first.name]["status"] == "ready", "the first node")
    rental.node_of(lease).power_off()
    tenant.ok("cp", f"{lease}:out", "replicated")
    assert (tenant.project / "replicated/model.pt").read_text() == "weights of epoch 2\n"


def test_an_upload_honours_ignore_files_and_sends_only_changes(tenant):
    files = {"a.py": "1", "data/big.bin": "x", "data/keep.bin": "2", "x.log": "x", ".git/HEAD": "x", "é dir/.rc": "3"}
    files |= {".gitignore": "*.bin\n", ".holdfastignore": "*.log\n!keep.bin\n", "tool": "#!/bin/sh\necho ran"}
    for name, text in files.items():
        (tenant.project / name).parent.mkdir(exist_ok=True)
        (tenant.project / name).write_text(text)
    (tenant.project / "tool").chmod(0o755)
    (tenant.project / "link").symlink_to("a.py")
    (tenant.project / "empty").mkdir()
    (tenant.project / "weights").write_bytes(os.urandom(9 << 20))
    listed = tenant.run("./tool; cat link; echo; find . ! -type d -o -empty; touch empty/new").split("\n")
    kept = [".gitignore", ".holdfastignore", "a.py", "data/keep.bin", "empty", "link", "tool", "weights", "é dir/.rc"]
    assert listed[:2] == ["ran", "1"]
    assert sorted(listed[2:-1]) == [f"./{name}" for name in kept]

    (tenant.project / "a.py").write_text("changed")
    again = tenant.cli(*run_args("cat a.py; wc -c <weights"))
    assert again.stdout == b"changed9437184\n"
    assert b", 7 B new)" in again.stderr


@pytest.mark.parametrize("trusted", ["false", "true"])
def test_the_standard_streams_are_exact_and_separate(tenant, rental, trusted):
    rental.ok("tenant", "set", tenant.name, f"--trusted={trusted}")
    data = os.urandom(5 << 20)
    result = tenant.cli(*run_args(r"printf 'e\377' >&2; cat /dev/stdin; exit 3", "--quiet"), stdin=data)
    assert (result.returncode, result.stderr, result.stdout == data) == (3, b"e\xff", True)
    lease = tenant.start("echo out; sleep 0.2; echo err >&2")
    rental.reaches(lease, "ended")
    assert (tenant.ok("logs", lease), tenant.ok("logs", lease, "--stream", "stderr")) == ("out\nerr\n", "err\n")


def test_a_job_file_and_variables(tenant):
    (tenant.project / ".env").write_text("A=file\nB='two words'\n")
    job = 'gpus = "1xh100"\nfor = "5m"\nenv_file = ".env"\ncommand = "echo $A $B $C $D"\n[env]\nC = 3\nD = "file"'
    (tenant.project / "job.toml").write_text(job)
    tenant.env["D"] = "shell"
    assert tenant.ok("run", "-f", "job.toml", "-y", "-e", "D") == "file two words 3 shell\n"


def test_an_oversized_upload_is_rejected_at_once(tenant, rental):
    with (tenant.project / "dataset").open("wb") as sparse:
        sparse.truncate(1 << 40)
    code, error = tenant.fails(*run_args("true"))
    assert code == 64 and "limit is 10" in error and "dataset" in error and ".holdfastignore" in error
    huge = {"path": "x", "mode": 0o644, "chunks": [{"digest": "0" * 64, "bytes": 1 << 31}] * 6}
    assert rental.http("POST", "/v1/uploads", {"entries": [huge]}, token=tenant.token)[0] == 413
    status, text = rental.http("POST", "/v1/uploads", {"entries": [{"path": "../x", "mode": 0}]}, token=tenant.token)
    assert status == 400 and "without `..`" in text


@pytest.mark.parametrize("trusted", ["false", "true"])
def test_exec_has_the_workloads_environment_and_a_real_terminal(tenant, rental, trusted):
    rental.ok("tenant", "set", tenant.name, f"--trusted={trusted}")
    lease = tenant.start("echo here >file; exec sleep 3600", "-e", "A=1")
    via = elsewhere(tenant, lease)
    data = os.urandom(3 << 20)
    piped = tenant.cli(*via, "exec", lease, "--", "sh", "-c", "cat; cat file >&2; echo $A >&2; exit 9", stdin=data)
    assert (piped.returncode, piped.stderr, piped.stdout == data) == (9, b"here\n1\n", True)
    assert tenant.fails("exec", lease, "--", "no-such-program")[0] == 127

    with terminal(tenant, *via, "exec", lease) as shell:
        shell.type("echo $(tty | cut -c1-9)-ok\n")
        shell.expect("/dev/pts/-ok")
        shell.resize(33, 111)
        shell.type('until [ "$(stty size)" = "33 111" ]; do sleep 0.1; done; echo resized$A\n')
        shell.expect("resized1")
        shell.type("sh -c 'echo started$A; exec sleep 3601'\n")
        shell.expect("started1")
        shell.type("\x03")
        shell.expect("^C")
        shell.type("echo code$?; sh -c 'echo again$A; exec sleep 3602'\n")
        shell.expect("code130")
        shell.expect("again1")
    running = ["exec", lease, "--", "sh", "-c", "cat /proc/[0-9]*/cmdline; true"]
    wait(lambda: not re.search("sleep.3602", tenant.ok(*running)), "the hangup to end the command")

    other = Tenant(rental, f"{tenant.name}-other")
    assert other.fails("exec", lease, "true")[0] == other.fails("cp", f"{lease}:file", ".")[0] == 65
    tenant.ok("release", lease)
    rental.reaches(lease, "ended")
    code, error = tenant.fails("exec", lease, "--", "true")
    assert code == 65 and f"{lease} has ended" in error


def test_revoking_a_token_closes_its_terminal(tenant, rental):
    lease = tenant.start("exec sleep 3600")
    with terminal(tenant, "exec", lease) as shell:
        shell.type("echo answer$((6 * 7))\n")
        shell.expect("answer42")
        [token] = [one for one in rental.json("token", "list")["tokens"] if one.get("tenant") == tenant.name]
        rental.ok("token", "revoke", token["id"])
        shell.expect("revoked")


def test_cp_copies_both_ways_and_follows_no_symlink(tenant, rental):
    data = rental.nodes[0].data
    links = f"ln -s {data}/identity keys; ln -s {data}/identity/ca.key key; ln -s {rental.root}/shared victim"
    lease = tenant.start(f"{links}; echo ready; exec sleep 3600", "--checkpoint-dir", "runs/ckpt")
    via = elsewhere(tenant, lease)
    rental.prints(lease, "ready")
    (tenant.project / "in/deep").mkdir(parents=True)
    (tenant.project / "in/deep/blob").write_bytes(blob := os.urandom(3 << 20))
    for source, target in [("in", ""), ("in", "renamed"), ("in/.", "merged"), ("in/deep/blob", "runs/ckpt/")]:
        tenant.ok(*via, "cp", source, f"{lease}:{target}")
    found = tenant.ok("exec", lease, "sh", "-c", "find . /holdfast/checkpoints -name blob -writable | sort").split()
    here = ["./in/deep/blob", "./merged/deep/blob", "./renamed/deep/blob", "./runs/ckpt/blob"]
    assert sorted(found) == [*here, "/holdfast/checkpoints/blob"]

    assert "symlinks are not followed" in tenant.fails("cp", f"{lease}:keys/ca.key", ".")[1]
    assert "symlinks are not followed" in tenant.fails("cp", "in", f"{lease}:victim/x")[1]
    assert "only paths in /workspace" in tenant.fails("cp", f"{lease}:../../identity/ca.key", ".")[1]
    assert "No such file" in tenant.fails("cp", f"{lease}:absent", ".")[1]
    assert not (rental.root / "shared/x").exists()
    tenant.ok("release", lease)
    rental.reaches(lease, "ended")
    tenant.ok(*via, "cp", f"{lease}:.", "back/")
    assert (tenant.project / "back/renamed/deep/blob").read_bytes() == blob
    assert (tenant.project / "back/key").is_symlink()


def test_a_forwarded_port_reaches_the_private_loopback(tenant, rental):
    (tenant.project / "page").write_bytes(page := os.urandom(2 << 20))
    lease = tenant.start("exec /usr/bin/python3 -m http.server --bind 127.0.0.1 8888")
    rental.prints(lease, "Serving HTTP")
    forward = rental.spawn(*elsewhere(tenant, lease), "port-forward", lease, "0:8888", "0:9", env=tenant.env)
    forward.expect("to port 9")
    served, closed = re.findall(r"127.0.0.1:(\d+)", forward.output())
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    for _ in range(3):
        assert direct.open(f"http://127.0.0.1:{served}/page", timeout=TIMEOUT).read() == page
    with socket.create_connection(("127.0.0.1", closed)) as refused:
        assert refused.recv(1) == b""
    forward.expect("cannot connect to port 9")


def test_ssh_works_through_proxy_command(tenant, rental):
    key = rental.root / f"{tenant.name}.key"
    call("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key)
    shutil.copy(f"{key}.pub", tenant.project / "authorized_keys")
    shutil.copy(shutil.which("sshd"), tenant.project)
    sshd = "$PWD/sshd -D -e -f /dev/null -p 2222 -h $PWD/host_key -o AuthorizedKeysFile=authorized_keys -o PidFile=none"
    lease = tenant.start(f"ssh-keygen -q -N '' -f host_key && exec {sshd}")
    rental.prints(lease, "Server listening")
    proxy = f"ProxyCommand={rental.binary} port-forward %h 2222 --stdio"
    options = ["-F", "none", "-i", key, "-o", proxy, "-oStrictHostKeyChecking=no", "-oUserKnownHostsFile=/dev/null"]
    argv = ["ssh", *options, f"{tenant.name}@{lease}", "tr a-z A-Z; pwd"]
    done = subprocess.run(argv, env=tenant.env, input=b"hi\n", capture_output=True, timeout=TIMEOUT, check=False)
    assert done.stdout == b"HI\n/workspace\n", done.stderr


def test_a_session_lasts_as_long_as_its_shell(tenant, rental):
    session = ["lease", "1xh100", "--for", "1h", "--kind", "session"]
    with terminal(tenant, *session) as shell:
        shell.expect("[y/N]")
        shell.type("y\n")
        shell.expect("$ ")
        shell.type("echo $HOLDFAST_LEASE-$((1 + 1)); exit 4\n")
        lease = re.findall(r"lease-\d+$", shell.expect("-2\r"))[0]
        shell.expect(f"Released {lease}")
        assert shell.process.wait(TIMEOUT) == 4
    assert rental.reaches(lease, "ended")["end_reason"] == "released"

    detached = tenant.ok(*session, "--yes", "--detach", "--", "bash").strip()
    assert tenant.ok("exec", detached, "sh", "-c", "sleep 1; echo alive") == "alive\n"
    assert tenant.ok(*session, "--yes", "--", "bash", stdin=b"echo piped") == "piped\n"


def test_a_secret_is_stored_nowhere_in_clear(tenant, rental):
    value = f"marker-{os.urandom(8).hex()}"
    tenant.ok("secret", "set", "TOKEN", stdin=f"{value}\n".encode())
    tenant.ok("secret", "set", "UNUSED=x")
    assert tenant.ok("secret", "list") == "TOKEN\nUNUSED\n"
    assert tenant.run(f'[ "$TOKEN" = "{value[:9]}""{value[9:]}" ] && echo "[$UNUSED]"', "--secret", "TOKEN") == "[]\n"
    rental.ok("cluster", "backup", rental.root / f"{tenant.name}.backup")
    assert value not in rental.ok("--json", "events")
    found = subprocess.run(["grep", "-rlF", "-D", "skip", value, rental.root], capture_output=True, check=False)
    assert found.stdout == b""

    other = Tenant(rental, f"{tenant.name}-other")
    assert other.ok("secret", "list") == ""
    assert "holdfast secret set" in other.fails(*run_args("true", "--secret", "TOKEN"))[1]
    assert other.fails("secret", "list", "--tenant", tenant.name)[0] == 77
    tenant.ok("secret", "remove", "TOKEN")
    assert json.loads(tenant.ok("--json", "secret", "list")) == {"secrets": ["UNUSED"]}
