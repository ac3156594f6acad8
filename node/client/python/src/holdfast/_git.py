"""Reads a repository's index and ignore settings, through `git` where it is installed."""

import os
import re
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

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
    env = {name: value for name, value in os.environ.items() if name not in HOOK_VARIABLES}
    env["GIT_CEILING_DIRECTORIES"] = str(top.parent)
    # Reading the index would otherwise start a program that the repository configures.
    command = ["git", "-c", "core.fsmonitor=", *arguments]
    try:
        done = subprocess.run(command, cwd=top, env=env, stdin=subprocess.DEVNULL, capture_output=True, check=False)
    except OSError as error:
        raise GitError(f"cannot run git: {error.strerror}") from error
    if done.returncode:
        raise GitError(" ".join(done.stderr.decode(errors="replace").split()))
    return os.fsdecode(done.stdout)


def _config(top: Path, *arguments: str) -> str | None:
    with suppress(GitError):
        return _run(top, "config", *arguments).removesuffix("\n")
    return None


def _text(file: Path) -> str:
    with suppress(OSError):
        return file.read_text("utf-8", "surrogateescape").rstrip("\n")
    return ""


def index(top: Path) -> list[Tracked]:
    # Each record is `TAG MODE OBJECT STAGE\tPATH`. Mode 160000 is a submodule.
    # Tag S is skip-worktree, and assume-unchanged makes the tag lowercase.
    records = _run(top, "ls-files", "-z", "-v", "--stage").split("\0")[:-1]
    return [
        Tracked(top / record.partition("\t")[2], record[2:8] == "160000", record[0] in "Ss", record[0] in "Sshm")
        for record in records
    ]


def ignores_case(top: Path) -> bool:
    return _config(top, "--bool", "core.ignoreCase") == "true"


def exclude_files(top: Path) -> list[Path]:
    """The ignore files outside the working tree, lowest precedence first."""
    # In a submodule or a linked worktree, `.git` is a file that points to the real directory.
    git_dir = top / (_text(top / ".git").removeprefix("gitdir: ") or ".git")
    common = git_dir / _text(git_dir / "commondir")
    xdg = Path(os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config")
    setting = _config(top, "--path", "core.excludesFile")
    if setting is None and _config(top, "--list") is None:
        # Without Git, the setting must still keep private files out.
        configs = "\n".join(map(_text, [xdg / "git/config", Path.home() / ".gitconfig", common / "config"]))
        if values := re.findall(r"(?im)^\s*excludesfile\s*=([^#;\n]*)", configs):
            setting = str(Path(values[-1].strip().replace('"', "")).expanduser())
    return [xdg / "git/ignore" if setting is None else top / setting, common / "info/exclude"]
