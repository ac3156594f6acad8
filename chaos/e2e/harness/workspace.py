"""Drives one workspace of a tenant through the CLI."""

import json
import time
from dataclasses import dataclass
from typing import Any

from cluster import Arg, Node, wait
from tenancy import Tenant

FREQUENT_SNAPSHOTS = "snapshot_interval_ms = 1000"


@dataclass
class Workspace:
    tenant: Tenant
    name: str = "dev"
    noun: str = "workspace"

    def do(self, verb: str, *flags: Arg) -> str:
        confirmed = ["--yes"] if verb in ("create", "start", "delete") else []
        return self.tenant.ok(self.noun, verb, self.name, *confirmed, *flags)

    def sh(self, script: str) -> str:
        return self.tenant.ok("exec", self.name, "--", "sh", "-ec", script)

    def view(self) -> Any:
        return json.loads(self.do("show", "--json"))

    def node(self) -> Node:
        return self.tenant.cluster.node_of(self.view()["last_lease"])

    def reaches(self, state: str) -> Any:
        return wait(lambda: (view := self.view())["state"] == state and view, f"{self.name} to be {state}")

    def saved(self) -> Any:
        """Waits for a snapshot of everything that has been written."""
        now_ms = time.time() * 1000
        return wait(lambda: (view := self.view())["saved_ms"] > now_ms and view, f"a snapshot of {self.name}")

    def leaves(self, node: Node) -> Any:
        """Waits until it runs on another node. `dirty_on` names the node that has its unsaved changes."""
        wait(lambda: self.view()["dirty_on"] not in (None, node.name), f"{self.name} to leave {node.name}")
        return self.reaches("running")
