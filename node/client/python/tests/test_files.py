"""Which files are uploaded, and how a download is unpacked."""

import io
import subprocess
import tarfile

import pytest

from holdfast import TransferError, _download, _ignore


def write(root, files):
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_bytes(text.encode())


def included(root):
    return {path.relative_to(root).as_posix() for path in _ignore.walk(root) if path.is_file()}


def test_gitignore_matches_the_same_files_as_git(tmp_path):
    subprocess.run(["git", "init", "-q", tmp_path], check=True)
    rules = "*.key\n/app/top\nbuild/\n**/logs/**\n!**/logs/keep\n\\#a\nb[0-9]\nc[!x] \napp/**/deep\n# d\n\\\n{z,}\n"
    names = "a.key .b.key top sub/top build/x sub/build logs/x logs/keep #a b1 bx cx cy deep x/y/deep local sub/ok.key"
    write(tmp_path, {".gitignore": rules, ".git/info/exclude": "local", "app/sub/.gitignore": "!ok.key"})
    write(tmp_path / "app", dict.fromkeys(names.split(), ""))
    git = ["git", "-c", "core.excludesFile=", "ls-files", "--others", "--exclude-standard"]
    listed = subprocess.run(git, cwd=tmp_path / "app", check=True, capture_output=True, text=True).stdout.split()
    assert included(tmp_path / "app") == set(listed)
    assert len(listed) == 7


@pytest.mark.parametrize(("start", "end"), [("", "\n"), ("\ufeff", "\r\n"), ("", "\r")])
def test_holdfastignore_overrides_gitignore(tmp_path, start, end):
    files = {".gitignore": "*.key;/data/;*.log", ".holdfastignore": "!data/;.*ignore", "src/.holdfastignore": "!*.log"}
    files |= dict.fromkeys(["a.key", "a.log", "data/set", "data/b.key", "src/b.log"], "")
    write(tmp_path, {name: start + text.replace(";", end) for name, text in files.items()})
    assert included(tmp_path) == {"data/set", "src/b.log"}


def archive(*members):
    """A member is a file's name, or a name, a type and a link target."""
    data = io.BytesIO()
    with tarfile.open(fileobj=data, mode="w") as tar:
        for member in members:
            name, kind, link = (member, tarfile.REGTYPE, "") if isinstance(member, str) else member
            info = tarfile.TarInfo(name)
            info.type, info.linkname, info.size = kind, link, 0 if link else 3
            tar.addfile(info, io.BytesIO(b"new"))
    return data.getvalue()


@pytest.fixture
def target(tmp_path):
    write(tmp_path, {"target/out/a": "old", "target/out/directory/b": "old", "outside/c": "old"})
    (tmp_path / "target/out/mine").symlink_to(tmp_path / "outside")
    return tmp_path.resolve() / "target"


def snapshot(root):
    return {path: path.is_file() and path.read_text() for path in root.rglob("*")}


@pytest.mark.parametrize(
    "members",
    [
        ["out/../../outside/c"],
        ["out/mine/c"],
        ["out/directory"],
        ["out/a/b"],
        [("out/link", tarfile.SYMTYPE, "."), "out/link/x"],
        [("out/hard", tarfile.LNKTYPE, "../outside/c")],
    ],
)
def test_an_unsafe_archive_changes_nothing(target, members):
    before = snapshot(target.parent)
    with pytest.raises(TransferError):
        _download.unpack(iter([archive("out/a", *members)]), target, "out")
    assert snapshot(target.parent) == before


# The archive is truncated between its two members, or inside the second one's data.
@pytest.mark.parametrize("size", [1024, 1537])
def test_a_broken_connection_changes_nothing(target, size):
    def chunks():
        yield archive("out/a", "out/b")[:size]
        raise ConnectionError

    before = snapshot(target)
    with pytest.raises(ConnectionError):
        _download.unpack(chunks(), target, "out")
    assert snapshot(target) == before


def test_only_symlinks_that_stay_inside_are_created(target):
    links = {"up": "..", "same": "../out/a", "far": "../..", "chained": "up/..", "absolute": str(target.parent)}
    members = [(f"renamed/{name}", tarfile.SYMTYPE, link) for name, link in links.items()]
    with pytest.warns(UserWarning, match="skipped 3 symlink"):
        _download.unpack(iter([archive("renamed/a", *members)]), target, "out")
    assert {path.name for path in (target / "out").iterdir()} == {"a", "directory", "mine", "same", "up"}
    assert (target / "out/same").read_text() == "new"


def test_the_report_of_a_merged_archive_warns_or_fails(tmp_path):
    incomplete = [archive("out/a") + b'{"missing": ["rank 1"], ', b'"incomplete": true}  ']
    with pytest.raises(TransferError, match="rank 1"):
        _download.unpack(iter(incomplete), tmp_path, "out")
    assert not (tmp_path / "out").exists()
    with pytest.warns(UserWarning, match="out/a"):
        _download.unpack(iter([archive("out/a"), b'{"differing": ["out/a"], "differing_count": 1}']), tmp_path, "out")
    assert (tmp_path / "out/a").exists()
