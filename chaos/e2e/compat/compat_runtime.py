"""Finds what breaks a workload or a Prometheus query that was written for a release, by running both binaries."""

import json
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import scenario
from cluster import Arg, Cluster, wait
from tenancy import await_sandboxes

# The cluster versions with these features.
GANGS, JOBS, BILLING, SERVICES, SENSORS, WORKSPACES, ARRAYS = 10, 11, 13, 15, 17, 20, 23
# Prints the environment that it was started with, as one line.
REPORT = """tr '\\0\\n' '\\t ' </proc/$$/environ | sed 's/^/environment\\t/; s/$/\\n/'"""

Variables = dict[str, dict[str, str]]


@dataclass
class Observed:
    # The text of every node's `/metrics`.
    metrics: str
    # By kind of workload.
    variables: Variables


def normalized(cluster: Cluster, name: str, value: str) -> str:
    """Masks what differs between two runs of one binary: directories, IDs, ports and log indexes."""
    if name.endswith(("PORT", "FENCING_TOKEN")):
        return re.sub(r"\d+", "#", value)
    # A release named this directory after the node and the attempt, so programs could only learn it from a variable.
    value = re.sub(r"^(/run/holdfast-job|/.*/executor/lease-[^/]+)/(?=(checkpoints|work)$)", "RUN/", value)
    return re.sub(r"(?<=lease-)[\d-]+|(?<=/n)\d|[0-9a-f-]{16,}", "#", value.replace(str(cluster.root), "ROOT"))


def reported(cluster: Cluster, lease: str, *flags: Arg) -> dict[str, str]:
    def find() -> re.Match[str] | None:
        return re.search(r"environment\t(.*)\t\n", cluster.cli("logs", lease, *flags).stdout)

    pairs = (pair.split("=", 1) for pair in wait(find, f"the environment of {lease}")[1].split("\t"))
    return {name: normalized(cluster, name, value) for name, value in pairs}


def run_workloads(cluster: Cluster, version: int, tenant: str) -> Variables:
    """Runs one workload of each kind that the cluster version has, on known nodes and GPUs."""
    owner, found = ["--tenant", tenant], {}

    def run(kind: str, *flags: Arg, gpus: str = "1xh100") -> str:
        lease = cluster.lease(REPORT, *owner, *flags, gpus=gpus)
        cluster.reaches(lease, "ended")
        found[kind] = reported(cluster, lease)
        return lease

    run("job", "--zone=a", gpus="2xh100")
    run("job on a fractional GPU", "--zone=a", gpus="1xh100:40%")
    run("job with checkpoints", "--zone=a", "--checkpoints")
    if version >= GANGS:
        gang = cluster.lease(REPORT, *owner, "--nodes=2", "--checkpoints", gpus="4xh100")
        cluster.reaches(gang, "ended")
        found |= {f"rank {rank} of a gang": reported(cluster, gang, f"--rank={rank}") for rank in (0, 1)}
    if version >= ARRAYS:
        array = cluster.lease(REPORT, *owner, "--zone=a", "--matrix=RATE=1")
        run("dependent job", "--zone=a", "--after", array)
        tasks = cluster.http("GET", f"/v1/leases/{array}/tasks", token=cluster.token("operator"))[1]
        found["array task"] = reported(cluster, json.loads(tasks)["tasks"][0]["lease"])
    if version >= WORKSPACES:
        cluster.ok("workspace", "create", "dev", "1xh100", *owner, "--zone=a", "-y", "-d", "--", "sh", "-c", REPORT)
        lease = cluster.json("workspace", "show", "dev", *owner)["last_lease"]
        cluster.reaches(lease, "ended")
        found["workspace"] = reported(cluster, lease)
    if version >= SERVICES:
        flags = [*owner, "--zone=b", "--health=/health", "--env=VERSION=1", "--yes", "--wait"]
        command = ["sh", "-c", f"{REPORT}; exec python3 engine.py"]
        cluster.ok("service", "create", "chat", "4xh100", *flags, "--", *command, cwd=cluster.root / "project")
        key = cluster.ok("service", "key", "create", "chat", *owner).strip()
        scenario.call_service(cluster, scenario.gateway_url(cluster, tenant, cluster.nodes[0]), key)
        lease = cluster.json("service", "show", "chat", *owner)["instances"][0]["lease"]
        found["service"] = reported(cluster, lease)
        cluster.ok("service", "scale", "chat", 0, *owner)
        cluster.reaches(lease, "ended")
    return {f"{tenant} {kind}": variables for kind, variables in found.items()}


def observe(binary: Path) -> Observed:
    with scenario.webhook_receiver() as (url, _), scenario.released_cluster(binary) as cluster:
        first = cluster.add("--simulate", "4xh100", *(flags := scenario.config_flags(cluster)))
        version = int(re.findall(r"\+rules\.(\d+)", cluster.view()["n0"]["version"])[0])
        if version >= SENSORS:
            first.stop()
            more = f'backup.destination = "{cluster.root}/backups"\nsensors.command = "echo coolant_c=30"\n'
            first.start("serve", *scenario.config_flags(cluster, more))
        cluster.add("--simulate", "4xh100", *flags)
        wait(lambda: cluster.json("cluster", "status")["machine_level"] == version, "the newest cluster version")
        scenario.write_project(cluster)
        cluster.ok("tenant", "set", "trusted", *["--trusted"] * (version >= JOBS))
        variables = run_workloads(cluster, version, "trusted")
        if version >= JOBS:
            await_sandboxes(cluster)
            cluster.ok("tenant", "set", "sandboxed")
            variables |= run_workloads(cluster, version, "sandboxed")
        if version >= BILLING:
            scenario.open_account(cluster, "blue")
        scenario.populate(cluster, "blue", url)
        token = cluster.token("operator")
        texts = [cluster.http("GET", "/metrics", token=token, node=node)[1] for node in cluster.nodes]
        return Observed("".join(texts), variables)


def variable_breaks(old: Variables, new: Variables) -> Iterator[str]:
    for kind, variables in old.items():
        for name, value in variables.items():
            if name not in new[kind]:
                yield f"{kind}: {name} removed"
            elif new[kind][name] != value:
                yield f"{kind}: {name} changed from {value!r} to {new[kind][name]!r}"


def types(text: str) -> dict[str, str]:
    return dict(re.findall(r"^# TYPE (\S+) (\S+)", text, re.MULTILINE))


def labels(text: str) -> dict[str, set[str]]:
    """Returns the label names of each series."""
    found: dict[str, set[str]] = {}
    for name, pairs in re.findall(r"^(\w+)(\{.*\})? ", text, re.MULTILINE):
        found.setdefault(name, set()).update(re.findall(r'(\w+)="(?:[^"\\]|\\.)*"', pairs))
    return found


def metric_breaks(old: str, new: str) -> Iterator[str]:
    """A series may gain labels."""
    new_types, new_labels = types(new), labels(new)
    assert types(old), "the release reported no metrics"
    for name, kind in types(old).items():
        if new_types.get(name) != kind:
            yield f"{name}: type changed from {kind} to {new_types[name]}" if name in new_types else f"{name}: removed"
    for name, names in labels(old).items():
        if name not in new_labels:
            yield f"{name}: no samples"
        else:
            yield from (f"{name}: label {label} removed" for label in sorted(names - new_labels[name]))
