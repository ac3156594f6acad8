"""The operations on workspaces and volumes."""

from __future__ import annotations

import builtins
import os
import re
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, Generic, TypeVar
from urllib.parse import quote

from . import _download, _order
from ._errors import WaitTimeoutError, WorkspaceError
from ._models import Json, Snapshot, Volume, Workspace
from ._order import Command, WorkspaceOptions
from ._transport import Transport, checked_request_id
from ._units import Duration
from ._wait import Timeout, polls, seconds

if TYPE_CHECKING:
    from typing_extensions import Unpack

T = TypeVar("T", bound=Volume)


def _snapshot_id(snapshot: int | Snapshot | None) -> int | None:
    return snapshot.id if isinstance(snapshot, Snapshot) else snapshot


class _Collection(Generic[T]):
    """What workspaces, volumes and saved images share. Only an operator needs `tenant`."""

    def __init__(self, transport: Transport, route: str, parse: Callable[[Json], T]) -> None:
        self._transport, self._route, self._parse = transport, route, parse

    def _path(self, name: str, suffix: str = "") -> str:
        # A name such as `..` would lead to another route.
        if not isinstance(name, str) or not re.match(r"\w", name):
            raise ValueError(f"invalid name {name!r}; expected one such as 'dev'")
        return f"/v1/{self._route}/{quote(name, safe='')}{suffix}"

    def _write(self, method: str, path: str, tenant: str | None, request_id: str | None, body: object = None) -> Any:
        return self._transport.call(method, path, {"tenant": tenant}, body, checked_request_id(request_id))

    def list(self, *, tenant: str | None = None) -> builtins.list[T]:
        """Lists them by tenant and name."""
        listed = self._transport.call("GET", f"/v1/{self._route}", {"tenant": tenant})
        return [self._parse(raw) for raw in listed[self._route.removeprefix("saved-")]]

    def get(self, name: str, *, tenant: str | None = None) -> T:
        """Reads one."""
        return self._parse(self._transport.call("GET", self._path(name), {"tenant": tenant}))

    def delete(self, name: str, *, tenant: str | None = None, request_id: str | None = None) -> None:
        """Deletes one with all its files and snapshots, unless it is in use. It asks for no confirmation."""
        self._write("DELETE", self._path(name), tenant, request_id)


class _Directories(_Collection[T]):
    """What workspaces and volumes share."""

    def snapshots(self, name: str, *, tenant: str | None = None) -> list[Snapshot]:
        """Lists its snapshots, newest first."""
        listed = self._transport.call("GET", self._path(name, "/snapshots"), {"tenant": tenant})
        return [Snapshot.from_json(raw) for raw in listed["snapshots"]]

    def restore(
        self, name: str, snapshot: int | Snapshot, *, tenant: str | None = None, request_id: str | None = None
    ) -> T:
        """Makes a snapshot current, unless a lease has write access."""
        self._write("POST", self._path(name, "/restore"), tenant, request_id, {"snapshot": _snapshot_id(snapshot)})
        return self.get(name, tenant=tenant)

    def upload(self, name: str, path: str | os.PathLike[str], to: str = ".", *, tenant: str | None = None) -> None:
        """Copies a local file or directory into the directory `to`; `DIRECTORY/.` copies its contents."""
        # Nothing else needs its WebSocket library.
        from ._put import put

        if not (local := os.fspath(path)):
            raise ValueError("the path is empty; '.' copies the current directory")
        for _ in polls(None):
            # A job that has just ended is still saving its last changes.
            if (current := self.get(name, tenant=tenant)).state not in ("stopping", "saving"):
                break
        if current.lease and current.state == "running":
            put(self._transport, f"/v1/leases/{current.lease.id}/connect", {}, local, to, commit=False)
        else:
            put(self._transport, self._path(name, "/import"), {"tenant": tenant}, local, to, commit=True)

    def download(
        self,
        name: str,
        path: str = ".",
        to: str | os.PathLike[str] = ".",
        *,
        snapshot: int | Snapshot | None = None,
        tenant: str | None = None,
    ) -> Path:
        """Like `Client.download`, from its latest files or from a snapshot."""
        if snapshot is None:
            current = self.get(name, tenant=tenant)
            if current.lease and current.state == "running":
                return _download.fetch(self._transport, f"/v1/leases/{current.lease.id}/files", {}, path, to)
            # `dirty_on` is set while a node may have changes that no snapshot contains.
            if current.raw["dirty_on"]:
                self._write("POST", self._path(name, "/snapshots"), tenant, None)
        params = {"tenant": tenant, "snapshot": _snapshot_id(snapshot)}
        return _download.fetch(self._transport, self._path(name, "/files"), params, path, to)


class SavedImages(_Collection[Volume]):
    """`Client.saved_images`: the results of `Workspaces.save_image`."""


