"""One probe and the same SSH requests, under Podman with OpenSSH's server and under Holdfast.

Every difference must belong to a row of the manual's table, and every row must still be a difference.
"""

import asyncio
import json
import os
import re
import shlex
import subprocess
from pathlib import Path

import asyncssh
import pytest

from cluster import TIMEOUT
from lab import inside, ip
from podman import USER, Podman
from services import call
from tenancy import Tenant
from workspace import Workspace

MANUAL = Path(__file__).parents[4] / "docs/containers.md"
# The first cell of each row of that table, and the facts that it covers.
ROWS = {
    "`HOME` is `/workspace`": r".*/variables: (HOME|PWD)",
    "More variables": r".*/variables: ((HOLDFAST|CUDA|PET|MASTER|TORCH)_\w+|NODE_RANK|PYTHONUNBUFFERED|LANG|PATH|USER"
    r"|XDG_CACHE_HOME)|(command|login)/variables: (FROM_IMAGE|HOSTNAME)",
    "Owners above 65,535 are not applied": r".*/owners: owner \d{5,}",
    "No `mknod`, raw sockets or new namespaces": r".*/commands: (mknod|raw socket|unshare)",
    "Setuid programs work only in the image's directories": r".*/(commands: setuid in /tmp|mounts: /tmp flags)",
    "Larger limits, and executable `/dev/shm`": r".*/(limits: (NOFILE|OFILE|NPROC)|mounts: /dev(/shm)? (size|flags))",
    "No core dumps, and a higher OOM score": r".*/(limits: CORE|commands: oom score)",
    "Process 1 is hidden": r".*/commands: pid 1",
    "On one node, the host name is `127.0.0.1`": r".*/(names: (own address|reverse lookup)|commands: hostname -i)",
    "`ssh` exits with 137 for a killed command": r"request/killed command",
    "An SSH command gets SIGHUP when its connection closes": r"request/disconnect",
    "The end of a terminal's input is Ctrl-D": r"request/end of a terminal's input",
    "A client's locale applies only if the workload has it": r"request/missing locale",
    "SSH has no compression or `break`, and does not notice a closed pipe": r"request/(compression|closed pipe)",
}
# Podman sets the first two, PAM the third, and Python the last if LANG is unset.
NOT_DOCKERS = r"(job|image's command)/variables: (container|TERM)|.*/variables: (MOTD_SHOWN|LC_CTYPE)"
# What the reference must report, so that two broken probes do not count as equal.
EXPECTED = {
    "debuggers: py-spy": "train",
    "debuggers: gdb": "1",
    "user: one home": True,
    "names: own address": True,
    "commands: image's cache": "weights\nweights",
    "commands: image's data": "words\nwords",
    "owners: tar x of 1234567890": 0,
}

