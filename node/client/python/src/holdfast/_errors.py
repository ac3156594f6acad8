"""Exceptions, and their mapping from RFC 9457 problem documents."""

import re
from typing import Any

TOKEN_TEXT = re.compile(r"hfa\.[0-9a-f]*\.[0-9a-f]*", re.IGNORECASE)


class HoldfastError(Exception):
    """The base of this package's exceptions."""

    def __init__(self, message: str) -> None:
        # A message may quote an argument into which a token was pasted by mistake.
        super().__init__(TOKEN_TEXT.sub("<token>", message))


class ConfigError(HoldfastError):
    """The credentials are missing or malformed."""


class CertificateError(HoldfastError):
    """No server has a valid certificate from the cluster's CA. The token was not sent."""


class UnavailableError(HoldfastError):
    """No node served the request in time. It had no effect."""


class OutcomeUnknownError(HoldfastError):
    """A write may or may not have taken effect. Repeat it with `request_id` so that it does only once."""

    request_id: str


class CompactedError(HoldfastError):
    """Events were deleted before they were read. The retained ones follow `position`."""

    position: str


class WaitTimeoutError(HoldfastError, TimeoutError):
    """The lease did not end, or the workspace did not start or stop, in time. It continues, and may be billed."""


class WorkspaceError(HoldfastError):
    """A workspace stopped while it was starting, or a stop did not leave it stopped and saved."""


class TransferError(HoldfastError):
    """A directory cannot be uploaded, or a download cannot be unpacked or is incomplete."""


class ProblemError(HoldfastError):
    """A node rejected the request. Branch on `code`; `problem` is the whole document."""

    status: int
    code: str
    problem: dict[str, Any]
    retry_after: float | None


class InvalidRequestError(ProblemError):
    """400 or 413: a value is malformed or too large."""


class AuthenticationError(ProblemError):
    """The token is unknown, expired or revoked."""


class PermissionDeniedError(ProblemError):
    """403: the token's role does not allow this."""


class NotFoundError(ProblemError):
    """404 or 410: the item does not exist, or no longer does."""


class RejectedError(ProblemError):
    """402, 409 or 422: the cluster's state or rules forbid this."""


class BusyError(ProblemError):
    """429: the tenant reached a limit."""


BY_STATUS: dict[int, type[ProblemError]] = {
    400: InvalidRequestError,
    401: AuthenticationError,
    402: RejectedError,
    403: PermissionDeniedError,
    404: NotFoundError,
    409: RejectedError,
    410: NotFoundError,
    413: InvalidRequestError,
    422: RejectedError,
    429: BusyError,
}


def problem_error(status: int, problem: dict[str, Any], retry_after: float | None) -> ProblemError:
    """Builds the exception for an error response. `problem` is empty if the response had none."""
    error = BY_STATUS.get(status, ProblemError)(str(problem.get("detail", f"status {status} without details")))
    error.status, error.code, error.problem = status, str(problem.get("code", "")), problem
    error.retry_after = retry_after
    return error
