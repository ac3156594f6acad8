"""The rules for Windows and macOS, switched on over a Linux file system."""

import errno
import io
import itertools
import os
import shutil
import subprocess
import tarfile
from pathlib import Path, PureWindowsPath
from types import SimpleNamespace

import pytest
from test_files import archive, write

from holdfast import TransferError, _download, _order, _platform, _put, _upload


@pytest.fixture
def macos(monkeypatch):
    monkeypatch.setattr(_platform, "LINUX", False)


@pytest.fixture
def windows(macos, monkeypatch, tmp_path_factory):
    monkeypatch.setattr(_platform, "WINDOWS", True)
    programs = tmp_path_factory.mktemp("programs")
    (programs / "git.exe").symlink_to(shutil.which("git"))
    monkeypatch.setenv("PATH", str(programs), prepend=os.pathsep)


def contents(root):
    return {path.relative_to(root).as_posix(): path.read_text() for path in root.rglob("*") if path.is_file()}


def scan(root):
    """Returns the entries by path, each file with the bytes that would be sent, and the warnings."""
    entries, locations = _upload._scan(root, {}, messages := [])
    for entry in entries:
        entry["data"] = b"".join(_upload._reread(chunk, locations) for chunk in entry.get("chunks", []))
    return {entry["path"]: entry for entry in entries}, messages


@pytest.mark.parametrize(
    ("names", "on_windows", "elsewhere"),
    [
        ("HOLDFAST_CONFIG XDG_CONFIG_HOME APPDATA HOME", "/HOLDFAST_CONFIG", "/HOLDFAST_CONFIG"),
        ("XDG_CONFIG_HOME APPDATA HOME", "/XDG_CONFIG_HOME/holdfast", "/XDG_CONFIG_HOME/holdfast"),
        ("APPDATA HOME", "/APPDATA/holdfast", "/HOME/.config/holdfast"),
        ("HOME", "/HOME/.config/holdfast", "/HOME/.config/holdfast"),
    ],
)
def test_the_directory_of_the_credentials(monkeypatch, names, on_windows, elsewhere):
    for name in ("HOLDFAST_CONFIG", "XDG_CONFIG_HOME", "APPDATA", "HOME"):
        monkeypatch.setenv(name, f"/{name}" if name in names.split() else "")
    assert _platform.config_directory() == Path(elsewhere)
    monkeypatch.setattr(_platform, "WINDOWS", True)
    assert _platform.config_directory() == Path(on_windows)


@pytest.mark.parametrize(
    ("remote", "local"),
    [
        ("12:30", "12\uf03a30"),
        ('<>"|?*\\\x01\x1f', "\uf03c\uf03e\uf022\uf07c\uf03f\uf02a\uf05c\uf001\uf01f"),
        ("a. b. ", "a. b.\uf020"),
        ("...", "..\uf02e"),
        ("a.\n", "a.\uf00a"),
        *((name, name) for name in ["aux", "模型", "\uf02e", ".\uf02e", "a\uf02eb", "a\uf02fb", "\uf000", "\uf041"]),
    ],
)
def test_names_map_both_ways(windows, remote, local):
    assert (_platform.local_name(remote), _platform.remote_name(local)) == (local, remote)


def test_other_systems_map_no_name(macos):
    assert (_platform.local_name("a:b."), _platform.remote_name("a\uf03ab")) == ("a:b.", "a\uf03ab")


@pytest.mark.parametrize(("short", "long"), [(r"C:\a", r"\\?\C:\a"), (r"\\host\share\a", r"\\?\UNC\host\share\a")])
def test_extended_length_paths(short, long):
    assert _platform.extend(short) == _platform.extend(long) == long
    assert _platform.shorten(long) == _platform.shorten(short) == short


def test_path_objects_in_a_request_use_slashes(windows):
    command = ["python3", PureWindowsPath(r"src\train.py"), r"a\b"]
    request = _order.build("none", "1m", command, {"outputs": [PureWindowsPath(r"out\model")]})
    assert request["command"] == ["python3", "src/train.py", r"a\b"]
    assert request["job"]["outputs"] == [{"path": "out/model"}]


def test_git_is_not_taken_from_the_current_directory(windows, monkeypatch, tmp_path):
    write(tmp_path, {"git.exe": ""})
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", ".")
    with pytest.raises(FileNotFoundError):
        _platform.program("git")


