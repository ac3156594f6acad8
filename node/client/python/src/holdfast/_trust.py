"""The cluster CA: its fingerprint, the name that it certifies, and its retrieval for an invitation."""

import hashlib
import re
import socket
import ssl
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from ._errors import CertificateError, ConfigError, UnavailableError

CONNECT_TIMEOUT = 3.0
PEM = re.compile(r"-----BEGIN CERTIFICATE-----.*?-----END CERTIFICATE-----", re.DOTALL)
# The DER tag of an X.509 certificate's optional version field.
VERSION_TAG = 0xA0


@dataclass(frozen=True)
class ClusterCa:
    """A cluster's CA certificate."""

    der: bytes
    cluster: str
    fingerprint: str
    """SHA-256 of the SubjectPublicKeyInfo, in hexadecimal."""

    @classmethod
    def from_pem(cls, text: str, source: str) -> "ClusterCa":
        with suppress(ValueError, IndexError, ssl.SSLError):
            der = ssl.PEM_cert_to_DER_cert(PEM.findall(text)[0])
            ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=der)
            fields = [field for field in _children(_children(der)[0]) if field[0] != VERSION_TAG]
            _serial, _algorithm, _issuer, _validity, subject, public_key, *_ = fields
            if name := re.search(rb"Holdfast cluster ([0-9a-f]{32})", subject):
                return cls(der, name[1].decode(), hashlib.sha256(public_key).hexdigest())
        raise ConfigError(f"{source} is not a cluster CA certificate; copy identity/ca.crt from a node again")

    @property
    def server_name(self) -> str:
        """The name in every node's certificate, at whatever address the node is reached."""
        return f"any.{self.cluster}.holdfast"

    def context(self) -> ssl.SSLContext:
        """Returns a TLS context that trusts this CA and no other."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_verify_locations(cadata=self.der)
        return context


def _extent(der: bytes) -> tuple[int, int]:
    """Returns where the content of the first DER element starts and ends."""
    if der[1] < 0x80:
        return 2, 2 + der[1]
    start = 2 + der[1] - 0x80
    return start, start + int.from_bytes(der[2:start], "big")


def _children(der: bytes) -> list[bytes]:
    """Splits a DER sequence, which OpenSSL has validated, into its elements."""
    rest, children = der[slice(*_extent(der))], []
    while rest:
        end = _extent(rest)[1]
        children.append(rest[:end])
        rest = rest[end:]
    return children


def _chain(address: str) -> list[str]:
    """Returns the certificates that a server presents, unverified and in PEM form. Sends no data."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    host, _, port = address.rpartition(":")
    # Without a server name, a node presents the cluster's chain rather than the operator's certificate.
    with (
        socket.create_connection((host.strip("[]"), int(port)), CONNECT_TIMEOUT) as plain,
        context.wrap_socket(plain) as secure,
    ):
        connection: Any = secure
        if hasattr(connection, "get_unverified_chain"):
            return [ssl.DER_cert_to_PEM_cert(der) for der in connection.get_unverified_chain()]
        # Python 3.10 to 3.12 have the method only here, where pip uses it too.
        return [certificate.public_bytes() for certificate in connection._sslobj.get_unverified_chain()]


def fetch_ca(addresses: Sequence[str], fingerprint: str) -> ClusterCa:
    """Finds the CA with this fingerprint in a node's chain. Every later connection is verified against it."""
    failures = []
    for address in addresses:
        try:
            chain = _chain(address)
        except OSError as error:
            failures.append(f"{address}: {error}")
            continue
        for pem in chain:
            with suppress(ConfigError):
                if (ca := ClusterCa.from_pem(pem, address)).fingerprint == fingerprint:
                    return ca
    if len(failures) == len(addresses):
        raise UnavailableError(f"cannot reach a node ({'; '.join(failures)})")
    raise CertificateError(f"the CA at {', '.join(addresses)} does not match the invitation; check the address")
