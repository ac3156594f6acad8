"""A local SMTP server (aiosmtpd) that keeps what it receives.

with SmtpServer() as smtp:
    ...  # append smtp.section() to the voters' holdfast.toml, and turn email on in the storefront
    message = smtp.wait(to="user@example.com", containing="/#/top-up")
"""

import asyncio
import email
import email.policy
import ssl
import subprocess
import threading
from dataclasses import dataclass
from email.message import EmailMessage
from pathlib import Path
from typing import Any, Literal, Self

from aiosmtpd.smtp import SMTP, AuthResult, Envelope, Session

Tls = Literal["none", "starttls", "implicit"]
SENDER = "billing@gpu.example.com"


@dataclass(frozen=True)
class Received:
    """One message, with its envelope."""

    recipients: list[str]
    raw: bytes
    headers: EmailMessage

    @property
    def subject(self) -> str:
        return str(self.headers["Subject"])

    @property
    def text(self) -> str:
        return str(self.headers.get_content()).replace("\r\n", "\n")


class SmtpServer:
    """Listens on a free loopback port. TLS and a password need a `directory` for their files."""

    def __init__(self, directory: Path | None = None, tls: Tls = "none", password: str | None = None) -> None:
        self.directory, self.tls, self.password = directory, tls, password
        self.messages: list[Received] = []
        self.port = 0
        self.connections = 0
        # Replies that replace "250 OK": to MAIL, to RCPT by address, and to a message, which is kept all the same.
        self.sender_reply: str | None = None
        self.recipient_replies: dict[str, str] = {}
        self.data_reply: str | None = None
        self._arrived = threading.Condition()
        self._context = None if tls == "none" else self._certify()
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)

    def __enter__(self) -> Self:
        context = self._context if self.tls == "implicit" else None
        self._server = self._loop.run_until_complete(
            self._loop.create_server(self._accept, "127.0.0.1", 0, ssl=context)
        )
        self.port = self._server.sockets[0].getsockname()[1]
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._loop.call_soon_threadsafe(self._server.close)
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def section(self) -> str:
        """Returns the `[email]` section of holdfast.toml for this server."""
        lines = ["[email]", 'host = "127.0.0.1"', f"port = {self.port}", f'from = "{SENDER}"', f'tls = "{self.tls}"']
        if self._context:
            lines.append(f'ca_file = "{self.file("ca.pem")}"')
        if self.password:
            self.file("password").write_text(self.password + "\n")
            lines += ['username = "holdfast"', f'password_file = "{self.file("password")}"']
        return "\n" + "\n".join(lines) + "\n"

    def file(self, name: str) -> Path:
        assert self.directory, "TLS and passwords need a directory"
        return self.directory / f"smtp-{name}"

    def find(self, to: str | None = None, containing: str = "") -> list[Received]:
        """Returns the messages to an address whose subject or text contains a string."""
        addressed = [each for each in self.messages if to is None or to in each.recipients]
        return [each for each in addressed if containing in each.subject or containing in each.text]

    def wait(self, to: str | None = None, containing: str = "", seconds: float = 60) -> Received:
        """Waits until `find` has a result, and returns the first."""
        with self._arrived:
            found = self._arrived.wait_for(lambda: self.find(to, containing), seconds)
        assert found, f"no email to {to} with {containing!r} in {[(m.recipients, m.subject) for m in self.messages]}"
        return found[0]

    async def handle_MAIL(self, _: SMTP, __: Session, envelope: Envelope, address: str, ___: list[str]) -> str:
        if not self.sender_reply:
            envelope.mail_from = address
        return self.sender_reply or "250 OK"

    async def handle_RCPT(self, _: SMTP, __: Session, envelope: Envelope, address: str, ___: list[str]) -> str:
        if reply := self.recipient_replies.get(address):
            return reply
        envelope.rcpt_tos.append(address)
        return "250 OK"

    async def handle_DATA(self, _: SMTP, __: Session, envelope: Envelope) -> str:
        raw, reply = envelope.original_content or b"", self.data_reply
        parsed = email.message_from_bytes(raw, policy=email.policy.default)
        with self._arrived:
            self.messages.append(Received(list(envelope.rcpt_tos), raw, parsed))
            self._arrived.notify_all()
        return reply or "250 OK"

    def _accept(self) -> SMTP:
        self.connections += 1
        starttls = self.tls == "starttls"
        return SMTP(
            self,
            hostname="localhost",
            loop=self._loop,
            tls_context=self._context if starttls else None,
            require_starttls=starttls,
            authenticator=self._authenticate,
            auth_required=starttls and self.password is not None,
            auth_require_tls=starttls,
        )

    def _authenticate(self, _: SMTP, __: Session, ___: Envelope, ____: str, login: Any) -> AuthResult:
        return AuthResult(success=(login.login, login.password.decode()) == (b"holdfast", self.password), handled=False)

    def _certify(self) -> ssl.SSLContext:
        def issue(name: str, *options: str | Path) -> None:
            request = f"openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN={name}".split()
            key, certificate = self.file(f"{name}.key"), self.file(f"{name}.pem")
            subprocess.run([*request, "-keyout", key, "-out", certificate, *options], check=True, capture_output=True)

        issue("ca")
        extensions = ["-addext", "subjectAltName=IP:127.0.0.1", "-addext", "basicConstraints=CA:FALSE"]
        issue("server", "-CA", self.file("ca.pem"), "-CAkey", self.file("ca.key"), *extensions)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(self.file("server.pem"), self.file("server.key"))
        return context