def test_both_uploads_map_names_and_modes_but_only_a_project_changes_line_ends(windows, tmp_path):
    write(tmp_path, {"d\uf02e/a\uf05cb": "text", "run": "#!/bin/sh\r\n", "elf": "\x7fELF", "tool.exe": "MZ"})
    (tmp_path / "tool.exe").chmod(0o777)
    (tmp_path / "link").symlink_to("d\uf02e/a\uf05cb")
    modes = {"d.": 0o755, "d./a\\b": 0o644, "run": 0o755, "elf": 0o755, "tool.exe": 0o644, "link": 0o777}
    entries, messages = scan(tmp_path)
    assert {path.rstrip("/"): entry["mode"] for path, entry in entries.items()} == modes
    assert (entries["link"]["link"], entries["run"]["data"], messages) == ("d./a\\b", b"#!/bin/sh\n", [])

    _put._pack(tmp_path, ".", packed := io.BytesIO())
    with tarfile.open(fileobj=io.BytesIO(packed.getvalue())) as tar:
        assert {member.name.removeprefix("./"): member.mode for member in tar} == modes | {".": 0o755}
        assert (tar.getmember("./link").linkname, tar.extractfile("./run").read()) == ("d./a\\b", b"#!/bin/sh\r\n")


@pytest.mark.parametrize("directory", [".", "app[1]"])
def test_a_windows_checkout_uploads_what_linux_checks_out(windows, tmp_path, directory):
    files = {"a.py": "a\nb\n", "dos.txt": "a\r\n", "run.bat": "a\n", "binary": "\0\r\n", "large": "line\n" * 500_000}
    write(tmp_path / "origin" / directory, files | {".gitattributes": "*.bat eol=crlf\n*.raw -text\n", "a.raw": "a\n"})
    script = """git -C origin init -q; git -C origin -c core.autocrlf=false add .
        git -C origin -c user.name=a -c user.email=a@example.com commit -qm files
        git clone -qc core.autocrlf=false origin linux; git clone -qc core.autocrlf=true origin windows"""
    subprocess.run(["sh", "-ec", script], cwd=tmp_path, check=True)
    assert (tmp_path / "windows" / directory / "a.py").read_bytes() == b"a\r\nb\r\n"
    write(tmp_path / "windows" / directory, {"a.raw": "edited\r\n"})
    entries, _ = scan(tmp_path / "windows" / directory)
    assert entries["a.raw"]["data"] == b"edited\r\n"
    for name in files:
        assert entries[name]["data"] == (tmp_path / "linux" / directory / name).read_bytes()


@pytest.mark.parametrize(
    ("data", "converts"),
    [
        (b"#!/bin/sh\r\n\xc3\xa9\r\n", True),
        (b"#!/bin/sh\r\n".ljust(1 << 20), True),
        (b"#!/bin/sh\r\n".ljust((1 << 20) + 1), False),
        (b"#!/bin/sh\r\n\xff", False),
        (b"#!/bin/sh\na\r\n", False),
        (b"a,b\r\n", False),
    ],
    ids=["script", "largest", "too large", "not UTF-8", "LF first", "no script"],
)
def test_only_scripts_lose_crlf_without_git(monkeypatch, tmp_path, data, converts):
    (tmp_path / "file").write_bytes(data)
    assert scan(tmp_path)[0]["file"]["data"] == data
    monkeypatch.setattr(_platform, "WINDOWS", True)
    assert scan(tmp_path)[0]["file"]["data"] == (data.replace(b"\r\n", b"\n") if converts else data)


@pytest.mark.parametrize("size", [1, 2, 3])
def test_line_ends_convert_across_any_chunk_boundary(size):
    for data in map(bytes, itertools.product(b"a\r\n", repeat=7)):
        file, expected = io.BufferedReader(io.BytesIO(data), 2), data.replace(b"\r\n", b"\n")
        for offset in range(0, len(data), size):
            assert _platform.read_as_lf(file, size) == expected[offset : offset + size]


def test_drives_and_backslashes_are_only_characters_of_a_name(windows, tmp_path):
    members = ["out/C:", "out/..\\x", "out/.. /y", ("out/link", tarfile.SYMTYPE, "C:")]
    _download.unpack(iter([archive(*members)]), tmp_path, "a:b")
    assert contents(tmp_path / "a\uf03ab").keys() == {"C\uf03a", "..\uf05cx", "..\uf020/y", "link"}


