"""The operations of the client."""

from __future__ import annotations

import os
import re
import time
from collections.abc import Generator, Iterable, Mapping, Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Literal

import httpx

from . import _array, _credentials, _download, _lookup, _order, _upload
from ._errors import NotFoundError, RejectedError, WaitTimeoutError
from ._events import EventStream
from ._lookup import LeaseRef
from ._models import Bill, Json, Lease, LogLine, Quote, Task, Usage, Volume, Workspace
from ._order import Command, Options, strings
from ._transport import RETRY_DELAY, Params, Transport, checked_request_id
from ._units import Amount, Duration
from ._volumes import SavedImages, Volumes, Workspaces
from ._wait import polls, seconds

if TYPE_CHECKING:
    from typing_extensions import Unpack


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

    def _id(self, lease: LeaseRef) -> str:
        return _lookup.lease_id(self._transport, lease)

    def _is_array(self, lease: str) -> bool:
        # A lease's files can outlive its record.
        with suppress(NotFoundError):
            return self.lease(lease).array is not None
        return False

    def _build_request(self, gpus: str, duration: Duration, command: Command, options: Options) -> Json:
        request = _order.build(gpus, duration, command, options)
        _order.resolve(request, lambda lease: _lookup.lease_id(self._transport, lease, options.get("tenant")))
        return request

    def _upload(self, directory: str | os.PathLike[str], request: Json) -> object:
        # A symlink may point into an S3 input or into another lease's files, so the symlink check gets both.
        job, lease_inputs = (
            request.get("job", {}),
            [{"path": one["destination"]} for one in request.get("lease_inputs", [])],
        )
        job = {**job, "inputs": job.get("inputs", []) + lease_inputs}
        return _upload.upload(self._transport, directory, request.get("tenant"), job)

    def quote(self, gpus: str, duration: Duration, **options: Unpack[Options]) -> Quote:
        """Prices what `run` would lease with the same arguments. Nothing is reserved."""
        request = self._build_request(gpus, duration, ["true"], options)
        return Quote.from_json(self._transport.call("POST", "/v1/quotes", body=request))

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
        request = self._build_request(gpus, duration, command, options)
        if directory is not None:
            request["job"]["upload"] = self._upload(directory, request)
        accepted = self._transport.call("POST", "/v1/leases", body=request, request_id=checked_request_id(request_id))
        return str(accepted["lease"])

    def lease(self, lease: LeaseRef) -> Lease:
        """Reads a lease."""
        return Lease.from_json(self._transport.call("GET", f"/v1/leases/{self._id(lease)}"))

    def task(self, array: LeaseRef, index: int) -> Task:
        """Reads a task of an array."""
        return _array.task(self._transport, self._id(array), index)

    def tasks(self, array: LeaseRef, *, status: str | None = None) -> list[Task]:
        """Lists the tasks of an array by index, or only those with a `status` such as `failed`."""
        return list(_array.tasks(self._transport, self._id(array), status))

    def bill(self, lease: LeaseRef) -> Bill:
        """Reads the bill of a lease, or of all tasks of an array."""
        return Bill.from_json(self._transport.call("GET", f"/v1/leases/{self._id(lease)}/bill"))

    def wait(self, lease: LeaseRef, timeout: float | Duration | None = None) -> Lease:
        """Returns the lease once it has ended, for whatever reason. A number as `timeout` is in seconds."""
        return self.wait_all([lease], timeout)[0]

    def wait_all(self, leases: Iterable[LeaseRef], timeout: float | Duration | None = None) -> list[Lease]:
        """Returns the leases in the same order once all have ended. `timeout` is for all together."""
        limit, ended = seconds(timeout), list[Lease]()
        # Names are looked up once, because a later lease may reuse one.
        found = [_lookup.find(self._transport, lease) for lease in _order.items(leases)]
        for _ in polls(limit):
            for one in found[len(ended) :]:
                if isinstance(one, Task) and self.task(one.array, one.index).status == "waiting":
                    state = f"task {one.index} of {one.array} is still waiting"
                    break
                if (current := self.lease(one)).status != "ended":
                    state = f"{current.id} is still {current.status}"
                    break
                ended.append(current)
            else:
                return ended
        raise WaitTimeoutError(f"{state} after {limit:g} s, and continues")

    def release(self, lease: LeaseRef, *, request_id: str | None = None) -> None:
        """Ends a lease, an array or one task, and stops the workload. Does nothing if that is ending or has ended."""
        found = _lookup.find(self._transport, lease)
        path = f"{found.array}/tasks/{found.index}" if isinstance(found, Task) else found
        try:
            self._transport.call("DELETE", f"/v1/leases/{path}", request_id=checked_request_id(request_id))
        except (NotFoundError, RejectedError) as error:
            if isinstance(found, Task) and error.code == "array-state":
                return
            # A write to a lease that ended long ago fails with `lease-unknown`, but the lease can still be read.
            may_have_ended = error.code in ("lease-state", "lease-unknown")
            if not may_have_ended or self.lease(found).status not in ("ending", "ended"):
                raise

    def quote_rerun(
        self,
        array: LeaseRef,
        duration: Duration | None = None,
        *,
        cap: Amount | None = None,
        memory: str | None = None,
        running_max: int | None = None,
        env: Mapping[str, str] | None = None,
        fresh: bool = False,
    ) -> Quote:
        """Prices what `rerun` would lease with the same arguments."""
        request = _order.rerun(duration, cap=cap, memory=memory, running_max=running_max, env=env, fresh=fresh)
        return Quote.from_json(self._transport.call("POST", f"/v1/leases/{self._id(array)}/rerun/quote", body=request))

    def rerun(
        self,
        array: LeaseRef,
        duration: Duration | None = None,
        *,
        cap: Amount | None = None,
        memory: str | None = None,
        running_max: int | None = None,
        env: Mapping[str, str] | None = None,
        fresh: bool = False,
        directory: str | os.PathLike[str] | None = None,
        request_id: str | None = None,
    ) -> str:
        """Runs the failed and cancelled tasks of an ended array again, and returns another ID of the array.

        What is not given repeats the last run. `directory` replaces its upload, and `env` adds or replaces variables.
        Each task resumes from its last checkpoint, unless `fresh` is set.
        """
        request = _order.rerun(duration, cap=cap, memory=memory, running_max=running_max, env=env, fresh=fresh)
        array = self._id(array)
        if directory is not None:
            request["upload"] = self._upload(directory, self.lease(array).raw)
        path = f"/v1/leases/{array}/rerun"
        return str(self._transport.call("POST", path, body=request, request_id=checked_request_id(request_id))["lease"])

    def logs(
        self,
        lease: LeaseRef,
        *,
        follow: bool = False,
        rank: int | None = None,
        tail: int | None = None,
        stream: Literal["stdout", "stderr"] | None = None,
    ) -> Generator[LogLine, None, None]:
        """Yields the output so far; with `follow`, until the lease ends, across failovers.

        The tasks of an array come one after another, by index.
        """
        filters: Params = {"rank": rank, "tail": tail, "stream": stream}
        if isinstance(found := _lookup.find(self._transport, lease), Task):
            yield from self._task_logs(found, follow, filters)
        elif self._is_array(found):
            for task in _array.tasks(self._transport, found):
                yield from self._task_logs(task, follow, filters)
        else:
            yield from self._logs(found, None, follow, filters)

    def _task_logs(self, task: Task, follow: bool, filters: Params) -> Generator[LogLine, None, None]:
        if follow and task.status == "waiting":
            for _ in polls(None):
                if (task := self.task(task.array, task.index)).status != "waiting":
                    break
        try:
            if task.lease:
                yield from self._logs(task.lease, task.index, follow and task.status == "running", filters)
        except (NotFoundError, RejectedError) as error:
            yield LogLine("", 0, 0, str(error), task.index)

    def _logs(self, lease: str, task: int | None, follow: bool, filters: Params) -> Generator[LogLine, None, None]:
        path = f"/v1/leases/{lease}/logs"
        cursors: dict[int, str] = {}
        while True:
            after = ",".join(cursors.values()) or None
            params = {**filters, "follow": follow, "after": after}
            with suppress(httpx.RequestError), closing(self._transport.records(path, params)) as records:
                for record in records:
                    line = LogLine(record["text"], record["rank"], record["epoch"], record.get("note"), task)
                    cursors[line.rank] = f"{line.rank}:{line.epoch}:{record['position']}"
                    yield line
                # A node that shuts down may end the stream early.
                if not follow or self.lease(lease).status == "ended":
                    return
            time.sleep(RETRY_DELAY)

    def download(
        self, lease: LeaseRef, path: str = ".", to: str | os.PathLike[str] = ".", *, rank: int | None = None
    ) -> Path:
        """Copies a file or directory of the workload into the directory `to`, and returns its local path.

        Existing files are replaced, but only after the whole download has arrived. Without `rank`, the files of all
        ranks are merged. For an array it returns `to`, with each task's file or directory contents in `to/INDEX`.
        """
        params: Params = {"merge": "true"} if rank is None else {"rank": rank}
        if self._is_array(lease := self._id(lease)):
            return _array.download(self._transport, lease, params, path, to)
        return _download.fetch(self._transport, f"/v1/leases/{lease}/files", params, path, to)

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
        lease: LeaseRef | None = None,
        types: str | Sequence[str] = (),
        topics: str | Sequence[str] = (),
        tenant: str | None = None,
    ) -> EventStream:
        """Follows events without gaps or duplicates, across node failures.

        `after` is a position, `start` or `now`. It defaults to the creation of `lease`, and otherwise to now.
        """
        lease = None if lease is None else self._id(lease)
        filters = {
            "lease": lease,
            "type": ",".join(strings(types)) or None,
            "topic": ",".join(strings(topics)) or None,
            "tenant": tenant,
        }
        if after is None and lease is not None:
            # A lease's ID ends with the log index of its request.
            after = str(max(int(re.split(r"[-.]", lease)[-1]) - 1, 0))
        return EventStream(self._transport, filters, "now" if after is None else str(after))
