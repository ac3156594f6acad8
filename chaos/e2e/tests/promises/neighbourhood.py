"""The Neighbours oracle's node, what it measures there from outside, and the tenant that must not notice the others."""

import json
import os
import re
import resource
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import links
from cluster import Arg, Cluster, Env
from tenancy import Tenant, await_sandboxes, run_args

DISK_MIB, SCRATCH_MIB = 4096, 64
# Below the default, since a stream takes 10 ms to open. Two tenants still have more than the daemon has threads.
STREAMS_MAX = 300
# The daemon has 512 blocking threads for everybody.
THREADS_MAX = 256
# Seconds for a bystander's command, which takes less than one on an idle node.
LATENCY_MAX = 20


class Usage(NamedTuple):
    memory_mib: int
    threads: int
    descriptors: int


class Neighbourhood:
    def __init__(self, cluster: Cluster, memory_mib_max: int) -> None:
        (config := cluster.root / "holdfast.toml").write_text(f"""
            storage.segment_mib = 8
            devices = {{ cpu_milli = 64000, memory_mib = 512000 }}
            workloads.scratch_mib = {SCRATCH_MIB}
            tenant_limits.streams_max = {STREAMS_MAX}
            {links.settings(cluster)}
        """)
        self.cluster, self.node = cluster, cluster.add("--config", config, "--simulate", "16xh100")
        await_sandboxes(cluster)
        self.bystander = Tenant(cluster, "blue")
        self.job = self.bystander.start("while :>a && rm a; do sleep 0.2; done")
        self.bystander.ok("volume", "create", "data")
        cluster.reaches(self.job, "active")
        self.idle = self.peak = self.usage()
        self.memory_mib_max = self.idle.memory_mib + memory_mib_max

    def usage(self) -> Usage:
        process = Path(f"/proc/{self.node.daemon.process.pid}")
        status = dict(re.findall(r"(\w+):\s+(\d+)", (process / "status").read_text()))
        return Usage(int(status["RssAnon"]) >> 10, int(status["Threads"]), len(list((process / "fd").iterdir())))

    def watch(self, done: threading.Event) -> None:
        with suppress(OSError, KeyError):  # The daemon has ended.
            while not done.wait(0.1):
                self.peak = Usage(*map(max, self.peak, self.usage()))
                # Spare the machine that runs the test.
                if self.peak.memory_mib > 2 * self.memory_mib_max:
                    self.node.daemon.process.kill()

    def check_peak(self) -> None:
        assert self.peak.memory_mib <= self.memory_mib_max, f"the daemon grew to {self.peak}"
        assert self.peak.threads <= self.idle.threads + THREADS_MAX, f"the daemon grew to {self.peak}"

    def check_others_are_served(self) -> None:
        """The operator gets the status. The bystander runs a job, and copies to and from a lease and a volume."""

        def ok(*args: Arg, env: Env = self.bystander.env) -> str:
            done = self.cluster.cli(*args, env=env, cwd=self.bystander.project, timeout=LATENCY_MAX)
            assert done.returncode == 0, f"a bystander's {args}: {done.stderr}"
            return done.stdout

        ok("cluster", "status", env={})
        (self.bystander.project / "sent").write_text(content := os.urandom(50_000).hex())
        assert ok(*run_args("cat sent")) == content
        for place in (self.job, "data"):
            ok("cp", "sent", f"{place}:")
            ok("cp", f"{place}:sent", "received")
            assert (self.bystander.project / "received").read_text() == content
            (self.bystander.project / "received").unlink()
        shown = json.loads(ok("--json", "show", self.job))
        assert (shown["status"], shown["epoch"], shown["attempt"]) == ("active", 1, 1)


@contextmanager
def neighbourhood(memory_mib_max: int) -> Iterator[Neighbourhood]:
    """Fails if the daemon grows by more than this, or if the node or the bystander is not well in the end."""
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    with Cluster(disk_mib=DISK_MIB) as cluster:
        testbed, done, started = Neighbourhood(cluster, memory_mib_max), threading.Event(), time.monotonic()
        (watcher := threading.Thread(target=testbed.watch, args=[done])).start()
        try:
            yield testbed
            testbed.check_others_are_served()
            node = cluster.view()[testbed.node.name]
            assert (node["status"], node.get("cordoned"), node["launch_failures"]) == ("ready", None, 0)
        finally:
            done.set()
            watcher.join()
            print(f"idle: {testbed.idle}, peak: {testbed.peak}, {time.monotonic() - started:.0f} s")
            testbed.check_peak()
