"""Client for the Holdfast GPU rental platform. Start with `Client`."""

from ._client import Client
from ._errors import (
    AuthenticationError,
    BusyError,
    CertificateError,
    CompactedError,
    ConfigError,
    HoldfastError,
    InvalidRequestError,
    NotFoundError,
    OutcomeUnknownError,
    PermissionDeniedError,
    ProblemError,
    RejectedError,
    TransferError,
    UnavailableError,
    WaitTimeoutError,
)
from ._events import EventStream
from ._models import Event, Lease, LogLine, Offer, Quote, Usage, UsageRow
from ._order import Options
from ._transport import new_request_id

__all__ = [
    "AuthenticationError",
    "BusyError",
    "CertificateError",
    "Client",
    "CompactedError",
    "ConfigError",
    "Event",
    "EventStream",
    "HoldfastError",
    "InvalidRequestError",
    "Lease",
    "LogLine",
    "NotFoundError",
    "Offer",
    "Options",
    "OutcomeUnknownError",
    "PermissionDeniedError",
    "ProblemError",
    "Quote",
    "RejectedError",
    "TransferError",
    "UnavailableError",
    "Usage",
    "UsageRow",
    "WaitTimeoutError",
    "new_request_id",
]