class Volumes(_Directories[Volume]):
    """`Client.volumes`: durable directories that leases mount with `volumes=["NAME:/data"]`."""

    def create(
        self,
        name: str,
        *,
        shared: bool | str = False,
        home: bool = False,
        tenant: str | None = None,
        request_id: str | None = None,
    ) -> Volume:
        """Creates an empty volume.

        `shared` puts it on the cluster's shared root, or on the one that it names, for any number of writers. `home`
        does so too, and mounts it in all your workloads.
        """
        root = shared if isinstance(shared, str) else None
        params = {
            "tenant": tenant,
            "root": root,
            "shared": "true" if shared else None,
            "home": "true" if home else None,
        }
        self._transport.call("POST", "/v1/volumes", params, {"name": name}, checked_request_id(request_id))
        return self.get(name, tenant=tenant)


class Workspaces(_Directories[Workspace]):
    """`Client.workspaces`: machines that keep their files when they stop, and start on any node."""

    def create(
        self,
        name: str,
        gpus: str,
        duration: Duration | None = None,
        command: Command = (),
        *,
        image: str | None = None,
        wait: bool = True,
        timeout: Timeout = None,
        request_id: str | None = None,
        **options: Unpack[WorkspaceOptions],
    ) -> Workspace:
        """Creates a workspace and starts it, without asking for confirmation. With `wait`, returns once it runs."""
        body, limit = _order.start(gpus, duration, command, image, options), seconds(timeout)
        body["name"] = name
        self._write("POST", "/v1/workspaces", tenant := options.get("tenant"), request_id, body)
        return self._wait_until_running(name, tenant, limit) if wait else self.get(name, tenant=tenant)

    def start(
        self,
        name: str,
        gpus: str | None = None,
        duration: Duration | None = None,
        *,
        image: str | None = None,
        wait: bool = True,
        timeout: Timeout = None,
        request_id: str | None = None,
        **options: Unpack[WorkspaceOptions],
    ) -> Workspace:
        """Starts a stopped workspace, by default with its last GPUs and options. With `wait`, returns once it runs.

        With another `image` it keeps `/workspace` and `/tmp`, and its other files stay in a snapshot.
        """
        body, limit = _order.start(gpus, duration, (), image, options), seconds(timeout)
        self._write("POST", self._path(name, "/start"), tenant := options.get("tenant"), request_id, body)
        return self._wait_until_running(name, tenant, limit) if wait else self.get(name, tenant=tenant)

    def _wait_until_running(self, name: str, tenant: str | None, limit: float | None) -> Workspace:
        for _ in polls(limit):
            current = self.get(name, tenant=tenant)
            if current.state == "running":
                for warning in current.warnings:
                    warnings.warn(f"workspace {name}: {warning}", stacklevel=3)
                return current
            if current.state in ("saving", "unsaved", "stopped"):
                raise WorkspaceError(f"workspace {name} has stopped: {current.stopped_because}")
        raise WaitTimeoutError(f"workspace {name} is still {current.state} after {limit:g} s, and will start")

    def stop(
        self,
        name: str,
        *,
        wait: bool = True,
        timeout: Timeout = None,
        tenant: str | None = None,
        request_id: str | None = None,
    ) -> Workspace:
        """Ends its lease, if it has one. With `wait`, returns once every file is saved."""
        limit = seconds(timeout)
        self._write("POST", self._path(name, "/stop"), tenant, request_id)
        for _ in polls(limit):
            current = self.get(name, tenant=tenant)
            if not wait or current.state == "stopped":
                return current
            if current.state == "unsaved":
                raise WorkspaceError(f"workspace {name} has stopped, but is not saved: {current.raw['unsaved']}")
            if current.state not in ("stopping", "saving"):
                raise WorkspaceError(f"workspace {name} was started again")
        raise WaitTimeoutError(f"workspace {name} is still {current.state} after {limit:g} s")

    def rename(self, name: str, to: str, *, tenant: str | None = None, request_id: str | None = None) -> Workspace:
        """Renames a stopped workspace."""
        self._write("POST", self._path(name, "/rename"), tenant, request_id, {"name": to})
        return self.get(to, tenant=tenant)

    def fork(
        self,
        name: str,
        copy: str,
        *,
        snapshot: int | Snapshot | None = None,
        tenant: str | None = None,
        request_id: str | None = None,
    ) -> Workspace:
        """Copies its latest files, or a snapshot, into the new, stopped workspace `copy`."""
        body = {"name": copy, "snapshot": _snapshot_id(snapshot)}
        self._write("POST", self._path(name, "/fork"), tenant, request_id, body)
        return self.get(copy, tenant=tenant)

    def save_image(
        self,
        name: str,
        image: str,
        *,
        snapshot: int | Snapshot | None = None,
        tenant: str | None = None,
        request_id: str | None = None,
    ) -> None:
        """Saves its latest files, or a snapshot, as an image that `image=` then takes."""
        body = {"name": image, "snapshot": _snapshot_id(snapshot)}
        self._write("POST", self._path(name, "/save-image"), tenant, request_id, body)
