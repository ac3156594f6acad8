"""What the CLI and the Python client upload, compared with each other and with real Git."""

import json
import os
import subprocess
from pathlib import Path

import holdfast
import pytest
from holdfast import _upload

from cluster import Cluster

COMMIT = "git add -f . && git commit -qm files"


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("XDG_CONFIG_HOME", raising=False)
    (tmp_path / ".gitconfig").write_text('[user]\nname=a\nemail=a@example.com\n[protocol "file"]\nallow=always\n')
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    sh("git init -q")


def sh(script):
    return subprocess.check_output(["bash", "-ec", script]).decode()


def write(*names, text=""):
    for path in map(Path, names):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(text.encode())


def dry_run(*flags):
    command = [os.environ["HOLDFAST"], "run", "--dry-run", *flags]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def uploaded(*warnings, flags=(), job=None):
    """The files on which both clients agree. Each must give exactly these warnings."""
    result, notes = dry_run("--json", *flags), []
    assert result.returncode == 0, result
    listing = json.loads(result.stdout)
    entries, _ = _upload._scan(Path.cwd(), job or {}, notes)
    assert [entry["path"].rstrip("/") for entry in entries] == [entry["path"] for entry in listing["entries"]]
    for found in (listing["warnings"], notes):
        assert len(found) == len(warnings) and all(map(str.__contains__, found, warnings)), found
    return {entry["path"] for entry in listing["entries"] if entry["type"] != "directory"}


def git_view(directory="."):
    files = set()
    for name in sh(f"git -C {directory} ls-files -zco --exclude-standard").split("\0")[:-1]:
        path = Path(directory, name)
        if (path / ".git").exists():
            files |= git_view(path)
        elif path.is_file():
            files.add(str(path))
    return files


def test_tracked_files_go_unless_holdfastignore_excludes_them():
    odd = {f"lib/{name}" for name in ["a b", "模型", 'q"', "t\tab", "new\nline", "-x", "*", "back\\slash"]}
    write("lib/deep/model", "lib/deleted", *odd)
    write(".gitignore", text="lib/\n*.bin\n")
    sh(f"{COMMIT}; rm lib/deleted; touch staged.bin other.bin lib/cache lib/deep/cache new; git add -f staged.bin")
    assert uploaded() == git_view() == {".gitignore", "lib/deep/model", "staged.bin", "new", *odd}
    write(".holdfastignore", text="deep/\nstaged.bin\n!other.bin\n!cache\n.*")
    assert uploaded() == {"other.bin", "new", *odd}


@pytest.mark.parametrize("ignores_case", ["true", "false"])
@pytest.mark.parametrize(
    "pattern",
    [
        *["*.key", "[[:digit:]]*", "[[:punct:]]*", "{{x}}/a", "{open", "a\\", "[", "a/**", "**/b", "a/**/c"],
        *["a/*/c", "/b", "b/", "\\#c", "[!a]", "[^a]", "!", "/"],
        *["a**", "Icon\r\r", "Icon[\r]", "space\\ ", "b  ", "*\n!*/\n!c", "a\n!a/b/c"],
    ],
)
def test_patterns_mean_what_they_do_to_git(pattern, ignores_case):
    write("x.key", "y.KEY", "1st", "{{x}}/a", "{open", "a/b/c", "a/c", "b", "#c", "Icon\r", "icon/x", "space ")
    write(".gitignore", text=f"{pattern}\n")
    sh(f"git config core.ignoreCase {ignores_case}")
    assert uploaded() == git_view()


@pytest.mark.parametrize("source", [".config/git/ignore", "xdg/git/ignore", "my ignores"])
def test_every_ignore_file_applies_in_a_subdirectory_of_a_linked_worktree(source, tmp_path, monkeypatch):
    write(tmp_path / source, text=".envrc\n/app/anchored\nwanted\n")
    if source.startswith("xdg"):
        monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "xdg"))
    elif source == "my ignores":
        sh("git config --global core.excludesFile '~/my ignores'")
    write(".gitignore", text="*.log\n!wanted")
    write(".git/info/exclude", text="local")
    write("app/committed.log")
    sh(f"{COMMIT}; git worktree add -q ../linked")
    os.chdir("../linked/app")
    write(".envrc", "anchored", "wanted", "local", "new.log")
    assert uploaded() == git_view() == {"committed.log", "wanted"}
    monkeypatch.setenv("PATH", str(tmp_path))
    assert uploaded("cannot run git") == {"wanted"}


def test_submodules_and_nested_repositories_follow_their_own_rules():
    sh(f"git init -q ../inner; cd ../inner; echo '*.o' >.gitignore; touch kept.o; {COMMIT}")
    sh(f"git init -q ../outer; cd ../outer; git submodule -q add ../inner; {COMMIT}")
    sh(f"git submodule -q add ../outer vendor/outer; {COMMIT}; git clone -q ../inner; git clone -q ../inner vendor/no")
    write(".gitignore", text="vendor/\n*.txt")
    assert uploaded("submodule vendor/outer/inner is empty") == git_view()
    sh("git submodule -q update --init --recursive; touch {.,inner,vendor/outer{,/inner}}/{a.txt,a.o,local}")
    write(".git/modules/vendor/outer/info/exclude", text="local")
    assert uploaded() == git_view() > {"vendor/outer/inner/kept.o", "vendor/outer/a.txt", "inner/kept.o"}
    write(".holdfastignore", text="kept.o")
    assert git_view() - uploaded() == {"vendor/outer/inner/kept.o", "inner/kept.o"}


