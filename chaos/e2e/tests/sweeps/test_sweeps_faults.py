"""A sandboxed tenant's array and its dependent job through crashes, checked against the tasks' own journal."""

import json
import signal
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from cluster import Cluster, Node, wait
from tenancy import Tenant, await_sandboxes, configure, rental_cluster

QUOTA = 4
# Seconds for the 200 tasks.
SWEEP_TIMEOUT_S = 900
# A task waits until the test allows its index, so that a fault finds a known set of them in mid-run.
TASK = """note() { echo $1 $HOLDFAST_ARRAY_INDEX $HOLDFAST_LEASE >>/shared/$NAME.journal; }
note start
until [ -e /shared/$NAME.$HOLDFAST_ARRAY_INDEX ]; do sleep 0.5; done
mkdir -p out; echo $HOLDFAST_ARRAY_INDEX $HOLDFAST_LEASE >out/result
note done"""


class Sweep:
    def __init__(self, cluster, name, count, upload=True):
        self.cluster, self.name, self.count = cluster, name, count
        self.shared = cluster.root / "shared"
        self.tenant = tenant = Tenant(cluster, name, "--devices", QUOTA)
        (tenant.project / "task.sh").write_text(TASK)
        flags = ["--name=lr", f"--array=0-{count - 1}", f"--volume={self.shared}:/shared", f"--env=NAME={name}"]
        if upload:
            self.array = tenant.start("sh task.sh", *flags, "--output=out")
            self.dependent = tenant.start("cat runs/*/result", "--name=best", "--after=lr", "--input=lr:out:runs")
        else:
            self.array = tenant.start(TASK, *flags, "--no-upload", "--output=out")
            self.dependent = tenant.start("true", "--name=best", "--after=lr", "--no-upload")

    def get(self, path):
        def read():
            node = next(node for node in self.cluster.nodes if node.daemon.alive())
            status, text = self.cluster.http("GET", f"/v1/{path}", token=self.tenant.token, node=node)
            assert status in (200, 429, 503), text
            return status == 200 and json.loads(text)

        return wait(read, path)

    def journal(self, event):
        with suppress(FileNotFoundError):
            lines = map(str.split, (self.shared / f"{self.name}.journal").read_text().splitlines())
            return sorted((int(index), lease) for kind, index, lease in lines if kind == event)
        return []

    def allow(self, count):
        for index in range(count):
            (self.shared / f"{self.name}.{index}").touch()

    def hold_at(self, count):
        """Lets `count` tasks succeed, and returns the leases of those that then fill the quota."""
        self.allow(count)

        def is_full():
            assert (shown := self.get(f"leases/{self.array}"))["array"]["failed"] == 0, shown
            return len(dict(self.journal("start"))) >= count + QUOTA

        wait(is_full, f"task {count + QUOTA - 1}", SWEEP_TIMEOUT_S)
        progress = self.get(f"leases/{self.array}")["array"]
        assert (progress["succeeded"], progress["running"]) == (count, QUOTA)
        assert self.get(f"leases/{self.dependent}")["status"] == "pending"
        assert self.bill(self.dependent) == 0
        return [lease for index, lease in self.journal("start") if index >= count]

    def client(self):
        return self.cluster.spawn("wait", "lr", "best", env=self.tenant.env)

    def bill(self, lease):
        return self.get(f"leases/{lease}/bill")["total_micros"]

    def finish(self, client):
        """Every task succeeds once, and the bill is their sum."""
        self.allow(self.count)
        assert client.process.wait(SWEEP_TIMEOUT_S) == 0, client.output()
        done = self.journal("done")
        assert [index for index, _ in done] == list(range(self.count))
        assert set(self.journal("start")) == set(done)
        tasks = self.get(f"leases/{self.array}/tasks")["tasks"]
        assert [(task["index"], task["lease"]) for task in tasks if task["status"] == "succeeded"] == done
        bills = [self.bill(lease) for _, lease in done]
        assert [task["cost_micros"] for task in tasks] == bills
        assert json.loads(self.tenant.ok("--json", "bill", "lr"))["total_micros"] == sum(bills) > 0
        invoiced = Counter()
        for invoice in self.get("invoices")["invoices"]:
            for line in self.get(f"invoices/{invoice['month']}")["lines"]:
                invoiced[line["kind"]] += line["amount_micros"]
        assert invoiced["gpu"] == sum(bills) + self.bill(self.dependent), invoiced

    def assert_outputs_were_read(self):
        read = self.tenant.ok("logs", "best").splitlines()
        assert sorted(read) == sorted(f"{index} {lease}" for index, lease in self.journal("done"))


@pytest.fixture
def cluster():
    with rental_cluster() as cluster:
        yield cluster


def test_200_tasks_outlast_the_leader_a_node_and_the_client(cluster):
    sweep = Sweep(cluster, "crashes", 200)
    client = sweep.client()

    # The leader dies while tasks start and end.
    leader = next(node for node in cluster.nodes if cluster.view()[node.name]["leader"])
    sweep.allow(80)
    wait(lambda: len(sweep.journal("done")) >= 30, "30 tasks", SWEEP_TIMEOUT_S)
    leader.stop(signal.SIGKILL)
    wait(lambda: any(n["leader"] and n["label"] != leader.name for n in sweep.get("nodes")["nodes"]), "an election")
    leader.start()

    # The node stays off, so the outputs of its earlier tasks must come from replicas.
    interrupted = sweep.hold_at(80)[-1]
    cluster.node_of(interrupted).power_off()
    sweep.hold_at(140)
    assert [lease for _, lease in sweep.journal("start")].count(interrupted) > 1

    assert client.alive(), client.output()
    client.process.kill()
    sweep.hold_at(160)
    sweep.finish(sweep.client())
    sweep.assert_outputs_were_read()


def test_an_array_continues_after_the_whole_cluster_loses_power(cluster):
    sweep = Sweep(cluster, "blackout", 16)
    client = sweep.client()
    sweep.hold_at(6)
    with ThreadPoolExecutor() as pool:
        list(pool.map(Node.power_off, cluster.nodes))
        list(pool.map(Node.start, cluster.nodes))
    sweep.finish(client)
    sweep.assert_outputs_were_read()


def test_a_restored_array_continues_or_is_rerun_with_its_upload():
    with Cluster() as cluster:
        old = cluster.add(*(flags := configure(cluster)))
        await_sandboxes(cluster)
        plain, uploaded = Sweep(cluster, "plain", 12, upload=False), Sweep(cluster, "uploaded", 12)
        for sweep in (plain, uploaded):
            sweep.hold_at(4)
        reader = plain.tenant.start("cat runs/*/result", "--no-upload", "--input=lr:out:runs")
        cluster.ok("cluster", "backup", "backup")
        old.power_off()
        cluster.nodes.append(Node(cluster, "restored", {}))
        cluster.nodes[-1].start("cluster", "restore", "backup", *flags)
        plain.allow(12)

        # A backup holds no files. A job must not run on the part of its input that is left.
        assert cluster.reaches(reader, "ended")["exit_code"] != 0
        (message,) = cluster.ok("logs", reader).splitlines()
        assert "the outputs of task 0, task 1, task 2 and 1 more are lost" in message
        plain.finish(plain.client())

        assert cluster.reaches(uploaded.array, "ended")["array"]["succeeded"] == 4
        assert "lr" in cluster.reaches(uploaded.dependent, "ended")["ended_because"]
        uploaded.allow(12)
        uploaded.tenant.ok("rerun", "lr", "--upload", "--yes")
        assert [index for index, _ in uploaded.journal("done")] == list(range(12))
