"""Holds a download until it is complete, and then moves it into place.

Files are staged under numbers, so their names reach the file system only after the whole archive has been checked.
"""

import errno
import itertools
import os
import secrets
import shutil
import tempfile
from collections import defaultdict
from contextlib import suppress
from pathlib import Path

from . import _platform
from ._errors import TransferError
from ._symlinks import HOPS_MAX

# A path below the root, in the workload's names. Unlike Windows paths, these differ if their case does.
Parts = tuple[str, ...]

# Why creating a name can fail, apart from a fault of the disk.
NAME_ERRORS = {
    errno.EEXIST: "this file system takes it for another name in the copy",
    **dict.fromkeys([errno.EILSEQ, errno.EINVAL, errno.ENAMETOOLONG], "this file system rejects the name"),
}


class Staging:
    def __init__(self, root: Path) -> None:
        self._root, self._numbers = root, itertools.count()
        # Every path and its parents, in the order of the archive.
        self._paths: dict[Parts, None] = {}
        self._directories: set[Parts] = {()}
        self._files: dict[Parts, Path] = {}
        self._links: dict[Parts, str] = {}
        # What the copy lacks, and why. A directory stands for its contents too.
        self.lacking: dict[Parts, str] = {}
        # Symlinks that could not be created on Linux, where that is only a warning.
        self.skipped: list[str] = []
        self._directory = root / f".holdfast-partial-{secrets.token_hex(4)}"
        # On Windows, files would keep a private directory's access list when they move out of it.
        self._directory.mkdir(0o777 if _platform.WINDOWS else 0o700)

    def close(self) -> None:
        # A virus scanner may still have a file open.
        shutil.rmtree(self._directory, ignore_errors=_platform.WINDOWS)

    def _add(self, parts: Parts) -> None:
        parents = [parts[:depth] for depth in range(1, len(parts))]
        self._directories.update(parents)
        self._paths.update(dict.fromkeys([*parents, parts]))

    def add_directory(self, parts: Parts) -> None:
        self._add(parts)
        self._directories.add(parts)

    def add_file(self, parts: Parts) -> Path:
        """Returns where to write the file."""
        self._add(parts)
        self._links.pop(parts, None)
        self._files[parts] = self._directory / str(next(self._numbers))
        return self._files[parts]

    def add_link(self, parts: Parts, target: str) -> None:
        self.add_file(parts)
        self._links[parts] = target

    def _local(self, parts: Parts) -> Path:
        return _platform.local_path(self._root, parts)

    def _leads_to_directory(self, link: Parts) -> bool:
        reached: Parts = ()
        rest, hops = list(link), 0
        while rest and hops <= HOPS_MAX:
            if (name := rest.pop(0)) == "..":
                reached = reached[:-1]
            elif (target := self._links.get((*reached, name))) is not None:
                rest[:0], hops = target.split("/"), hops + 1
            elif name not in ("", "."):
                reached += (name,)
        return not rest and (reached in self._directories or self._local(reached).is_dir())

    def _create_links(self) -> None:
        for parts, target in self._links.items():
            staged, is_directory = self._files[parts], False
            with suppress(OSError):
                if _platform.WINDOWS:
                    # Windows follows a link only if it has backslashes, and is marked with its target's type.
                    target = str(_platform.local_path(Path(), target.split("/")))
                    is_directory = self._leads_to_directory(parts)
                staged.symlink_to(target, is_directory)
            if staged.is_symlink():
                continue
            if _platform.LINUX:
                self.skipped.append("/".join(parts))
                del self._files[parts]
            else:
                hint = "; turn on Developer Mode" if _platform.WINDOWS else ""
                self.lacking[parts] = f"cannot create a symlink{hint}"

    def _try_names(self, parent: Parts, names: list[str]) -> None:
        """Creates one directory's names as empty files. Only the file system knows which ones it folds together."""
        existing: set[str] = set()
        with suppress(OSError):
            existing = {path.name for path in self._local(parent).iterdir()}
        with tempfile.TemporaryDirectory(dir=self._directory) as trial:
            for name in names:
                parts, local = (*parent, name), _platform.local_name(name)
                if existing and _platform.is_respelled(local, existing) and os.path.lexists(self._local(parts)):
                    self.lacking[parts] = "this file system takes it for another name that already exists"
                    continue
                try:
                    Path(trial, local).touch(exist_ok=False)
                except OSError as error:
                    if error.errno not in NAME_ERRORS:
                        raise
                    self.lacking[parts] = NAME_ERRORS[error.errno]

    def _held(self) -> list[Parts]:
        """Returns the paths that the file system can hold, parents first, and adds the others to `lacking`."""
        children: defaultdict[Parts, list[str]] = defaultdict(list)
        for parts in self._paths:
            if parts and parts not in self.lacking:
                children[parts[:-1]].append(parts[-1])
        held: list[Parts] = [()]
        # The list grows as the loop runs.
        for parent in held:
            if (names := children.get(parent, [])) and not _platform.LINUX:
                self._try_names(parent, names)
            held += [(*parent, name) for name in names if (*parent, name) not in self.lacking]
        return held

    def _replace(self, parts: Parts) -> None:
        staged, path = self._files[parts], self._local(parts)
        try:
            # Windows renames nothing onto a link to a directory, and no such link onto anything.
            if _platform.WINDOWS and (path.is_symlink() or parts in self._links):
                path.unlink(missing_ok=True)
            staged.replace(path)
        except PermissionError:
            if not _platform.WINDOWS:
                raise
            self.lacking[parts] = "the existing file is read-only, or open in another program"

    def commit(self) -> None:
        """Moves the staged files into place, after checking that no target path conflicts or crosses a link."""
        self._create_links()
        held = self._held()
        directories = [parts for parts in held if parts in self._directories]
        files = [parts for parts in held if parts in self._files]
        for parts in directories:
            path = self._local(parts)
            # The root is resolved, but may be a volume's mount point, which Windows stores as a junction.
            is_link = bool(parts) and os.path.lexists(path) and _platform.is_link(path.lstat())
            if parts in self._files or is_link or (path.exists() and not path.is_dir()):
                shown = _platform.plain(path)
                raise TransferError(f"cannot create the directory {shown}: a file or symlink is in its place")
        for path in map(self._local, files):
            if path.is_dir() and not path.is_symlink():
                raise TransferError(f"cannot write {_platform.plain(path)}: a directory is in its place")
        for path in map(self._local, directories[1:]):
            path.mkdir(exist_ok=True)
        for parts in files:
            self._replace(parts)
