"""Sends a request to one node after another until one serves it. A write keeps its request ID throughout."""

import base64
import json
import re
import secrets
import ssl
import time
from collections.abc import Generator, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from functools import partial
from typing import Any

import httpx

from . import _zeros
from ._credentials import Credentials, parse_address
from ._errors import CertificateError, ConfigError, OutcomeUnknownError, ProblemError, UnavailableError, problem_error
from ._trust import CONNECT_TIMEOUT

Params = Mapping[str, str | int | bool | None]

# All times are in seconds.
RETRY_DELAY = 0.2
# While there are other nodes to try, the first round uses this shorter timeout.
FIRST_TIMEOUT = 4.0
# A stream carries a heartbeat every 5 s.
TIMEOUT = 15.0
# Codes of errors that had no effect, and that another node or a later attempt may not have.
TRANSIENT = {"busy", "not-fresh", "not-here", "node-unreachable", "job-unavailable"}
# Codes after which a write may still take effect; "" is a proxy's error, without a problem document.
UNCERTAIN = {"outcome-unknown", "timed-out", ""}


def new_request_id() -> str:
    """Returns an ID under which a write takes effect at most once."""
    return f"{time.time_ns() // 1_000_000}-{secrets.token_hex(8)}"


def checked_request_id(given: str | None) -> str:
    if given is not None and not re.fullmatch(r"[0-9]+-[0-9a-f]{16}", given):
        raise ValueError("invalid request_id; use one from holdfast.new_request_id()")
    return given or new_request_id()


def _upgrade_headers() -> dict[str, str]:
    key = base64.b64encode(secrets.token_bytes(16)).decode()
    return {"connection": "upgrade", "upgrade": "websocket", "sec-websocket-version": "13", "sec-websocket-key": key}


def _problem(response: httpx.Response) -> ProblemError:
    document = None
    with suppress(ValueError):
        document = response.json()
    delay = response.headers.get("retry-after", "").strip()
    retry_after = float(delay) if re.fullmatch(r"[0-9]+", delay) else None
    return problem_error(response.status_code, document if isinstance(document, dict) else {}, retry_after)


def _is_untrusted(error: BaseException | None) -> bool:
    while error and not isinstance(error, ssl.SSLCertVerificationError):
        error = error.__cause__ or error.__context__
    return error is not None


def _is_uncertain(error: Exception) -> bool:
    """Whether the request may have been executed."""
    if isinstance(error, ProblemError):
        return error.status >= 500 and error.code in UNCERTAIN
    return not isinstance(error, httpx.ConnectError | httpx.ConnectTimeout | httpx.PoolTimeout)


def _describe(failures: Mapping[str, Exception]) -> str:
    return "; ".join(f"{address}: {str(error) or type(error).__name__}" for address, error in failures.items())


def _outcome_unknown(request_id: str, reason: str) -> OutcomeUnknownError:
    error = OutcomeUnknownError(f"outcome of request {request_id} is unknown ({reason}); retry with this request_id")
    error.request_id = request_id
    return error


