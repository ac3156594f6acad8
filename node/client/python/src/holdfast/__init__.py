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
    WorkspaceError,
)
from ._events import EventStream
from ._models import Event, Lease, LogLine, Offer, Quote, Snapshot, Usage, UsageRow, Volume, Workspace
from ._order import Options, StartOptions
from ._transport import new_request_id
from ._volumes import SavedImages, Volumes, Workspaces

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
    "SavedImages",
    "Snapshot",
    "StartOptions",
    "TransferError",
    "UnavailableError",
    "Usage",
    "UsageRow",
    "Volume",
    "Volumes",
    "WaitTimeoutError",
    "Workspace",
    "WorkspaceError",
    "Workspaces",
    "new_request_id",
]