def test_the_first_of_two_names_that_are_one_here_is_kept(windows, tmp_path):
    members = ["out/a:", ("out/a\uf03a", tarfile.SYMTYPE, "z"), "out/d?/x", "out/d\uf03f/y", "out/z"]
    for _ in range(2):
        with pytest.raises(TransferError, match=r"lacks 2 path.*'out/a\\uf03a' .* 'out/d\\uf03f' "):
            _download.unpack(iter([archive(*members)]), tmp_path, "out")
        assert contents(tmp_path).keys() == {"out/a\uf03a", "out/d\uf03f/x", "out/z"}
        assert not (tmp_path / "out/a\uf03a").is_symlink()


def test_an_existing_file_is_replaced_only_under_its_own_name(macos, monkeypatch, tmp_path):
    write(tmp_path, {"out/readme": "old", "out/same": "old"})
    monkeypatch.setattr(os.path, "lexists", lambda path: path.with_name(path.name.lower()).exists())
    with pytest.raises(TransferError, match=r"lacks 1 path.*'out/README'"):
        _download.unpack(iter([archive("out/README", "out/same")]), tmp_path, "out")
    assert contents(tmp_path) == {"out/readme": "old", "out/same": "new"}


def test_names_that_the_file_system_keeps_apart_are_copied_and_one_that_it_rejects_is_not(macos, tmp_path):
    with pytest.raises(TransferError, match=r"lacks 1 path.*rejects the name"):
        _download.unpack(iter([archive("out/a", f"out/{'n' * 256}/b", "out/A")]), tmp_path, "out")
    assert contents(tmp_path).keys() == {"out/a", "out/A"}


def test_no_copy_passes_through_a_junction(windows, monkeypatch, tmp_path):
    def lstat(path):
        status = os.lstat(path)
        tag = 0xA0000003 if path.name == "junction" else 0
        return SimpleNamespace(st_mode=status.st_mode, st_size=status.st_size, st_mtime=0, st_reparse_tag=tag)

    write(tmp_path, {"junction/private": "old"})
    monkeypatch.setattr(Path, "lstat", lstat)
    monkeypatch.setattr(Path, "readlink", lambda _: PureWindowsPath(r"\\?\D:\sets"))
    with pytest.raises(TransferError, match="in its place"):
        _download.unpack(iter([archive("out/junction/private")]), tmp_path, "")
    assert contents(tmp_path) == {"junction/private": "old"}
    entries, messages = scan(tmp_path)
    assert entries.keys() == {"junction"} and messages[0].startswith("symlink junction -> D:/sets leads outside")
    _put._pack(tmp_path, ".", packed := io.BytesIO())
    with tarfile.open(fileobj=io.BytesIO(packed.getvalue())) as tar:
        assert [(member.name, member.linkname) for member in tar] == [(".", ""), ("./junction", "D:/sets")]


def deny(*_):
    raise PermissionError(errno.EACCES, "denied")


def test_a_symlink_that_cannot_be_created_fails_the_call_except_on_linux(monkeypatch, tmp_path):
    monkeypatch.setattr(Path, "symlink_to", deny)
    data = archive(("out/latest", tarfile.SYMTYPE, "a"), "out/a")
    with pytest.warns(UserWarning, match="skipped 1 symlink"):
        _download.unpack(iter([data]), tmp_path, "linux")
    monkeypatch.setattr(_platform, "LINUX", False)
    with pytest.raises(TransferError, match="'out/latest' \\(cannot create a symlink"):
        _download.unpack(iter([data]), tmp_path, "out")
    assert contents(tmp_path).keys() == {"linux/a", "out/a"}


def test_a_symlink_gets_the_type_of_its_target(windows, monkeypatch, tmp_path):
    created, symlink_to = {}, Path.symlink_to

    def record(path, target, is_directory):
        created[target] = is_directory
        symlink_to(path, target)

    monkeypatch.setattr(Path, "symlink_to", record)
    links = {"best": "latest/sub", "latest": "step", "file": "latest/sub/a", "loop": "loop", "step/up": ".."}
    members = [(f"out/{name}", tarfile.SYMTYPE, target) for name, target in links.items()]
    _download.unpack(iter([archive(*members, "out/step/sub/a")]), tmp_path, "out")
    assert created == {"latest/sub": True, "step": True, "latest/sub/a": False, "loop": False, "..": True}


def test_a_file_that_is_open_elsewhere_does_not_stop_the_rest(windows, monkeypatch, tmp_path):
    write(tmp_path, {"out/open": "old"})
    monkeypatch.setattr(Path, "replace", lambda path, to: deny() if to.name == "open" else path.rename(to))
    with pytest.raises(TransferError, match=r"'out/open' .*open in another program"):
        _download.unpack(iter([archive("out/open", "out/z")]), tmp_path, "out")
    assert contents(tmp_path) == {"out/open": "old", "out/z": "new"}