class Transport:
    def __init__(self, credentials: Credentials, retry_for: float) -> None:
        # Replaced, never changed in place, so that threads can share it.
        self.addresses = credentials.addresses
        self.retry_for = retry_for
        self._has_connected = False
        self._server_name = credentials.cluster_ca.server_name
        self._new_pool = partial(
            httpx.Client,
            verify=credentials.cluster_ca.context(),
            headers={"authorization": f"Bearer {credentials.token}"},
            # Proxy variables and .netrc would divert the request or replace the token.
            trust_env=False,
            # Each open stream holds a connection; the cluster limits them.
            limits=httpx.Limits(max_connections=None, max_keepalive_connections=8),
        )
        self._http = self._new_pool()
        self._pools = [self._http]
        self._idle_pools = list[httpx.Client]()

    def close(self) -> None:
        for pool in self._pools:
            pool.close()

    @contextmanager
    def _exclusive_pool(self) -> Iterator[httpx.Client]:
        """Lends a connection pool to one stream.

        The garbage collector may close an abandoned stream in the middle of any request. That deadlocks if the
        request holds the lock of the stream's pool.
        """
        if self._http.is_closed:
            raise RuntimeError("the client has been closed")
        try:
            pool = self._idle_pools.pop()
        except IndexError:
            self._pools.append(pool := self._new_pool())
        try:
            yield pool
        finally:
            self._idle_pools.append(pool)

    def call(
        self, method: str, path: str, params: Params | None = None, body: object = None, request_id: str | None = None
    ) -> Any:
        """Exchanges JSON. A write must have a `request_id`."""
        content = None if body is None else json.dumps(body).encode()
        while True:
            try:
                return self.send(method, path, params, content, request_id=request_id).json()
            except ProblemError as error:
                # A snapshot takes as long as its files need, so `retry_for` does not limit this.
                if error.code != "snapshot-pending":
                    raise
            time.sleep(RETRY_DELAY)

    def send(
        self,
        method: str,
        path: str,
        params: Params | None = None,
        content: bytes | None = None,
        *,
        request_id: str | None = None,
        media_type: str = "application/json",
        timeout: float | None = None,
        stream: bool = False,
        websocket: bool = False,
        pool: httpx.Client | None = None,
    ) -> httpx.Response:
        """Returns a successful response. With `stream`, the caller reads and closes it."""
        query = {name: value for name, value in (params or {}).items() if value is not None}
        headers = {"accept" if content is None else "content-type": media_type}
        headers |= {"holdfast-request-id": request_id} if request_id else {}
        headers |= {"accept-encoding": _zeros.CODING} if media_type == "application/x-tar" else {}
        headers |= _upgrade_headers() if websocket else {}
        deadline = time.monotonic() + self.retry_for
        limit = timeout or (FIRST_TIMEOUT if len(self.addresses) > 1 else TIMEOUT)
        uncertain = False
        while True:
            failures: dict[str, Exception] = {}
            for address in self.addresses:
                request = self._http.build_request(
                    method,
                    f"https://{address}{path}",
                    params=query,
                    content=content,
                    headers=headers,
                    timeout=httpx.Timeout(limit, connect=CONNECT_TIMEOUT),
                    extensions={"sni_hostname": self._server_name},
                )
                try:
                    return self._attempt(pool or self._http, address, request, stream)
                except httpx.RequestError as error:
                    failures[address] = error
                except ProblemError as error:
                    if error.code not in TRANSIENT and not _is_uncertain(error):
                        # These are rejected before the cluster looks the request ID up.
                        if request_id and uncertain and (error.status in (401, 429) or error.code == "request-too-old"):
                            raise _outcome_unknown(request_id, str(error)) from error
                        raise
                    failures[address] = error
                uncertain |= _is_uncertain(failures[address])
            self._wait_or_raise(failures, deadline, request_id if uncertain else None)
            limit = timeout or TIMEOUT

    def _attempt(self, pool: httpx.Client, address: str, request: httpx.Request, stream: bool) -> httpx.Response:
        response = pool.send(request, stream=stream)
        self._has_connected = True
        if not response.is_success and response.status_code != httpx.codes.SWITCHING_PROTOCOLS:
            with closing(response):
                response.read()
            raise _problem(response)
        advertised = []
        with suppress(ConfigError):
            advertised = [parse_address(text) for text in response.headers.get("holdfast-nodes", "").split(",")]
        # The node that responded stays first: an upload's chunks must all reach one node.
        self.addresses = list(dict.fromkeys([address, *self.addresses, *advertised]))
        response.extensions["address"] = address
        return response

    def _wait_or_raise(self, failures: Mapping[str, Exception], deadline: float, uncertain_id: str | None) -> None:
        """Waits before the next round, or raises. `uncertain_id` identifies a write that may have been executed."""
        problems = [error for error in failures.values() if isinstance(error, ProblemError)]
        pause = max([RETRY_DELAY, *(problem.retry_after or 0 for problem in problems)])
        untrusted = all(map(_is_untrusted, failures.values()))
        # If the only address has never accepted a connection, it is probably wrong.
        refused = not self._has_connected and [type(error) for error in failures.values()] == [httpx.ConnectError]
        if time.monotonic() + pause < deadline and (uncertain_id or not (untrusted or refused)):
            time.sleep(pause)
        elif uncertain_id:
            raise _outcome_unknown(uncertain_id, _describe(failures))
        elif untrusted:
            raise CertificateError(f"cannot verify the server against the cluster CA ({_describe(failures)})")
        else:
            busy = (problem for problem in problems if problem.status == 429)
            raise next(busy, UnavailableError(f"no node served the request ({_describe(failures)})"))

    def demote(self, response: httpx.Response) -> None:
        """Moves the node that sent this response to the end of the address list."""
        self.addresses = sorted(self.addresses, key=lambda address: address == response.extensions["address"])

    def records(self, path: str, params: Params) -> Generator[dict[str, Any], None, None]:
        """Yields the NDJSON records of one connection, and raises `httpx.RequestError` if it breaks."""
        request = partial(self.send, "GET", path, params, media_type="application/x-ndjson", timeout=TIMEOUT)
        with self._exclusive_pool() as pool, closing(request(stream=True, pool=pool)) as response:
            rest = b""
            try:
                # Not `iter_lines`, which also splits at Unicode line separators inside JSON strings.
                for chunk in response.iter_bytes():
                    *lines, rest = (rest + chunk).split(b"\n")
                    yield from (json.loads(line) for line in lines if line)
            except httpx.RequestError:
                self.demote(response)
                raise

    def rotate(self) -> None:
        """Prefers the next node from now on."""
        first, *others = self.addresses
        self.addresses = [*others, first]
