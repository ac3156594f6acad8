"""Finds the lease or task that an ID, a name or an object stands for."""

import logging
import re
from contextlib import suppress
from typing import Any

from . import _array
from ._errors import NotFoundError, ProblemError, problem_error
from ._models import Lease, Task
from ._transport import Transport

LeaseRef = str | Lease | Task

ID = re.compile(r"(lease-)?([0-9]+\.)?[0-9]+")
NAME_BYTES_MAX = 63
PAGE_MAX = 1_000


def _unknown(detail: str) -> ProblemError:
    return problem_error(404, {"code": "lease-unknown", "detail": detail}, None)


def _named(transport: Transport, name: str, tenant: str | None, ended: bool) -> list[dict[str, Any]]:
    params = {"name": name, "tenant": tenant, "ended": str(ended).lower(), "limit": str(PAGE_MAX)}
    while True:
        page = transport.call("GET", "/v1/leases", params)
        # An old node ignores the filter. `label` is the lease's name.
        found = [raw for raw in page["leases"] if raw.get("label") == name]
        params["cursor"] = page.get("next")
        if found or not params["cursor"]:
            return found


def _find_by_name(transport: Transport, name: str, tenant: str | None) -> dict[str, Any] | None:
    """Returns the only live lease with this name, or else the one that ended last. The caller's own come first."""
    own: list[dict[str, Any]] = []
    others: list[dict[str, Any]] = []
    for ended in (False, True):
        found = _named(transport, name, tenant, ended)
        has_owners = any(raw.get("owner") for raw in found)
        user = transport.call("GET", "/v1/session").get("user") if has_owners else None
        own, others = [raw for raw in found if raw.get("owner") == user], others or found
        if own:
            break
    found = own or others
    if len(found) > 1 and found[0]["status"] != "ended":
        examples = " and ".join(raw["id"] for raw in found[:2])
        raise ValueError(f"several live leases are named {name}, such as {examples}; pass an ID")
    lease = max(found, key=lambda raw: raw["since_ms"], default=None)
    if lease and not own:
        owner = lease.get("owner") or "the tenant"
        logging.getLogger("holdfast").warning("%s is %s, which belongs to %s", name, lease["id"], owner)
    return lease


def _log_index(lease: dict[str, Any]) -> int:
    return int(re.split(r"[-.]", lease["id"])[-1])


def _task(
    transport: Transport, name: str, index: int, tenant: str | None, newer_than: dict[str, Any] | None
) -> Task | None:
    """Returns a task, if `name` is an array that was requested after the lease `newer_than`."""
    array = (
        transport.call("GET", f"/v1/leases/{name}") if ID.fullmatch(name) else _find_by_name(transport, name, tenant)
    )
    if array and array.get("array") and (not newer_than or _log_index(array) > _log_index(newer_than)):
        return _array.task(transport, array["id"], index)
    return None


def find(transport: Transport, reference: LeaseRef, tenant: str | None = None) -> str | Task:
    """Returns a lease's ID, or the current state of a task.

    `lr[3]` and `lr_3` name task 3 of the array `lr`, but a live or newer lease named `lr_3` takes precedence.
    """
    if isinstance(reference, Task):
        return _array.task(transport, reference.array, reference.index)
    text = reference.id if isinstance(reference, Lease) else str(reference)
    if ID.fullmatch(text):
        return text
    bracketed = re.fullmatch(r"([^\[]+)\[([0-9]{1,10})\]", text)
    task = bracketed or re.fullmatch(r"(.+)_([0-9]{1,10})", text)
    is_valid = isinstance(reference, str) and re.fullmatch(r"\w[^\s/:]*", text)
    if not is_valid or len((task[1] if task else text).encode()) > NAME_BYTES_MAX:
        raise ValueError(f"invalid lease {text[:20]!r}; expected an ID such as 'lease-12', or a name")
    if not bracketed and len(text.encode()) <= NAME_BYTES_MAX and (named := _find_by_name(transport, text, tenant)):
        if task and (named["status"] == "ended" or named.get("task")):
            with suppress(NotFoundError, ValueError):
                return _task(transport, task[1], int(task[2]), tenant, named) or str(named["id"])
        return str(named["id"])
    if task and (found := _task(transport, task[1], int(task[2]), tenant, None)):
        return found
    raise _unknown(f"no lease named {text}")


def lease_id(transport: Transport, reference: LeaseRef, tenant: str | None = None) -> str:
    if isinstance(found := find(transport, reference, tenant), str):
        return found
    if not found.lease:
        raise _unknown(f"task {found.index} of {found.array} has no lease; it is {found.status}")
    return found.lease
