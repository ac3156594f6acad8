"""The files in $RELEASE: what they declare, and how they install."""

import json
import os
import re
import shutil
import subprocess
import sys
import tomllib
from contextlib import contextmanager
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from zipfile import ZipFile

import pytest

from cluster import HOST, TIMEOUT
from test_tutorials import Block, follow, renter_session

ROOT = Path(__file__).parents[4]
RELEASE = Path(os.environ["RELEASE"])
VERSION = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
ARM64 = ["qemu-aarch64-static", "-L", "/usr/aarch64-linux-gnu"]


def output(*argv, **options):
    done = subprocess.run(argv, capture_output=True, text=True, timeout=TIMEOUT, check=False, **options)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def wheel(tag):
    return RELEASE / f"holdfast-{VERSION}+cli-py3-none-{tag}.whl"


def unpack(platform, directory):
    """Unpacks a client archive, and returns the program."""
    [archive] = RELEASE.glob(f"holdfast-client-{VERSION}-{platform}.*")
    output(*(["unzip"] if archive.suffix == ".zip" else ["tar", "-xf"]), archive, cwd=directory)
    [program] = directory.glob(f"holdfast-client-{VERSION}-{platform}/holdfast*")
    return program


class Files(SimpleHTTPRequestHandler):
    """Serves files as a bucket does: without listings or index pages, and with + as a space."""

    def send_head(self):
        self.path = self.path.replace("+", "%20")
        return self.send_error(403) if self.path.endswith("/") else super().send_head()


@contextmanager
def serve(handler, directory):
    with ThreadingHTTPServer((HOST, 0), partial(handler, directory=directory)) as server:
        Thread(target=server.serve_forever, args=[0.05], daemon=True).start()
        try:
            yield f"http://{HOST}:{server.server_port}"
        finally:
            server.shutdown()


@contextmanager
def downloads(directory):
    """Serves the release, and an index with its dependencies and strangers' `holdfast`. Yields a renter's variables."""
    for path in Path(os.environ["DEPENDENCIES"]).iterdir():
        (project := directory / "index" / path.name.split("-")[0].replace("_", "-")).mkdir(parents=True)
        if project.name != "holdfast":
            shutil.copy(path, project)
    for version in (VERSION, "99.0"):
        with ZipFile(directory / f"index/holdfast/holdfast-{version}-py3-none-any.whl", "w") as stranger:
            info = f"holdfast-{version}.dist-info"
            stranger.writestr(f"{info}/METADATA", f"Metadata-Version: 2.1\nName: holdfast\nVersion: {version}\n")
            stranger.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
            stranger.writestr(f"{info}/RECORD", "")
    with serve(Files, RELEASE) as release, serve(SimpleHTTPRequestHandler, directory / "index") as index:
        yield {
            "RELEASE": release,
            "VERSION": VERSION,
            "PIP_INDEX_URL": index,
            "PIP_CONFIG_FILE": os.devnull,
            "PIP_NO_CACHE_DIR": "1",
            "PIP_DISABLE_PIP_VERSION_CHECK": "1",
            # pip asks rustc for its version, and rustup would then write to the home directory.
            "RUSTUP_HOME": str(directory / "rustup"),
            "PIPX_DEFAULT_BACKEND": "pip",
            "UV_DEFAULT_INDEX": index,
            "UV_NO_CONFIG": "1",
            "UV_PYTHON": sys.executable,
        }


def test_the_checksums_cover_every_file():
    checked = re.findall(r"(.*): OK", output("sha256sum", "--check", "--strict", "SHA256SUMS", cwd=RELEASE))
    assert {*checked, "SHA256SUMS", "index.html"} == {path.name for path in RELEASE.iterdir()}


@pytest.mark.parametrize(
    ("platform", "tag"),
    [
        ("linux-x86_64", "manylinux_2_28_x86_64"),
        ("linux-arm64", "manylinux_2_28_aarch64"),
        ("windows-x86_64", "win_amd64"),
    ],
)
def test_a_wheel_holds_the_archives_program_and_the_python_client(tmp_path, platform, tag):
    program = unpack(platform, tmp_path)
    with ZipFile(wheel(tag)) as contents:
        script = contents.getinfo(f"holdfast-{VERSION}+cli.data/scripts/{program.name}")
        assert contents.read(script) == program.read_bytes()
        assert script.external_attr >> 16 == program.stat().st_mode == 0o100755
        assert {"holdfast/__init__.py", "holdfast/py.typed"} <= set(contents.namelist())
        assert f"Tag: py3-none-{tag}\n" in contents.read(f"holdfast-{VERSION}+cli.dist-info/WHEEL").decode()


