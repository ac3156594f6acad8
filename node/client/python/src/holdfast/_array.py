"""Reads the tasks of an array, and copies their files."""

import operator
import os
import warnings
from collections.abc import Iterator
from itertools import islice
from pathlib import Path

from . import _download
from ._errors import NotFoundError, RejectedError, TransferError, UnavailableError
from ._models import Task
from ._transport import Params, Transport

# Tasks that a message names.
SHOWN_MAX = 10
# Each unreachable task takes the whole retry period.
UNREACHABLE_MAX = 3


def task(transport: Transport, array: str, index: int) -> Task:
    return Task.from_json(array, transport.call("GET", f"/v1/leases/{array}/tasks/{operator.index(index)}"))


def tasks(transport: Transport, array: str, status: str | None = None) -> Iterator[Task]:
    start = 0
    while start is not None:
        page = transport.call("GET", f"/v1/leases/{array}/tasks", {"from": start, "status": status})
        yield from (Task.from_json(array, raw) for raw in page["tasks"])
        start = page.get("next")


def _listed(reasons: dict[int, str]) -> str:
    shown = ", ".join(f"{index} ({reason})" for index, reason in islice(reasons.items(), SHOWN_MAX))
    return f"{len(reasons)} task(s): {shown}{', ...' if len(reasons) > SHOWN_MAX else ''}"


def download(transport: Transport, array: str, params: Params, path: str, to: str | os.PathLike[str]) -> Path:
    """Copies each task's file, or its directory's contents, into `to/INDEX`, and then reports what it lacks."""
    root, copied, unreachable = Path(to).expanduser().resolve(), 0, 0
    unfinished: dict[int, str] = {}
    lost: dict[int, str] = {}
    for one in tasks(transport, array):
        if one.status != "succeeded":
            unfinished[one.index] = one.status
        if not one.lease or one.status == "waiting":
            continue
        if unreachable == UNREACHABLE_MAX:
            lost[one.index] = "not tried"
            continue
        try:
            _download.fetch(
                transport, f"/v1/leases/{one.lease}/files", params, path, root / str(one.index), contents=True
            )
            copied += 1
        except (NotFoundError, RejectedError) as error:
            if one.status == "succeeded":
                lost[one.index] = str(error)
        except (TransferError, UnavailableError) as error:
            lost[one.index] = str(error)
            unreachable += isinstance(error, UnavailableError)
    if unfinished and copied:
        warnings.warn(f"{path!r} is missing or may be incomplete for {_listed(unfinished)}", stacklevel=3)
    if lost or not copied:
        raise TransferError(f"copied {path!r} of {copied} task(s), but not of {_listed(lost or unfinished)}")
    return root
