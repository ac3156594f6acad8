"""The clients of other platforms, under Wine and QEMU, against a node on loopback."""

import os
import subprocess
from pathlib import Path

import pytest

from cluster import TIMEOUT, Cluster, wait
from test_release_files import ARM64, output, unpack

ALL_BYTES = bytes(range(256)) + b"\r\n\n"


@pytest.fixture(scope="module")
def cluster():
    with Cluster() as cluster:
        cluster.add("--simulate", "8xh100")
        yield cluster


class Laptop:
    """A renter's machine. `credentials` is where the manual says that they are saved."""

    def __init__(self, platform, home):
        # Wine decodes the host's file names by the locale.
        self.env = {"PATH": os.environ["PATH"], "HOME": str(home), "LANG": "C.UTF-8"}
        self.windows = platform.startswith("windows")
        if self.windows:
            self.env |= {name: value for name, value in os.environ.items() if name.startswith("WINE")}
            self.argv = ["wine", unpack(platform, home)]
            self.credentials = Path(self.env["WINEPREFIX"], "drive_c/users/root/AppData/Roaming/holdfast")
        else:
            self.argv = [*ARM64, unpack(platform, home)]
            self.credentials = home / ".config/holdfast"
        self.project = home

    def path(self, relative):
        """An absolute path in the project, as this platform writes it."""
        path = str(self.project / relative)
        return "Z:" + path.replace("/", "\\") if self.windows else path

    def cli(self, *args, stdin=b""):
        argv = [*self.argv, *args]
        return subprocess.run(
            argv, env=self.env, cwd=self.project, input=stdin, capture_output=True, timeout=TIMEOUT, check=False
        )

    def ok(self, *args, stdin=b""):
        done = self.cli(*args, stdin=stdin)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def write(self, files):
        for name, content in files.items():
            (path := self.project / name).parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(content)
            # Windows has no executable bit.
            path.chmod(0o755 if content.startswith(b"#!") and not self.windows else 0o644)

    def run(self, *args):
        return self.cli("run", "1xh100", "--for", "10m", "--yes", *args)


@pytest.fixture(scope="module", params=["windows-x86_64", "linux-arm64"])
def signed_in(request, cluster, tmp_path_factory):
    laptop = Laptop(request.param, tmp_path_factory.mktemp("home"))
    output("rm", "-rf", laptop.credentials)
    tenant = request.param.split("-")[0]
    cluster.ok("tenant", "create", tenant, "--trusted")
    invitation = cluster.json("token", "create", "--role", "tenant", "--tenant", tenant)["invitation"]
    laptop.ok("login", stdin=f"{invitation}\r\n".encode())
    return laptop


@pytest.fixture
def laptop(signed_in, tmp_path):
    signed_in.project = tmp_path
    return signed_in


def test_login_saves_the_credentials_where_the_manual_says(laptop):
    assert "token" in (saved := laptop.credentials / "credentials.toml").read_text()
    assert laptop.windows or saved.stat().st_mode & 0o077 == 0


def test_run_uploads_a_tree_and_executes_its_script(laptop):
    script = b"#!/bin/sh\nfind . -type f | sort; find . -type f -executable; cat src/deep/*; exit 3\n"
    laptop.write({"run.sh": script, "src/deep/a é.txt": b"deep\n", ".gitignore": b"*.log\r\n", "src/x.log": b""})
    done = laptop.run("--name", "tree", "--", "./run.sh")
    printed = "./.gitignore\n./run.sh\n./src/deep/a é.txt\n./run.sh\ndeep\n".encode()
    assert (done.returncode, done.stdout) == (3, printed), done.stderr
    assert laptop.ok("logs", "tree") == printed


def test_crlf_is_converted_only_in_scripts_and_only_where_it_is_native(laptop):
    script, data = b"#!/bin/sh\r\necho hello\r\n", b"a,b\r\n"
    laptop.write({"run.sh": script, "data.csv": data})
    done = laptop.run("--", "sh", "-c", "cat data.csv; " + ("./run.sh" if laptop.windows else "cat run.sh"))
    assert (done.returncode, done.stdout) == (0, data + (b"hello\n" if laptop.windows else script)), done.stderr
    assert (laptop.project / "run.sh").read_bytes() == script


def test_exec_and_cp_keep_every_byte(laptop):
    laptop.write({"data/sub/bytes": ALL_BYTES})
    assert laptop.run("--name", "box", "--no-upload", "--detach", "--", "sleep", "600").returncode == 0
    wait(lambda: laptop.cli("exec", "box", "true").returncode == 0, "the lease")
    assert laptop.ok("exec", "box", "cat", stdin=ALL_BYTES) == ALL_BYTES
    assert laptop.cli("exec", "box", "--", "sh", "-c", "exit 7").returncode == 7

    laptop.ok("cp", laptop.path("data"), "box:sent")
    assert laptop.ok("exec", "box", "cat", "sent/sub/bytes") == ALL_BYTES
    laptop.ok("cp", "box:sent", laptop.path("back"))
    assert (laptop.project / "back/sub/bytes").read_bytes() == ALL_BYTES
    laptop.ok("cp", "box:sent/sub/bytes", ".")
    assert (laptop.project / "bytes").read_bytes() == ALL_BYTES
    laptop.ok("release", "box")


def test_names_of_linux_come_back_or_are_reported(laptop):
    names = ["..\\up", "C:", "README", "a", "a\\b", "aux", "dot.", "q?*", "run 12:30"]
    make = 'mkdir odd both && cd odd && for name; do echo "$name" >"$name"; done; echo 1 >../both/A; echo 2 >../both/a'
    command = ["sh", "-c", f"{make}; sleep 600", "sh", *names]
    assert laptop.run("--name", "names", "--no-upload", "--detach", "--", *command).returncode == 0
    wait(lambda: laptop.cli("exec", "names", "test", "-s", "both/a").returncode == 0, "the files")
    laptop.ok("cp", "names:odd", ".")
    laptop.ok("cp", "odd", "names:back")
    laptop.ok("exec", "names", "diff", "odd", "back")
    assert len(list((laptop.project / "odd").iterdir())) == len(names)

    both = laptop.cli("cp", "names:both", ".")
    assert (both.returncode, b"both/a was not copied" in both.stderr) == ((69, True) if laptop.windows else (0, False))
    assert (laptop.project / "both/A").read_bytes() == b"1\n"
    laptop.ok("release", "names")


def test_paths_in_the_cluster_may_be_typed_as_the_shell_completes_them(laptop):
    def typed(path):
        return path.replace("/", "\\") if laptop.windows else path

    laptop.write({"run.sh": b"#!/bin/sh\nmkdir -p out/sub; echo saved >out/sub/file; test -d state/last\n"})
    flags = ["--name", "typed", "--output", typed("./out/"), "--checkpoint-dir", typed("./state/last")]
    done = laptop.run(*flags, "--", typed("./run.sh"))
    assert done.returncode == 0 and b"does not exist" not in done.stderr, done.stderr
    laptop.ok("cp", typed("typed:out/sub/file"), ".")
    assert (laptop.project / "file").read_bytes() == b"saved\n"


def test_a_nodes_command_says_where_it_runs(laptop):
    done = laptop.cli("init")
    assert done.returncode == 64 and b"`holdfast init` must run on a node" in done.stderr