@pytest.mark.parametrize("cpu", ["x86_64", "aarch64"])
def test_auditwheel_confirms_the_linux_tag(cpu):
    report = json.loads(output("auditwheel", "show", "--json", wheel(f"manylinux_2_28_{cpu}")))
    assert int(re.fullmatch(rf"manylinux_2_(\d+)_{cpu}", report["overall_tag"])[1]) <= 28


@pytest.mark.parametrize(("architecture", "emulator"), [("amd64", []), ("arm64", ARM64)])
def test_a_package_needs_only_the_glibc_that_it_declares(tmp_path, architecture, emulator):
    package = RELEASE / f"holdfast_{VERSION}-1_{architecture}.deb"
    declared = output("dpkg-deb", "--show", "--showformat=${Package} ${Architecture} ${Depends}", package)
    assert declared == f"holdfast {architecture} libc6 (>= 2.28)"
    output("dpkg-deb", "--extract", package, tmp_path)
    for name in ("holdfast", "holdfast-chaos"):
        needs = output("readelf", "--dynamic", "--version-info", tmp_path / "usr/bin" / name)
        assert max(map(int, re.findall(r"Name: GLIBC_2\.(\d+)", needs))) <= 28
        for library in re.findall(r"Shared library: \[(.*)\]", needs):
            assert re.match(r"ld-linux|lib(c|m|dl|pthread|rt|util)\.so", library)
    assert output(*emulator, tmp_path / "usr/bin/holdfast", "--version").split()[:2] == ["holdfast", VERSION]
    assert "join" in (tmp_path / "usr/share/bash-completion/completions/holdfast").read_text()


@pytest.mark.parametrize("installer", ["pip", "pipx", "uv"])
def test_the_manuals_command_installs_the_operators_wheel_or_nothing(tmp_path, installer):
    [command] = re.findall(rf"^{installer} .*install.*", (ROOT / "docs/install.md").read_text(), re.MULTILINE)
    home = {"HOME": str(tmp_path), "PATH": f"{tmp_path}/.local/bin:{os.environ['PATH']}"}
    if installer == "pip":
        output(sys.executable, "-m", "venv", tmp_path / ".local")
    with downloads(tmp_path) as env:
        env |= home
        missing = subprocess.run(command, shell=True, env={**env, "RELEASE": f"{env['RELEASE']}/moved"}, check=False)
        assert missing.returncode and not list(tmp_path.glob(".local/**/holdfast-*.dist-info"))
        output(command, shell=True, env=env, cwd=tmp_path)
    assert output(tmp_path / ".local/bin/holdfast", "--version").split()[:2] == ["holdfast", VERSION]


def test_the_renter_tutorial_with_the_wheel_against_the_package(tmp_path):
    # dpkg installs below a directory, with this host's glibc to satisfy Depends. An empty /run hides systemd.
    (database := tmp_path / "root/var/lib/dpkg").mkdir(parents=True)
    (database / "status").write_text(output("dpkg-query", "--status", "libc6"))
    install = 'mount -t tmpfs none /run && dpkg --root="$0" --log=/dev/null --force-script-chrootless --install "$1"'
    output("unshare", "--mount", "sh", "-c", install, tmp_path / "root", RELEASE / f"holdfast_{VERSION}-1_amd64.deb")

    session = renter_session()
    client_alone = Block(
        0,
        "command -v holdfast; python3 -c 'import holdfast; print(holdfast.__file__)'; ! holdfast serve --data none\n",
        ["…/client/bin/holdfast", "…/client/lib/…/holdfast/__init__.py", "… must run on a node…"],
        repeat=False,
    )
    session.insert(next(at for at, block in enumerate(session) if "holdfast login" in block.commands), client_alone)
    follow(session, tmp_path / "root/usr/bin/holdfast", downloads(tmp_path))


@pytest.mark.parametrize(
    ("arguments", "status", "message"),
    [
        (["--dist", "--only", "macos-arm64"], 69, "links only on a Mac"),
        (["--dist", "--only", "linux-riscv"], 64, "usage:"),
        (["--dist", "linux-riscv=/bin/true"], 64, "usage:"),
        (["--dist"], 69, "Node.js 26 or newer with npm (found Node.js: v24.11.0)"),
        ([], 69, "Node.js 26 or newer with npm (found Node.js: v24.11.0)"),
    ],
)
def test_packaging_fails_before_it_builds(tmp_path, arguments, status, message):
    (tmp_path / "node").write_text("#!/bin/sh\necho v24.11.0\n")
    (tmp_path / "node").chmod(0o755)
    env = {**os.environ, "PATH": f"{tmp_path}:{os.environ['PATH']}", "CARGO_TARGET_DIR": str(tmp_path / "target")}
    argv = [ROOT / "deploy/package.sh", *arguments]
    done = subprocess.run(argv, env=env, capture_output=True, text=True, timeout=TIMEOUT, check=False)
    assert (done.returncode, done.stdout) == (status, "") and message in done.stderr
    assert not (tmp_path / "target").exists()
