"""Lists a project as `holdfast run` does: what Git tracks or does not ignore, overridden by .holdfastignore."""

import codecs
import os
import re
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path

from wcmatch import glob

from . import _git, _platform

FLAGS = glob.GLOBSTAR | glob.DOTGLOB | glob.FORCEUNIX
IGNORE_FILE = ".holdfastignore"


@dataclass(frozen=True)
class Rule:
    base: str | None
    """The directory that the pattern is relative to; `None` if it applies to names at any depth."""
    regex: re.Pattern[str]
    only_directories: bool
    excludes: bool


@dataclass(frozen=True)
class Scope:
    """The rules in force in one directory. In each list, the last match wins."""

    git: list[Rule]
    overrides: list[Rule]
    """From .holdfastignore files, which take precedence over `git`."""
    has_index: bool
    ignores_case: bool = False
    is_ignored: bool = False
    """Git ignores the directory, which is visited only for its tracked files."""


def _lines(file: Path) -> Iterator[str]:
    # Unlike `is_file`, `access` does not raise below a directory that the user may not access.
    data = file.read_bytes() if os.access(file, os.F_OK) and file.is_file() else b""
    encoding = "utf-16" if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) else "utf-8-sig"
    for line in re.split(r"\r?\n", data.decode(encoding, errors="replace")):
        # A CR ends a line too, except in the usual patterns for macOS's `Icon\r` files.
        yield from [line] if line == "Icon\r" or "\r]" in line else line.split("\r")


def _rules(directory: Path, file: str | Path, ignores_case: bool = False) -> list[Rule]:
    base, rules = directory.as_posix().rstrip("/") + "/", []
    flags = FLAGS | (glob.IGNORECASE if ignores_case else 0)
    for line in _lines(directory / file):
        line = re.sub(r"(?<!\\) +$", "", line)
        pattern = line.removeprefix("!").removesuffix("/")
        # To Git, a trailing backslash makes a pattern match nothing.
        if pattern and not line.startswith("#") and not pattern.replace("\\\\", "").endswith("\\"):
            # In Git, `a/**` matches what is inside `a`, but not `a` itself.
            text = re.sub(r"/\*\*$", "/**/*", pattern).removeprefix("/")
            # Braces match literally, as in Git, and as alternatives.
            parts = {part for extra in (0, glob.BRACE) for part in glob.translate(text, flags=flags | extra)[0]}
            regex = re.compile("|".join(parts))
            rules.append(Rule(base if "/" in pattern else None, regex, line.endswith("/"), not line.startswith("!")))
    return rules


def _excludes(rules: list[Rule], path: Path, is_directory: bool) -> bool | None:
    text, name = path.as_posix(), path.name
    for rule in reversed(rules):
        subject = text.removeprefix(rule.base) if rule.base else name
        if (is_directory or not rule.only_directories) and rule.regex.fullmatch(subject):
            return rule.excludes
    return None


def _enter_repository(scope: Scope, top: Path) -> Scope:
    ignores_case = _git.ignores_case(top)
    rules = [rule for file in _git.exclude_files(top) for rule in _rules(top, file, ignores_case)]
    return replace(scope, git=scope.git + rules, ignores_case=ignores_case)


