"""Lists a project directory as `holdfast run` does, without what .gitignore and .holdfastignore exclude."""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from wcmatch import glob

from ._credentials import read_text

FLAGS = glob.GLOBSTAR | glob.DOTGLOB | glob.BRACE | glob.FORCEUNIX
# Lowest precedence first. Within each, a deeper file and a later line win.
IGNORE_FILES = [".git/info/exclude", ".gitignore", ".holdfastignore"]


@dataclass(frozen=True)
class Rule:
    precedence: int
    base: str | None
    """The directory that the pattern is relative to; `None` if it applies to names at any depth."""
    regex: re.Pattern[str]
    only_directories: bool
    excludes: bool


def _rules(directory: Path) -> Iterator[Rule]:
    base = directory.as_posix().rstrip("/") + "/"
    for precedence, name in enumerate(IGNORE_FILES):
        for line in read_text(directory / name).split("\n") if (directory / name).is_file() else []:
            line = line if line.endswith("\\ ") else line.rstrip()
            pattern = line.removeprefix("!").removesuffix("/")
            # To Git, a trailing backslash makes a pattern match nothing.
            if pattern and not line.startswith("#") and not pattern.replace("\\\\", "").endswith("\\"):
                # In Git, `a/**` matches what is inside `a`, but not `a` itself.
                expressions, _ = glob.translate(re.sub(r"/\*\*$", "/**/*", pattern).removeprefix("/"), flags=FLAGS)
                regex = re.compile("|".join(expressions))
                yield Rule(
                    precedence, base if "/" in pattern else None, regex, line.endswith("/"), not line.startswith("!")
                )


def _is_excluded(path: Path, is_directory: bool, rules: list[Rule]) -> bool:
    text, name = path.as_posix(), path.name
    for rule in reversed(rules):
        subject = text.removeprefix(rule.base) if rule.base else name
        if (is_directory or not rule.only_directories) and rule.regex.fullmatch(subject):
            return rule.excludes
    return False


def _walk(directory: Path, inherited: list[Rule]) -> Iterator[Path]:
    rules = sorted([*inherited, *_rules(directory)], key=lambda rule: rule.precedence)
    for path in sorted(directory.iterdir()):
        is_directory = not path.is_symlink() and path.is_dir()
        if path.name != ".git" and not _is_excluded(path, is_directory, rules):
            yield path
            if is_directory:
                yield from _walk(path, rules)


def walk(root: Path) -> Iterator[Path]:
    """Yields the included paths below the absolute `root`, parents first. Symlinks are not followed."""
    # Directories above count only up to the top of the repository, if there is one.
    top = next((above for above in [root, *root.parents] if (above / ".git").exists()), root)
    parents = [above for above in reversed(root.parents) if above.is_relative_to(top)]
    return _walk(root, [rule for above in parents for rule in _rules(above)])
