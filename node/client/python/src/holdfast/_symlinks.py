"""Finds the symlinks that will not resolve in the workload. They are never followed: a target may be private."""

from collections.abc import Iterator
from pathlib import Path, PurePosixPath
from typing import Any

from . import _platform

# Linux follows this many symlinks in one path.
HOPS_MAX = 40
WORKSPACE = PurePosixPath("/workspace")

# Each uploaded path, with its target if it is a symlink.
Tree = dict[PurePosixPath, str | None]


def _missing(tree: Tree, link: PurePosixPath) -> PurePosixPath | None:
    """Returns the path outside `tree` that `link` resolves to, `link` itself for a loop, or else `None`."""
    reached, rest, hops = PurePosixPath(), list(link.parts), 0
    while rest:
        name = rest.pop(0)
        if name == ".." and reached.parts:
            reached = reached.parent
        elif reached / name not in tree:
            return reached.joinpath(name, *rest)
        elif (target := tree[reached / name]) is None:
            reached /= name
        elif (hops := hops + 1) > HOPS_MAX:
            return link
        else:
            rest[:0] = PurePosixPath(target).parts
    return None


def unresolved(root: Path, entries: list[dict[str, Any]], job: dict[str, Any]) -> Iterator[str]:
    """Yields a warning for each symlink that leads neither into the upload nor into an input or volume of `job`."""
    tree: Tree = {PurePosixPath(entry["path"]): entry.get("link") for entry in entries}
    provided = [item["path"] for item in job.get("inputs") or []] + [
        item["target"] for item in job.get("volumes") or []
    ]
    for link, target in tree.items():
        if not target:
            continue
        path = PurePosixPath(target) if (has_drive := _platform.has_drive(target)) else _missing(tree, link)
        if path is None or any((WORKSPACE / path).is_relative_to(WORKSPACE / mount) for mount in provided):
            continue
        if path == link:
            problem = "is a loop"
        elif path.is_relative_to(_platform.remote_path(root)):
            problem = "uses an absolute path on this machine; make it relative"
        elif has_drive or path.is_absolute() or path.parts[0] == "..":
            problem = "leads outside the project, so its target is not uploaded; copy it in, or use an input or volume"
        elif _platform.local_path(root, link.parts).exists():
            problem = "leads to an ignored path; include that with `!` in .holdfastignore"
        else:
            problem = "leads to a path that does not exist"
        yield f"symlink {link} -> {target} {problem}"
