"""The operations of the client."""

from __future__ import annotations

import os
import re
import time
from collections.abc import Generator, Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Literal

import httpx

from . import _credentials, _download, _order, _upload
from ._errors import RejectedError, WaitTimeoutError
from ._events import EventStream
from ._models import Lease, LogLine, Quote, Usage, Volume, Workspace
from ._order import Command, Options, strings
from ._transport import PAUSE, Params, Transport, checked_request_id
from ._units import Duration
from ._volumes import SavedImages, Volumes, Workspaces
from ._wait import polls, seconds

if TYPE_CHECKING:
    from typing_extensions import Unpack


def _id(lease: str | Lease) -> str:
    text = lease.id if isinstance(lease, Lease) else str(lease)
    if not re.fullmatch(r"(lease-)?([0-9]+\.)?[0-9]+", text):
        raise ValueError(f"invalid lease ID {text!r}; expected one such as 'lease-12'")
    return text


class Client:
    """A connection to a cluster, which fails over between its nodes. Threads may share it.

    `token` is an access token or an invitation line, and `ca` the path or PEM text of the cluster CA. What is not given
    comes from HOLDFAST_TOKEN, HOLDFAST_ADDRESS and HOLDFAST_CA, and then from the CLI's current context; with
    `context`, from that context alone. Each request is retried for `retry_for` seconds.
    """

    def __init__(
        self,
        token: str | None = None,
        *,
        address: str | Sequence[str] | None = None,
        ca: str | os.PathLike[str] | None = None,
        context: str | None = None,
        retry_for: float = 30.0,
    ) -> None:
        self._transport = Transport(_credentials.find(token, address, ca, context), retry_for)
        self.workspaces = Workspaces(self._transport, "workspaces", Workspace.from_json)
        self.volumes = Volumes(self._transport, "volumes", Volume.from_json)
        self.saved_images = SavedImages(self._transport, "saved-images", Volume.from_json)

    def __repr__(self) -> str:
        return f"<holdfast.Client {','.join(self._transport.addresses)}>"

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Closes the connections. Leases continue."""
        self._transport.close()

    def quote(self, gpus: str, duration: Duration, **options: Unpack[Options]) -> Quote:
        """Prices what `run` would lease with the same arguments. Nothing is reserved."""
        order = _order.build(gpus, duration, ["true"], options)
        return Quote.from_json(self._transport.call("POST", "/v1/quotes", body=order))

    def run(
        self,
        gpus: str,
        duration: Duration,
        command: Command = (),
        *,
        directory: str | os.PathLike[str] | None = None,
        request_id: str | None = None,
        **options: Unpack[Options],
    ) -> str:
        """Submits a job without asking for confirmation, and returns its lease ID once the cluster has accepted it.

        A string `command` runs in `sh -c`; without one, the image's own runs. The job starts in a copy of
        `directory`, or else in an empty directory.
        """
        order = _order.build(gpus, duration, command, options)
        if directory is not None:
            order["job"]["upload"] = _upload.upload(self._transport, directory, options.get("tenant"), order["job"])
        accepted = self._transport.call("POST", "/v1/leases", body=order, request_id=checked_request_id(request_id))
        return str(accepted["lease"])

    def lease(self, lease: str | Lease) -> Lease:
        """Reads a lease."""
        return Lease.from_json(self._transport.call("GET", f"/v1/leases/{_id(lease)}"))

    def wait(self, lease: str | Lease, timeout: float | Duration | None = None) -> Lease:
        """Returns the lease once it has ended, for whatever reason. A number as `timeout` is in seconds."""
        for _ in polls(limit := seconds(timeout)):
            if (current := self.lease(lease)).status == "ended":
                return current
        raise WaitTimeoutError(f"{current.id} is still {current.status} after {limit:g} s, and continues")

    def release(self, lease: str | Lease, *, request_id: str | None = None) -> None:
        """Ends a lease and stops its workload. Does nothing if the lease is already ending or has ended."""
        try:
            self._transport.call("DELETE", f"/v1/leases/{_id(lease)}", request_id=checked_request_id(request_id))
        except RejectedError as error:
            if error.code != "lease-state" or self.lease(lease).status not in ("ending", "ended"):
                raise

    def logs(
        self,
        lease: str | Lease,
        *,
        follow: bool = False,
        rank: int | None = None,
        tail: int | None = None,
        stream: Literal["stdout", "stderr"] | None = None,
    ) -> Generator[LogLine, None, None]:
        """Yields the output so far; with `follow`, until the lease ends, across failovers."""
        path = f"/v1/leases/{_id(lease)}/logs"
        places: dict[int, str] = {}
        while True:
            after = ",".join(places.values()) or None
            params = {"follow": follow, "rank": rank, "tail": tail, "stream": stream, "after": after}
            with suppress(httpx.RequestError), closing(self._transport.records(path, params)) as records:
                for record in records:
                    line = LogLine(record["text"], record["rank"], record["epoch"], record.get("note"))
                    places[line.rank] = f"{line.rank}:{line.epoch}:{record['position']}"
                    yield line
                # A node that shuts down may end the stream early.
                if not follow or self.lease(lease).status == "ended":
                    return
            time.sleep(PAUSE)

    def download(
        self, lease: str | Lease, path: str = ".", to: str | os.PathLike[str] = ".", *, rank: int | None = None
    ) -> Path:
        """Copies a file or directory of the workload into the directory `to`, and returns its local path.

        Existing files are replaced, but only after the whole download has arrived. Without `rank`, the files of all
        ranks are merged.
        """
        params: Params = {"merge": "true"} if rank is None else {"rank": rank}
        return _download.fetch(self._transport, f"/v1/leases/{_id(lease)}/files", params, path, to)

    def usage(
        self,
        month: str = "current",
        *,
        through: str | None = None,
        by: str | Sequence[str] = "tenant",
        tenant: str | None = None,
        project: str | None = None,
    ) -> Usage:
        """Reports GPU time and cost for `month` (`2027-01`, `current` or `last`), or from it `through` another.

        `by` groups the rows by any of month, tenant, project, model, plan and lease.
        """
        params = {"month": month, "through": through, "by": ",".join(strings(by)), "tenant": tenant, "project": project}
        return Usage.from_json(self._transport.call("GET", "/v1/usage", params))

    def events(
        self,
        *,
        after: str | None = None,
        lease: str | Lease | None = None,
        types: str | Sequence[str] = (),
        topics: str | Sequence[str] = (),
        tenant: str | None = None,
    ) -> EventStream:
        """Follows events without gaps or duplicates, across node failures.

        `after` is a position, `start` or `now`. It defaults to the creation of `lease`, and otherwise to now.
        """
        filters = {
            "lease": None if lease is None else _id(lease),
            "type": ",".join(strings(types)) or None,
            "topic": ",".join(strings(topics)) or None,
            "tenant": tenant,
        }
        if after is None and lease is not None:
            # A lease's ID ends with the log index of its request.
            after = str(max(int(re.split(r"[-.]", _id(lease))[-1]) - 1, 0))
        return EventStream(self._transport, filters, "now" if after is None else str(after))