# Shell commands on the client, whose output and exit code are compared.
REQUESTS = {
    "exit code": "ssh box 'exit 7'",
    "streams": "echo in | ssh box 'cat; echo err >&2' 2>&1 | sort",
    "binary data": "head -c 1M /dev/zero | ssh box cat | sha256sum",
    "missing command": "ssh box no-such-command",
    "killed command": "ssh box 'kill -KILL $$'",
    "directory": "ssh box 'test $PWD = $HOME'",
    "terminal": "ssh -tt box 'echo $TERM; test -t 0' </dev/null 2>/dev/null",
    "terminal after the input ends": "ssh -tt box 'sleep 1; echo done' </dev/null 2>/dev/null",
    "no terminal": "echo 'test -t 0 || echo none' | ssh -T box 2>/dev/null | tail -n 1",
    "env": "ssh -o SetEnv='LC_TIME=POSIX OTHER=1' box 'echo $LC_TIME:$OTHER'",
    "bashrc of a command": "ssh box 'sed -i \"1i export RC=read\" ~/.bashrc'; ssh box 'echo $RC; sed -i 1d ~/.bashrc'",
    "bashrc of a login": "ssh box 'echo alias probe=\\\"echo ali\\'\\'ased\\\" >>~/.bashrc'; "
    "printf 'probe\\nexit\\n' | ssh -tt box 2>/dev/null | grep -o aliased; ssh box sed -i '\\$d' .bashrc",
    "client configuration": "ssh box 'mkdir -p ~/.ssh; echo Port 77 >~/.ssh/config; ssh -G x | grep ^port'",
    "agent": "ssh-agent sh -c 'ssh-add -q agent-key; ssh -A -F $CONFIG box ssh-add -l' | cut -d ' ' -f 3-",
    "no agent": "ssh box 'echo ${SSH_AUTH_SOCK-none}'",
    "background process": "ssh box 'nohup sleep 31 >/dev/null 2>&1 &'; ssh box pkill -c -xf \"'sleep 31'\"",
    "scp": "scp -qp agent-key.pub box:a && scp -qO box:a b && cmp agent-key.pub b",
    "sftp": "printf 'mkdir s\\nput b s/f\\nchmod 640 s/f\\nln -s f s/l\\nln s/f s/h\\nrename s/h s/f2\\ndf\\n' | "
    "sftp -qb - box >/dev/null && ssh box stat -c \"'%N %a %h'\" 's/*'",
    "rsync with a large owner": "mkdir -p up; touch up/f; chown -R 1234567890:1234500513 up; "
    'rsync -a -e "ssh -F $CONFIG" up box: && ssh box ls up',
    "git": "git init -q repo; git -C repo -c user.name=a -c user.email=a@b commit -qm m --allow-empty; "
    'ssh box git init -q --bare r.git; git -C repo -c core.sshCommand="ssh -F $CONFIG" push -q box:r.git HEAD:main',
    "multiplexing": "ssh -fMN -S master box; ssh -S master box echo shared; ssh -S master -O exit box 2>/dev/null",
    "compression": "ssh -vC box true 2>&1 | grep -o 'compression: [a-z]*' | sort -u",
    "closed pipe": "timeout 3 ssh -F $CONFIG box yes | head -n 1; echo ${PIPESTATUS[0]}",
    "disconnect": "mkfifo up.pipe; command ssh -F $CONFIG box 'echo; exec sleep 62' >up.pipe & read <up.pipe; kill $!; "
    "ssh box \"sleep 2; pkill -c -xf 'sleep 62'\"",
    "end of a terminal's input": "ssh -tt box timeout --foreground 3 cat",
    "missing locale": "ssh -o SetEnv=LC_TIME=xx_XX box 'echo $LC_TIME'",
    "unknown subsystem": "ssh -s box nothing",
}


async def requests_of_a_library(config, options):
    """The requests that OpenSSH's client cannot send, or sends only from a terminal."""
    facts, echo = {}, "import socket; s = socket.socket({}); s.connect({!r}); print(s.recv(9).decode())"
    proxy = re.search(r"^proxycommand (.*)", call("ssh", "-G", "-F", config, "box"), re.MULTILINE)
    options |= {"proxy_command": ["sh", "-c", proxy[1].replace("%h", "box")]} if proxy else {}
    async with asyncssh.connect("box", config=[config], known_hosts=None, **options) as connection:

        async def signalled(script, send, **options):
            process = await connection.create_process(f"exec python3 -uc {shlex.quote(script)}", **options)
            await process.stdout.readline()
            send(process)
            done = await process.wait()
            return done.stdout.strip(), done.returncode

        async def output(command, **options):
            return (await connection.run(command, **options)).stdout.strip()

        def greet(reader, writer):
            writer.write(b"hello")
            writer.close()

        async def remote_port():
            listener = await connection.start_server(lambda *_: greet, "localhost", 0)
            return await output(f'python3 -c "{echo.format("", ("localhost", listener.get_port()))}"')

        async def remote_socket():
            await connection.start_unix_server(lambda: greet, "/tmp/remote.sock")
            return await output(f'python3 -c "{echo.format("socket.AF_UNIX", "/tmp/remote.sock")}"')

        async def local(family, address, connect):
            script = f"import socket; s = socket.socket({family}); s.bind({address!r}); s.listen(); print(); "
            process = await connection.create_process(f"python3 -uc \"{script}s.accept()[0].send(b'hello')\"")
            await process.stdout.readline()
            return (await (await connect())[0].read()).decode()

        async def created_read_only():
            async with connection.start_sftp_client() as sftp:
                await (await sftp.open("lock", asyncssh.FXF_READ | asyncssh.FXF_CREAT)).close()
                return await sftp.exists("lock")

        waits = "import os, signal, time; {}; print(); time.sleep(20)"
        handles = waits.format("signal.signal(signal.SIG{}, lambda *_: (print({}), os._exit(3)))")
        modes = {asyncssh.PTY_ECHO: 0, asyncssh.PTY_VERASE: 8}
        for name, request in {
            "signal": signalled(waits.format("pass"), lambda process: process.terminate()),
            "handled signal": signalled(handles.format("USR1", 1), lambda process: process.send_signal("USR1")),
            "window change": signalled(
                handles.format("WINCH", "os.get_terminal_size()"),
                lambda process: process.change_terminal_size(100, 30),
                term_type="xterm",
            ),
            "Ctrl-C": signalled(
                handles.format("INT", 2), lambda process: process.stdin.write("\x03"), term_type="vt100"
            ),
            "terminal modes": output(
                "stty -a | grep -oE -- '-?echo |; erase = ..|rows [0-9]+'",
                term_type="xterm",
                term_size=(90, 20),
                term_modes=modes,
            ),
            "remote port": remote_port(),
            "remote socket": remote_socket(),
            "local port": local("", ("127.0.0.1", 8123), lambda: connection.open_connection("localhost", 8123)),
            "local socket": local(
                "socket.AF_UNIX", "/tmp/l.sock", lambda: connection.open_unix_connection("/tmp/l.sock")
            ),
            "file created read-only": created_read_only(),
        }.items():
            try:
                facts[name] = await asyncio.wait_for(request, 30)
            except (asyncssh.Error, asyncssh.ChannelListenError, TimeoutError) as error:
                facts[name] = type(error).__name__
    return facts


