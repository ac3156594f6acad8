"""What differs between this machine and a workload's Linux: directories, names, modes and line ends.

The CLI follows the same rules.
"""

import errno
import io
import os
import re
import stat
import sys
import unicodedata
from collections.abc import Iterable
from pathlib import Path, PureWindowsPath

WINDOWS = sys.platform == "win32"
LINUX = sys.platform == "linux"

# WSL and Cygwin store a character that Windows forbids in a name at this offset, in the private use area.
PRIVATE_USE = 0xF000
FORBIDDEN = re.compile(r'[<>:"|?*\\\x01-\x1f]|[. ]\Z')
# Windows applies neither its 260-character limit nor its device names to a path with this prefix.
EXTENDED = "\\\\?\\"
# MAX_PATH, less the 12 characters that Windows reserves in a directory's path.
PLAIN_LENGTH_MAX = 247
JUNCTION_TAG = 0xA0000003
# A larger script is likely to carry a payload, as a self-extracting installer does.
SCRIPT_BYTES_MAX = 1 << 20


def home() -> Path:
    """Returns the home directory as Git sees it. On Windows, `Path.home` reads only USERPROFILE."""
    return Path(os.environ.get("HOME") or Path.home()) if WINDOWS else Path.home()


def config_directory() -> Path:
    if directory := os.environ.get("HOLDFAST_CONFIG"):
        return Path(directory)
    # APPDATA comes before HOME, so that Git Bash and PowerShell share one login.
    base = os.environ.get("XDG_CONFIG_HOME") or (WINDOWS and os.environ.get("APPDATA"))
    return Path(base or home() / ".config", "holdfast")


def program(name: str) -> str:
    """Returns what to execute. Given a bare name, Windows would look in the current directory before PATH."""
    if not WINDOWS:
        return name
    for directory in os.get_exec_path():
        path = Path(directory.strip('"'), f"{name}.exe")
        if path.is_absolute() and os.access(path, os.F_OK):
            return str(path)
    raise FileNotFoundError(errno.ENOENT, "not found in PATH")


def extend(path: str) -> str:
    """Returns the extended-length form of an absolute, normalised Windows path."""
    if path.startswith((EXTENDED, "\\\\.\\")):
        return path
    return EXTENDED + ("UNC" + path[1:] if path.startswith("\\\\") else path)


def shorten(path: str) -> str:
    """Reverses `extend`."""
    if path.startswith(EXTENDED + "UNC\\"):
        return "\\" + path.removeprefix(EXTENDED + "UNC")
    return path.removeprefix(EXTENDED) if path[5:6] == ":" else path


def resolve(path: str | os.PathLike[str], strict: bool = False) -> Path:
    """Returns an absolute path without symlinks, below which every `local_name` works. Join no `..` to it."""
    given = Path(path).expanduser()
    if sys.platform == "win32":
        # Windows would take a last name such as `aux` for a device.
        given = Path(extend(os.path.abspath(given / "_"))).parent  # noqa: PTH100
    return given.resolve(strict)


def plain(path: Path) -> Path:
    """Returns a resolved path as people and other programs spell it, unless only the extended form reaches it."""
    if sys.platform == "win32":
        short = shorten(str(path))
        if len(short) <= PLAIN_LENGTH_MAX and os.path.abspath(short) == short:  # noqa: PTH100
            return Path(short)
    return path


def local_name(name: str) -> str:
    """Returns the name under which this machine stores a workload's file."""
    if not WINDOWS or name in (".", ".."):
        return name
    return FORBIDDEN.sub(lambda match: chr(PRIVATE_USE + ord(match[0])), name)


def local_path(directory: Path, names: Iterable[str]) -> Path:
    return directory.joinpath(*map(local_name, names))


def remote_name(name: str) -> str:
    """Reverses `local_name`, and leaves a character that it cannot have produced."""
    if not WINDOWS:
        return name

    def restore(match: re.Match[str]) -> str:
        original = chr(ord(match[0]) - PRIVATE_USE)
        return original if FORBIDDEN.match(original + name[match.end() :]) else match[0]

    restored = re.sub("[\uf001-\uf07f]", restore, name)
    return name if restored in (".", "..") else restored


def remote_path(path: str | os.PathLike[str]) -> str:
    """Spells a path object as the workload does. A string is already spelled that way."""
    if isinstance(path, str) or not WINDOWS:
        return os.fspath(path)
    return "/".join(map(remote_name, shorten(os.fspath(path)).replace("\\", "/").split("/")))


def has_drive(target: str) -> bool:
    return WINDOWS and PureWindowsPath(target).is_absolute()


def is_link(status: os.stat_result) -> bool:
    """Whether an `lstat` describes a symlink, or a junction, which Python reports as a directory."""
    return stat.S_ISLNK(status.st_mode) or getattr(status, "st_reparse_tag", 0) == JUNCTION_TAG


def is_respelled(name: str, existing: set[str]) -> bool:
    """Whether a name that opens a file is not among its directory's `existing` names. HFS+ lists them decomposed."""
    return name not in existing and unicodedata.normalize("NFD", name) not in existing


def mode(path: Path, status: os.stat_result) -> int:
    """Returns the permissions for an upload. Windows has none, so there the content decides."""
    if not WINDOWS:
        return stat.S_IMODE(status.st_mode)
    if is_link(status):
        return 0o777
    if not stat.S_ISREG(status.st_mode):
        return 0o755
    with path.open("rb") as file:
        return 0o755 if file.read(4).startswith((b"#!", b"\x7fELF")) else 0o644


def is_crlf_script(path: Path, size: int) -> bool:
    """Whether a Windows editor has ended a script's `#!` line with CRLF, so that Linux would not run it."""
    if not WINDOWS or size > SCRIPT_BYTES_MAX:
        return False
    with path.open("rb") as file:
        if file.read(2) != b"#!" or not (line := file.readline()).endswith(b"\r\n"):
            return False
        try:
            (line + file.read()).decode()
        except UnicodeDecodeError:
            return False
    return True


def read_as_lf(file: io.BufferedReader, size: int) -> bytes:
    """Reads until it has `size` bytes with LF in place of CRLF. It never stops between the two."""
    data = b""
    while more := file.read(size - len(data)):
        if more.endswith(b"\r") and file.peek(1).startswith(b"\n"):
            more += file.read(1)
        data += more.replace(b"\r\n", b"\n")
    return data
