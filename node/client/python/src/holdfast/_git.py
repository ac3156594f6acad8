"""Reads a repository's index and ignore settings, through `git` where it is installed."""

import os
import re
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from . import _platform

# A hook sets these for its own repository.
HOOK_VARIABLES = {"GIT_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE", "GIT_COMMON_DIR"}


class GitError(Exception):
    pass


class Tracked(NamedTuple):
    path: Path
    is_submodule: bool
    is_sparse: bool
    hides_changes: bool
    """Marked skip-worktree or assume-unchanged, so Git does not show its local changes."""


def _run(top: Path, *arguments: str) -> str:
    top = _platform.plain(top)
    env = {name: value for name, value in os.environ.items() if name not in HOOK_VARIABLES}
    env["GIT_CEILING_DIRECTORIES"] = str(top.parent)
    try:
        # Reading the index would otherwise start a program that the repository configures.
        command = [_platform.program("git"), "-c", "core.fsmonitor=", *arguments]
        done = subprocess.run(command, cwd=top, env=env, stdin=subprocess.DEVNULL, capture_output=True, check=False)
    except OSError as error:
        raise GitError(f"cannot run git: {error.strerror}") from error
    if done.returncode:
        raise GitError(" ".join(done.stderr.decode(errors="replace").split()))
    return done.stdout.decode(sys.getfilesystemencoding(), "surrogateescape")


def _config(top: Path, *arguments: str) -> str | None:
    with suppress(GitError):
        return _run(top, "config", *arguments).removesuffix("\n")
    return None


def _text(file: Path) -> str:
    with suppress(OSError):
        return file.read_text("utf-8", "surrogateescape").rstrip("\n")
    return ""


def _path(top: Path, record: str) -> Path:
    return _platform.local_path(top, record.partition("\t")[2].split("/"))


def index(top: Path) -> list[Tracked]:
    # Each record is `TAG MODE OBJECT STAGE\tPATH`. Mode 160000 is a submodule.
    # Tag S is skip-worktree, and assume-unchanged makes the tag lowercase.
    records = _run(top, "ls-files", "-z", "-v", "--stage").split("\0")[:-1]
    return [
        Tracked(_path(top, record), record[2:8] == "160000", record[0] in "Ss", record[0] in "Sshm")
        for record in records
    ]


def converted(top: Path, below: Path) -> list[Path]:
    """The files to which Git gave CRLF line ends at checkout, and would not have on Linux."""
    # Git reads every file that it lists. Each record is `i/INDEX w/WORKTREE attr/ATTRIBUTES\tPATH`.
    paths = [f":(literal){below.relative_to(top).as_posix()}"] if top in below.parents else []
    records = _run(top, "ls-files", "-z", "--eol", "--", *paths).split("\0")
    pattern = re.compile(r"i/lf +w/crlf +attr/(?!-text|[^\t]*eol=crlf)")
    return [_path(top, record) for record in records if pattern.match(record)]


def ignores_case(top: Path) -> bool:
    return _config(top, "--bool", "core.ignoreCase") == "true"


def exclude_files(top: Path) -> list[Path]:
    """The ignore files outside the working tree, lowest precedence first."""
    top, home = _platform.plain(top), _platform.home()
    # In a submodule or a linked worktree, `.git` is a file that points to the real directory.
    git_dir = top / (_text(top / ".git").removeprefix("gitdir: ") or ".git")
    common = git_dir / _text(git_dir / "commondir")
    xdg = Path(os.environ.get("XDG_CONFIG_HOME") or home / ".config")
    setting = _config(top, "--path", "core.excludesFile")
    if setting is None and _config(top, "--list") is None:
        # Without Git, the setting must still keep private files out.
        configs = "\n".join(map(_text, [xdg / "git/config", home / ".gitconfig", common / "config"]))
        if values := re.findall(r"(?im)^\s*excludesfile\s*=([^#;\n]*)", configs):
            value = values[-1].strip().replace('"', "")
            setting = str(home / f".{value[1:]}" if value.startswith("~/") else Path(value).expanduser())
    return [xdg / "git/ignore" if setting is None else top / setting, common / "info/exclude"]