class Walk:
    def __init__(self, root: Path, warnings: list[str], converted: set[Path]) -> None:
        self.root, self.warnings, self.converted = root, warnings, converted
        # Tracked paths, and the directories above them.
        self.tracked: set[Path] = set()
        self.submodules: set[Path] = set()
        # Tracked files whose local changes Git hides. These are often secrets, so ignore patterns apply to them.
        self.hidden: set[Path] = set()
        self.withheld: list[Path] = []

    def root_scope(self) -> Scope:
        root = self.root
        top = next((above for above in [root, *root.parents] if (above / ".git").exists()), None)
        if top is None:
            # Outside a repository, the directories above do not count.
            return _enter_repository(Scope([], [], has_index=False), root)
        overrides = [rule for above in reversed(root.parents) for rule in _rules(above, IGNORE_FILE)]
        scope = _enter_repository(Scope([], overrides, self.read_index(top)), top)
        path, git, is_ignored = top, scope.git, False
        for name in root.relative_to(top).parts:
            git = git + _rules(path, ".gitignore", scope.ignores_case)
            path /= name
            is_ignored |= bool(_excludes(git, path, True))
        if is_ignored:
            shown = _platform.plain(top)
            self.warnings.append(f"the repository at {shown} ignores this directory, which is uploaded nevertheless")
            # An unrelated repository, such as one for dotfiles that ignores `*`, must not empty the project.
            # No pattern spells out a name of NUL bytes, so only catch-all rules match it.
            if scope.has_index and root not in self.tracked:
                git = [rule for rule in git if not _excludes([rule], root / "\0\0", True)]
        return replace(scope, git=git)

    def read_index(self, top: Path) -> bool:
        """Records what the repository at `top` tracks, and returns whether Git could read it."""
        try:
            index = [entry for entry in _git.index(top) if entry.path.is_relative_to(self.root)]
            if _platform.WINDOWS:
                self.converted.update(_git.converted(top, self.root))
        except _git.GitError as cause:
            shown = _platform.plain(top)
            self.warnings.append(f"committed files in {shown} that match an ignore pattern are not uploaded: {cause}")
            return False
        for entry in index:
            path = entry.path
            while path not in self.tracked:
                self.tracked.add(path)
                path = path.parent
        self.submodules.update(entry.path for entry in index if entry.is_submodule)
        self.hidden.update(entry.path for entry in index if entry.hides_changes)
        if absent := next((entry.path for entry in index if entry.is_sparse and not os.path.lexists(entry.path)), None):
            name = absent.relative_to(self.root)
            self.warnings.append(f"files outside the sparse checkout, such as {name}, are not uploaded")
        return True

    def visit(self, directory: Path, scope: Scope) -> Iterator[Path]:
        if directory != self.root and (directory / ".git").exists():
            # If either repository is missing or unreadable, only the outer patterns may keep a private file out.
            if self.read_index(directory) and scope.has_index:
                scope = replace(scope, git=[], is_ignored=False)
            scope = _enter_repository(scope, directory)
        git = scope.git + _rules(directory, ".gitignore", scope.ignores_case)
        overrides = scope.overrides + _rules(directory, IGNORE_FILE)
        children = sorted(directory.iterdir(), key=lambda path: _platform.remote_name(path.name))
        if not children and directory in self.submodules:
            name = directory.relative_to(self.root)
            self.warnings.append(f"submodule {name} is empty; run `git submodule update --init --recursive`")
        for path in children:
            is_directory = not path.is_symlink() and path.is_dir() and not _platform.is_link(path.lstat())
            excluded = _excludes(overrides, path, is_directory)
            is_ignored = scope.is_ignored or (excluded is None and bool(_excludes(git, path, is_directory)))
            if is_ignored and excluded is None and path in self.hidden:
                self.withheld.append(path)
            elif path.name != ".git" and not excluded and (not is_ignored or path in self.tracked):
                yield path
                if is_directory:
                    yield from self.visit(path, replace(scope, git=git, overrides=overrides, is_ignored=is_ignored))


def walk(root: Path, warnings: list[str] | None = None, converted: set[Path] | None = None) -> Iterator[Path]:
    """Yields the included paths below the absolute `root`, parents first.

    It adds to `warnings`, and on Windows to `converted` the files that Git checked out with CRLF line ends.
    """
    state = Walk(root, [] if warnings is None else warnings, set() if converted is None else converted)
    yield from state.visit(root, state.root_scope())
    if state.withheld:
        name = state.withheld[0].relative_to(root)
        state.warnings.append(
            f"ignored files marked skip-worktree or assume-unchanged, such as {name}, are not uploaded"
        )