def facts_in(output):
    return json.loads(re.search(r"FACTS (\{.*\})", output)[1])


def over_ssh(config, directory, **library_options):
    directory.mkdir()
    call("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", "laptop", "-f", directory / "agent-key")

    def client(script):
        tools = "".join(f'{tool}() {{ command {tool} -F $CONFIG "$@"; }}; ' for tool in ("ssh", "scp", "sftp"))
        env = {"PATH": os.environ["PATH"], "TERM": "xterm", "CONFIG": str(config)}
        options = {"stdin": subprocess.DEVNULL, "capture_output": True, "text": True, "timeout": TIMEOUT}
        done = subprocess.run(["bash", "-c", tools + script], cwd=directory, env=env, check=False, **options)
        return done.stdout, done.returncode

    return {
        "command": facts_in(client("ssh box python3 /probe.py")[0]),
        "login": facts_in(client("echo 'python3 /probe.py; exit' | ssh -tt box")[0]),
        "request": {name: client(script) for name, script in REQUESTS.items()}
        | asyncio.run(requests_of_a_library(config, library_options)),
    }


@pytest.fixture(scope="module")
def reference(miniforge, tmp_path_factory):
    podman = Podman(tmp_path_factory.mktemp("podman"))
    image, limits = podman.load(miniforge), ("--memory=1024m", "--cpus=1")
    with inside(None):
        ip("link set lo up")
        with podman.sshd(image, *limits) as config:
            facts = over_ssh(config, podman.root / "client", username=USER)
        facts["image's command"] = facts_in(call(*podman.run_argv(*limits, image)))
        facts["job"] = facts_in(call(*podman.run_argv(*limits, image, "python3", "/probe.py")))
    return facts


@pytest.fixture(scope="module")
def holdfast(cluster, miniforge):
    tenant, flags = Tenant(cluster, "probed"), ("--image", miniforge, "--zone=a", "--memory=1GiB", "--cpu=1")
    Workspace(tenant, "box").do("create", "1xh100", *flags)
    (config := tenant.project / "config").write_text(tenant.ok("ssh-config", "box"))
    facts = over_ssh(config, cluster.root / "client")
    run = ("run", "1xh100", "--for=1h", "--yes", "--no-upload", *flags)
    facts["image's command"] = facts_in(tenant.ok(*run))
    facts["job"] = facts_in(tenant.ok(*run, "--", "python3", "/probe.py"))
    return facts


@pytest.fixture(scope="module")
def differences(reference, holdfast):
    pairs = {
        f"{way}/{name}": (facts.get(name), holdfast[way].get(name))
        for way, facts in reference.items()
        for name in sorted({*facts, *holdfast[way]})
    }
    print(f"{len(pairs)} facts compared")
    return {name: pair for name, pair in pairs.items() if pair[0] != pair[1]}


def test_the_reference_does_what_users_expect(reference):
    for way in ("command", "login", "image's command", "job"):
        assert {name: reference[way][name] for name in EXPECTED} == EXPECTED
    assert reference["request"]["agent"] == ("laptop (ED25519)\n", 0)
    assert reference["request"]["signal"] == ("", -15)


def test_every_difference_is_in_the_manual(differences):
    listed = re.compile("|".join([*ROWS.values(), NOT_DOCKERS]))
    assert not "\n".join(f"{name}: {pair}" for name, pair in differences.items() if not listed.fullmatch(name))


def test_every_row_of_the_manual_is_a_difference(differences):
    table = MANUAL.read_text().split("## Differences from Docker")[1].split("\n## ")[0]
    assert re.findall(r"^\| (.+?) \|", table, re.MULTILINE)[2:] == list(ROWS)
    assert [row for row, pattern in ROWS.items() if not any(re.fullmatch(pattern, name) for name in differences)] == []
