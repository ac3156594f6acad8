"""Finds the cluster and the token: in arguments, then the environment, then the CLI's files."""

import codecs
import ipaddress
import os
import re
import sys
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from . import _platform
from ._errors import ConfigError
from ._trust import ClusterCa, fetch_ca

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib

DEFAULT_PORT = 7400
TOKEN = re.compile(r"hfa\.[0-9a-fA-F]{16}\.[0-9a-fA-F]{64}")
INVITATION = re.compile(rf"hfi\.([0-9a-fA-F]{{64}})\.({TOKEN.pattern})@(.+)")
ADDRESS = re.compile(r"(?:\[(?P<v6>[^]]+)\]|(?:[\w-]{1,63}\.)*[\w-]{1,63}\.?)(?::(?P<port>\d{1,5}))?", re.ASCII)


@dataclass(frozen=True)
class Credentials:
    addresses: list[str]
    cluster_ca: ClusterCa
    token: str = field(repr=False)


def parse_address(text: str) -> str:
    """Returns `host:port`."""
    address = text.strip().removeprefix("https://").removesuffix("/")
    if address.count(":") > 1 and not address.startswith("["):
        address = f"[{address}]"
    with suppress(ValueError):
        if (match := ADDRESS.fullmatch(address)) and 0 < int(match["port"] or DEFAULT_PORT) < 65536:
            if match["v6"]:
                ipaddress.IPv6Address(match["v6"])
            elif re.fullmatch(r"(\d+\.){3}\d+", host := address.partition(":")[0]):
                ipaddress.IPv4Address(host)
            return address if match["port"] else f"{address}:{DEFAULT_PORT}"
    raise ConfigError(f"invalid address {text!r}; expected HOST:PORT")


def _addresses(given: str | Sequence[str]) -> list[str]:
    return [parse_address(text) for text in (given.split(",") if isinstance(given, str) else given) if text.strip()]


def read_text(path: Path) -> str:
    """Reads a text file as editors save it: UTF-8 or UTF-16, with any line ends."""
    data = path.read_bytes()
    encoding = "utf-16" if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) else "utf-8-sig"
    return re.sub(r"\r\n?", "\n", data.decode(encoding, errors="replace"))


def _read(path: Path) -> str:
    try:
        return read_text(path)
    except OSError as error:
        raise ConfigError(f"cannot read {path}: {error.strerror}") from None


def _context_file(context: str | None) -> Path | None:
    """Returns the file of the named or current context; `None` if that is the default and it has none."""
    directory = _platform.config_directory()
    name = context or os.environ.get("HOLDFAST_CONTEXT")
    if not name and (directory / "context").exists():
        name = _read(directory / "context").strip()
    if not name or name == "default":
        path = directory / "credentials.toml"
        return path if path.exists() else None
    path = directory / "contexts" / f"{name}.toml"
    if not re.fullmatch(r"\w[\w.-]{0,199}", name) or not path.exists():
        raise ConfigError(f"no context {name!r} in {path.parent}")
    return path


def _load(path: Path) -> Credentials:
    try:
        table = tomllib.loads(_read(path))
    except tomllib.TOMLDecodeError as error:
        raise ConfigError(f"{path}: {error}") from None
    for key in ("addresses", "ca", "ca_fingerprint"):
        if not table.get(key):
            raise ConfigError(f"{path}: `{key}` is missing or empty")
    addresses, token = table["addresses"], table.get("token", "")
    if not isinstance(addresses, list):
        raise ConfigError(f"{path}: `addresses` must be a list of HOST:PORT")
    cluster_ca = ClusterCa.from_pem(str(table["ca"]), f"{path}: `ca`")
    if cluster_ca.fingerprint != str(table["ca_fingerprint"]).strip().lower():
        raise ConfigError(f"{path}: `ca_fingerprint` does not match the certificate in `ca`")
    return Credentials(_addresses([str(address) for address in addresses]), cluster_ca, str(token).strip())


def _load_ca(ca: str | os.PathLike[str]) -> ClusterCa:
    if isinstance(ca, str) and "-----BEGIN" in ca:
        return ClusterCa.from_pem(ca, "the given CA")
    return ClusterCa.from_pem(_read(Path(ca)), str(ca))


def find(
    token: str | None, address: str | Sequence[str] | None, ca: str | os.PathLike[str] | None, context: str | None
) -> Credentials:
    """Takes each setting from the first source that has it. An invitation, or a named context, has all three."""
    # A pasted invitation may be wrapped, quoted, or begin with the `#` that the CLI prints.
    token = re.sub(r"""[\s'"`#]""", "", token or "")
    if not context and not token.startswith("hfi."):
        token = token or os.environ.get("HOLDFAST_TOKEN", "").strip()
        address, ca = address or os.environ.get("HOLDFAST_ADDRESS"), ca or os.environ.get("HOLDFAST_CA")
    addresses, cluster_ca = _addresses(address or []), _load_ca(ca) if ca else None

    if token.startswith("hfi."):
        if not (match := INVITATION.fullmatch(token)) or not (addresses := addresses or _addresses(match[3])):
            raise ConfigError("malformed invitation; copy the whole line again")
        if cluster_ca and cluster_ca.fingerprint != match[1].lower():
            raise ConfigError("the invitation is for another cluster than the given CA; unset HOLDFAST_CA or `ca`")
        return Credentials(addresses, cluster_ca or fetch_ca(addresses, match[1].lower()), match[2])

    if not (token and addresses and cluster_ca) and (path := _context_file(context)):
        stored = _load(path)
        # A stored token is never sent to another cluster.
        if cluster_ca is None or cluster_ca.fingerprint == stored.cluster_ca.fingerprint:
            token, addresses, cluster_ca = token or stored.token, addresses or stored.addresses, stored.cluster_ca
    if not (token and addresses and cluster_ca):
        settings = {"HOLDFAST_ADDRESS": addresses, "HOLDFAST_TOKEN": token, "HOLDFAST_CA": cluster_ca}
        missing = ", ".join(name for name, value in settings.items() if not value)
        raise ConfigError(f"no credentials: pass an invitation, run `holdfast login`, or set {missing}")
    if not TOKEN.fullmatch(token):
        raise ConfigError("not an access token (prefix `hfa`) or invitation (prefix `hfi`); copy all of it again")
    return Credentials(addresses, cluster_ca, token)
