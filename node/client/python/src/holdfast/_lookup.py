"""Finds the lease or task that an ID, a name or an object stands for."""

import re

from . import _array
from ._errors import ProblemError, problem_error
from ._models import Lease, Task
from ._transport import Transport

Which = str | Lease | Task

ID = re.compile(r"(lease-)?([0-9]+\.)?[0-9]+")
NAME_BYTES_MAX = 63
PAGE_MAX = 1_000


def _unknown(detail: str) -> ProblemError:
    return problem_error(404, {"code": "lease-unknown", "detail": detail}, None)


def _named(transport: Transport, name: str, tenant: str | None) -> str | None:
    """Returns the only live lease with this name, or else the one that ended last."""
    for ended in (False, True):
        params = {"name": name, "tenant": tenant, "ended": str(ended).lower(), "limit": str(PAGE_MAX)}
        while True:
            page = transport.call("GET", "/v1/leases", params)
            # An old node ignores the filter.
            found = [raw for raw in page["leases"] if raw.get("label") == name]
            params["cursor"] = page.get("next")
            if found or not params["cursor"]:
                break
        if len(found) > 1 and not ended:
            examples = " and ".join(raw["id"] for raw in found[:2])
            raise ValueError(f"several live leases are named {name}, such as {examples}; pass an ID")
        if found:
            return str(max(found, key=lambda raw: raw["since_ms"])["id"])
    return None


def find(transport: Transport, which: Which, tenant: str | None = None) -> str | Task:
    """Returns a lease's ID, or a task as it is now. `ARRAY_INDEX` is a task, unless a lease has that name."""
    if isinstance(which, Task):
        return _array.task(transport, which.array, which.index)
    text = which.id if isinstance(which, Lease) else str(which)
    if ID.fullmatch(text):
        return text
    task = re.fullmatch(r"(.+)_([0-9]{1,10})", text)
    is_valid = isinstance(which, str) and re.fullmatch(r"\w[^\s/:]*", text)
    if not is_valid or len((task[1] if task else text).encode()) > NAME_BYTES_MAX:
        raise ValueError(f"invalid lease {text[:20]!r}; expected an ID such as 'lease-12', or a name")
    if len(text.encode()) <= NAME_BYTES_MAX and (lease := _named(transport, text, tenant)):
        return lease
    if task and (array := task[1] if ID.fullmatch(task[1]) else _named(transport, task[1], tenant)):
        return _array.task(transport, array, int(task[2]))
    raise _unknown(f"no lease named {text}")


def lease_id(transport: Transport, which: Which, tenant: str | None = None) -> str:
    if isinstance(found := find(transport, which, tenant), str):
        return found
    if not found.lease:
        raise _unknown(f"task {found.index} of {found.array} has no lease; it is {found.status}")
    return found.lease
