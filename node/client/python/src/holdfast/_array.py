"""Reads the tasks of an array, and copies their files."""

import operator
import os
import warnings
from collections.abc import Iterator
from itertools import islice
from pathlib import Path

from . import _download, _platform
from ._errors import NotFoundError, RejectedError, TransferError, UnavailableError
from ._models import Task
from ._transport import Params, Transport

# The most tasks that one message lists.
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


def _summarize(reasons: dict[int, str]) -> str:
    shown = ", ".join(f"{index} ({reason})" for index, reason in islice(reasons.items(), SHOWN_MAX))
    return f"{len(reasons)} task(s): {shown}{', ...' if len(reasons) > SHOWN_MAX else ''}"


def download(transport: Transport, array: str, params: Params, path: str, to: str | os.PathLike[str]) -> Path:
    """Copies each task's file, or its directory's contents, into `to/INDEX`, and then reports missing ones."""
    root, copied, unreachable = _platform.resolve(to), 0, 0
    unfinished: dict[int, str] = {}
    failures: dict[int, str] = {}
    for current in tasks(transport, array):
        if current.status != "succeeded":
            unfinished[current.index] = current.status
        if not current.lease or current.status == "waiting":
            continue
        if unreachable == UNREACHABLE_MAX:
            failures[current.index] = "not tried"
            continue
        try:
            _download.fetch(
                transport, f"/v1/leases/{current.lease}/files", params, path, root / str(current.index), contents=True
            )
            copied += 1
        except (NotFoundError, RejectedError) as error:
            if current.status == "succeeded":
                failures[current.index] = str(error)
        except (TransferError, UnavailableError) as error:
            failures[current.index] = str(error)
            unreachable += isinstance(error, UnavailableError)
    if unfinished and copied:
        warnings.warn(f"{path!r} is missing or may be incomplete for {_summarize(unfinished)}", stacklevel=3)
    if failures or not copied:
        raise TransferError(f"copied {path!r} of {copied} task(s), but not of {_summarize(failures or unfinished)}")
    return _platform.plain(root)