@pytest.mark.parametrize("marks", ["skip-worktree", "assume-unchanged", "skip-worktree assume-unchanged"])
def test_ignore_patterns_apply_to_files_whose_changes_git_hides(marks):
    write(".env", "local/key", "settings")
    write(".gitignore", text=".*\nlocal/")
    sh(f"{COMMIT}; for mark in {marks}; do git update-index --$mark .env local/key settings; done; echo secret >.env")
    assert uploaded("assume-unchanged, such as .env") == {".gitignore", "settings"}
    write(".holdfastignore", text=".env\n!local/key")
    assert uploaded() == {".gitignore", "settings", "local/key"}


@pytest.mark.parametrize("index", ["--sparse-index", "--no-sparse-index"])
def test_a_sparse_checkout_is_reported(index):
    write("a/x", "b/x")
    sh(f"{COMMIT}; git sparse-checkout set {index} a")
    assert uploaded("sparse checkout, such as b/x") == {"a/x"}


@pytest.mark.parametrize("pattern", ["*", "/*", "scratch/", "scratch/**"])
def test_a_project_that_an_enclosing_repository_ignores(pattern):
    write(".gitignore", text=f"*.key\n{pattern}")
    write("scratch/try/src/a.py", "scratch/try/a.key")
    os.chdir("scratch/try")
    assert uploaded("ignores this directory") == {"src/a.py"}


def test_without_a_repository_parents_do_not_count():
    sh("rm -rf .git; touch a b .envrc; echo a >../.gitignore; echo b >.gitignore")
    write("../.config/git/ignore", text=".envrc")
    assert uploaded() == {".gitignore", "a"}
    write(".gitignore", text="*")
    assert uploaded("every file") == set()


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_another_users_repository_is_reported():
    sh(f"touch a.o; echo '*.o' >.gitignore; {COMMIT}; chown -R 12345 .")
    assert uploaded("safe.directory") == {".gitignore"}


def test_symlinks_are_never_followed_and_are_reported_unless_they_resolve():
    write("src/a", "ignored", "../private")
    write(".git/info/exclude", text="ignored")
    good = {"dir": "src", "chain": "./dir/../dir/a", "src/up": "..", "mount": "/data/set", "input": "in/x"}
    bad = {
        "absolute": (Path("src/a").resolve(), "uses an absolute"),
        "dangling": ("nothing", "leads to a path that does not exist"),
        "hidden": ("ignored", "leads to an ignored"),
        "indirect": ("src/up/../private", "leads outside"),
        "loop": ("loop", "is a loop"),
        "near-mount": ("/data2", "leads outside"),
        "out": ("../private", "leads outside"),
        "returning": ("../project/src", "leads outside"),
    }
    for name, target in (good | {name: target for name, (target, _) in bad.items()}).items():
        Path(name).symlink_to(target)
    warnings = [f"{name} -> {target} {problem}" for name, (target, problem) in bad.items()]
    flags = ["--volume", "sets:/data", "--input", "s3://bucket/key:in"]
    job = {"volumes": [{"target": "/data"}], "inputs": [{"path": "in"}]}
    assert uploaded(*warnings, flags=flags, job=job) == {"src/a", *good, *bad}


@pytest.mark.parametrize(
    ("script", "named"),
    [("truncate -s 6G a b", "GiB in data/raw/;"), ("seq 100001 | xargs touch", "(100001 in data/raw/)")],
)
def test_a_limit_names_the_directory(script, named):
    sh(f"mkdir -p data/raw src; echo >src/a; cd data/raw; {script}")
    result = dry_run()
    with pytest.raises(holdfast.TransferError) as error:
        _upload._scan(Path.cwd(), {}, [])
    sh("rm -r data")
    assert result.returncode == 64 and named in result.stderr and named in str(error.value)


def test_a_dry_run_takes_any_command_line_and_prints_plain_text():
    write("a\x1b[2J", text="abc")
    write("../job.toml", text="gpus = '1xh100'\nfor = '1h'")
    for flags in ["", "1xh100", "--no-gpu", "-f ../job.toml", "1xh100 --for 1h -y -- true"]:
        result = dry_run(*flags.split())
        assert (result.stdout.strip(), result.stderr) == ("3 B  a\ufffd[2J", "Would upload 1 file (3 B)\n")
    assert json.loads(dry_run("--no-upload", "--json").stdout) == {"entries": [], "bytes": 0, "warnings": []}


def test_the_workload_gets_what_was_listed(monkeypatch):
    sh(f"mkdir lib; touch lib/a; echo lib >.gitignore; ln -s ../private out; {COMMIT}; touch lib/b")
    with Cluster() as cluster:
        cluster.add("--simulate", "1xh100")
        run = ["run", "1xh100", "--for", "1m", "-yq", "--", "find", "!", "-type", "d", "-printf", "%P\n"]
        result = cluster.cli(*run, cwd=Path.cwd())
        assert set(result.stdout.split()) == uploaded("symlink out") and "symlink out" in result.stderr
        monkeypatch.setenv("HOME", str(cluster.root))
        with pytest.warns(UserWarning, match="symlink out"):
            holdfast.Client().run("1xh100", "1m", ["true"], directory=".")
