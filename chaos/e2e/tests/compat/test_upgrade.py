"""Rolls a busy three-node cluster from each release to this build."""

import json
import os
import re
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from threading import Event

import pytest

import s3_mock
import scenario
from cluster import lease_args, wait
from scenario import config_flags, populate, reject_requests, released_cluster, webhook_receiver

V0_1 = Path(os.environ["CACHE"], "release-5746a61", "holdfast")
V0_2 = Path(os.environ["CACHE"], "release-07fe530", "holdfast")
V0_3 = Path(os.environ["CACHE"], "release-d5b69d76", "holdfast")
NEW = Path(os.environ["HOLDFAST"])
READS = [
    *["nodes", "gpus", "leases", "leases --ended", "queue", "reservations", "subscriptions", "events"],
    *["webhook list", "tenant list", "token list", "price list", "cluster status", "cluster state"],
    "plan 1xh100 --for 1h",
]
V0_2_READS = [
    *READS,
    *["balance", "invoices", "usage", "tariff show", "service list", "secret list --tenant blue", "health"],
    *["invoice --tenant blue", "service show chat --tenant blue", "checkpoints gang"],
]
V0_3_READS = [
    *READS,
    *["balance", "invoices", "usage", "health"],
    *[f"{noun} list --tenant blue" for noun in ("workspace", "volume", "member")],
    *["workspace show dev --tenant blue", "volume snapshots data --tenant blue", "node list", "lease list"],
]
# Each rank commits its shard of every step up to the number in the file $TARGET. After a restart it prints its shards.
TRAINER = """cd "$HOLDFAST_CHECKPOINT_DIR"
[ $HOLDFAST_EPOCH = 1 ] || exec echo rank $HOLDFAST_RANK found $(cat step_$(cat $TARGET)/*) with $API_TOKEN
for step in $(seq 1000); do
    until [ $step -le $(cat $TARGET) ]; do sleep 0.2; done
    mkdir step_$step; echo $HOLDFAST_RANK@$step >step_$step/shard$HOLDFAST_RANK
    holdfast checkpoint commit step_$step || exit
done"""


def version(cluster):
    """The cluster version, which the API calls `machine_level`."""
    return cluster.json("cluster", "status")["machine_level"]


def supported_versions(cluster):
    """The highest cluster version that each node advertises."""
    return {int(re.search(r"\+rules\.(\d+)", node["version"])[1]) for node in cluster.view().values()}


@pytest.fixture
def webhook():
    with webhook_receiver() as receiver:
        yield receiver


@pytest.fixture
def cluster(webhook):
    with released_cluster(V0_1) as cluster:
        for _ in range(3):
            cluster.add("--simulate", "4xh100", *config_flags(cluster))
        wait(lambda: len(cluster.json("cluster", "status")["voters"]) == 3, "three voters")
        populate(cluster, "blue", webhook[0])
        yield cluster


def restart(cluster, node, binary, token):
    node.stop()
    node.binary = binary
    node.start("serve", *config_flags(cluster))
    for each in cluster.nodes:
        wait(lambda each=each: cluster.http("GET", "/readyz", token=token, node=each)[0] == 200, "readiness")


def assert_replicas_agree(cluster):
    def backups_at_one_index():
        file = cluster.root / "backup"
        backups = []
        for node in cluster.nodes:
            assert node.daemon.alive(), node.daemon.output()
            backups.append(cluster.json("cluster", "backup", file, "--address", node.address, binary=NEW))
            file.unlink()
        return len({backup["index"] for backup in backups}) == 1 and backups

    backups = wait(backups_at_one_index, "an idle log")
    assert len({backup["state_hash"] for backup in backups}) == 1, backups


def assert_readable(cluster, lease, output, old=V0_1):
    """Both CLIs read a lease through every node."""
    for binary in (old, NEW):
        for node in cluster.nodes:
            via = {"binary": binary, "env": {"HOLDFAST_ADDRESS": node.address}}
            logs = cluster.cli("logs", lease, **via)
            assert logs.returncode == 0 and output in logs.stdout, logs.stderr
            assert lease in cluster.ok("show", lease, **via)
            assert "h100" in cluster.ok("why", lease, **via).lower()
            assert cluster.json("bill", lease, **via)["lease"] == lease


def assert_rejections_repeat(cluster, rejected, token):
    """Only `detail` may differ: each version renders it from the stored `rejection`."""
    for request, response in rejected:
        again = json.loads(cluster.http(**request, token=token)[1])
        assert again["detail"], request
        assert again == {**response, "detail": again["detail"]}, request


def assert_clis_work(cluster, old=V0_1, reads=READS):
    for binary in (old, NEW):
        # n0 is upgraded first and n2 last, so a mixed cluster is driven through both versions.
        for node in (cluster.nodes[0], cluster.nodes[2]):
            via = ["--address", node.address]
            result = cluster.run("echo héllo; exit 7", "--zone", "b", *via, binary=binary)
            assert (result.returncode, result.stdout) == (7, "héllo\n"), result.stderr
            for command in reads:
                assert cluster.ok(*command.split(), *via, binary=binary)
        assert_readable(cluster, cluster.json("leases", "--ended")["leases"][0]["id"], "héllo", old)


def has_tcp_socket(pid):
    inodes = {line.split()[9] for table in Path("/proc/net").glob("tcp*") for line in table.read_text().splitlines()}
    files = {fd.resolve().name for fd in Path(f"/proc/{pid}/fd").iterdir()}
    return any(f"socket:[{inode}]" in files for inode in inodes)


def event_ids(cluster, *flags, binary=NEW):
    return [json.loads(line)["id"] for line in cluster.ok("events", "--json", *flags, binary=binary).splitlines()]


def assert_complete(cluster, follower):
    """`events -f` has printed every event that its version lists, once and in order."""
    expected = event_ids(cluster, binary=follower.process.args[0])
    follower.expect(f'"{expected[-1]}"')
    assert [json.loads(line)["id"] for line in follower.output().splitlines()[: len(expected)]] == expected


def follow(cluster, binary):
    return cluster.spawn("events", "-f", "--after", "0.0", "--json", binary=binary)


def follows_over_quic(cluster, binary):
    """Whether a new follower reads the whole log over QUIC. After a slow handshake it falls back to HTTPS."""
    follower = follow(cluster, binary)
    assert_complete(cluster, follower)
    # It fetches node names over HTTPS first. The node closes that connection unless it carries the stream.
    with suppress(TimeoutError):
        wait(lambda: not has_tcp_socket(follower.process.pid), "an idle connection to close", timeout=30)
    return follower.alive() and not has_tcp_socket(follower.process.pid)


def start_job_with_deleted_checkpoint(cluster):
    """Starts a job that deletes its checkpoint once it is committed, so that only the old stores have it."""
    committed = cluster.root / "committed"
    script = f"""cd $HOLDFAST_CHECKPOINT_DIR; [ $HOLDFAST_EPOCH = 1 ] || exec echo found *
    {V0_1} trainer --steps 100 --interval 50 --step-ms 1
    until [ -e {committed} ]; do sleep 0.1; done; rm -r step-*; exec sleep 1h"""
    lease = cluster.lease(script, "--checkpoints")
    wait(lambda: cluster.json("show", lease)["checkpoint_step"] == 100, "a checkpoint")
    committed.touch()
    return lease


def test_rolling_upgrade_from_5746a61(cluster, webhook):
    token = cluster.token("operator")
    old_version = version(cluster)
    done = cluster.root / "done"
    script = f"echo started; until [ -e {done} ]; do sleep 1; done; echo finished"
    leases = [cluster.lease(script, "--zone", zone) for zone in "abc"]
    before = [cluster.reaches(lease, "active") for lease in leases]
    saved = start_job_with_deleted_checkpoint(cluster)
    bills = [cluster.json("bill", lease["id"]) for lease in cluster.json("leases", "--ended")["leases"]]
    followers = [follow(cluster, binary) for binary in (V0_1, NEW)]
    rejected = reject_requests(cluster, "blue", token)
    assert_clis_work(cluster)
    wait(lambda: follows_over_quic(cluster, NEW), "the new CLI to read events over QUIC")

    # Until the last node is upgraded, any node can be rolled back.
    n0, n1, n2 = cluster.nodes
    for node, binary in [(n0, NEW), (n0, V0_1), (n0, NEW), (n1, NEW), (n2, NEW)]:
        assert version(cluster) == old_version
        restart(cluster, node, binary, token)
        # A new leader must replicate to an old follower at least once.
        while node is n1 and cluster.view()[n2.name]["leader"]:
            n2.stop()
            wait(lambda: not cluster.view()[n2.name]["leader"], "an election")
            restart(cluster, n2, V0_1, token)
        if node is n2:
            wait(lambda: supported_versions(cluster) == {version(cluster)}, "the new cluster version")
        else:
            for each in cluster.nodes:
                early = cluster.run("true", "--nodes", 2, "--address", each.address, gpus="2xh100", binary=NEW)
                assert early.returncode == 65, early.stderr
        rejected += reject_requests(cluster, "blue", token)
        assert_clis_work(cluster)
        assert_replicas_agree(cluster)

    # A retry gets the stored response, whichever version stored it.
    assert_rejections_repeat(cluster, rejected, token)
    assert [cluster.json("bill", bill["lease"]) for bill in bills] == bills

    done.touch()
    for lease, running in zip(leases, before, strict=True):
        ended = cluster.reaches(lease, "ended")
        assert (ended["exit_code"], ended["epoch"]) == (0, running["epoch"])
        assert cluster.ok("logs", lease) == "started\nfinished\n"
        assert_readable(cluster, lease, "started\nfinished\n")

    # The old CLI reads a lease that uses new fields, and misses only the event types that it cannot decode.
    gang = cluster.lease("echo rank $NODE_RANK", "--nodes", 2, gpus="2xh100", binary=NEW)
    assert cluster.reaches(gang, "ended")["exit_code"] == 0
    assert_readable(cluster, gang, "rank 0")
    hidden = set(event_ids(cluster)) - set(event_ids(cluster, binary=V0_1))
    assert hidden == set(event_ids(cluster, "--type", "fields-set,bills-imported"))

    # The checkpoint from before the upgrade is restored, and then committed in the new format.
    cluster.ok("migrate", saved, binary=NEW)
    cluster.prints(saved, "found step-100")
    assert cluster.reaches(saved, "ended")["checkpoint_step"] == 100
    assert [each["step"] for each in cluster.json("checkpoints", saved, binary=NEW)["checkpoints"]] == [100]
    assert_readable(cluster, saved, "found step-100")

    for follower in followers:
        assert_complete(cluster, follower)
    wait(lambda: follows_over_quic(cluster, V0_1), "the old CLI to read events over QUIC")
    endings = set(event_ids(cluster, "--type", "lease-ended"))
    wait(lambda: endings <= {event["id"] for event in webhook[1]}, "webhook deliveries")
    assert_replicas_agree(cluster)


@pytest.fixture
def billed(webhook):
    with released_cluster(V0_2) as cluster:
        cluster.add_voters("--simulate", "8xh100", *config_flags(cluster))
        wait(lambda: supported_versions(cluster) == {version(cluster)}, "the release's cluster version")
        scenario.open_account(cluster, "blue")
        populate(cluster, "blue", webhook[0])
        cluster.ok("tenant", "set", "blue", "--devices", 16)
        cluster.ok("tenant", "limit", "blue", "--model", "h100=15")
        yield cluster


@contextmanager
def requests_through(cluster, nodes, key):
    """Calls the service through these nodes' gateways, and fails if any request does."""
    responses, stop = [], Event()

    def client(url):
        while not stop.is_set():
            responses.append(scenario.call_service(cluster, url, key))
            time.sleep(0.02)

    with ThreadPoolExecutor(2 * len(nodes)) as pool:
        urls = [scenario.gateway_url(cluster, "blue", node) for node in nodes]
        clients = [pool.submit(client, url) for url in urls * 2]

        def reaches_all_instances():
            for done in filter(lambda client: client.done(), clients):
                done.result()
            return len({response["lease"] for response in responses}) == 3

        try:
            wait(reaches_all_instances, "a response from each instance")
            yield
            responses.clear()
            wait(reaches_all_instances, "another response from each instance")
        finally:
            stop.set()
        for done in clients:
            done.result()


def instances(cluster):
    shown = cluster.json("service", "show", "chat", "--tenant", "blue")
    return {(instance["lease"], instance["node"], instance["status"]) for instance in shown["instances"]}


def tree(root):
    def content(path):
        return path.readlink() if path.is_symlink() else path.is_file() and path.read_bytes()

    return {path.relative_to(root): (path.lstat().st_mode, content(path)) for path in root.rglob("*")}


def assert_stored_data_opens(cluster, finished, waiting, project):
    """This build serves the release's outputs, resumes from its checkpoint, and unpacks its upload."""
    for source in ("scratch", "replicas"):
        for number, (binary, flags) in enumerate([(V0_2, []), (NEW, []), (NEW, ["--rank=1"])]):
            cluster.ok("cp", f"{finished}:out", f"{source}{number}", *flags, binary=binary)
            assert tree(cluster.root / f"{source}{number}") == tree(project / "result")
        runs = list(cluster.root.glob(f"n?/executor/lease-0-{finished.removeprefix('lease-')}-*/work"))
        assert len(runs) == (2 if source == "scratch" else 0)
        for work in runs:
            shutil.rmtree(work)

    script = "cat $HOLDFAST_CHECKPOINT_DIR/step_7/*/nested/*"
    resumed = cluster.run(script, "--tenant=blue", "--resume-from", finished, binary=NEW)
    assert resumed.stdout == "small file of shard0\nsmall file of shard1\n", resumed.stderr

    cluster.ok("migrate", waiting, binary=NEW)
    assert cluster.reaches(waiting, "ended")["epoch"] == 2
    cluster.ok("cp", f"{waiting}:result", "unpacked", binary=NEW)
    assert tree(cluster.root / "unpacked") == tree(project / "result")


def start_with_upload(cluster, project):
    """Starts a job that exits once it has been restarted."""
    script = "[ $HOLDFAST_EPOCH = 2 ] || exec sleep 1h"
    flags = ["--tenant=blue", "--for=1h", "--yes", "--detach"]
    lease = cluster.ok("run", "1xh100", *flags, "--", "sh", "-c", script, cwd=project).strip()
    return cluster.reaches(lease, "active")["id"]


def test_rolling_upgrade_from_07fe530(billed, webhook):
    cluster, token, old_version = billed, billed.token("operator"), version(billed)
    # Some of these leases ended before the webhook was added.
    earlier_endings = set(event_ids(cluster, "--type", "lease-ended"))
    project = scenario.write_project(cluster)
    finished = scenario.run_project(cluster, "blue", project)
    waiting = start_with_upload(cluster, project)
    key = scenario.create_service(cluster, "blue", project, instances=3)
    serving = instances(cluster)
    assert {(node, status) for _, node, status in serving} == {(node.name, "ready") for node in cluster.nodes}

    def train_until(step):
        (cluster.root / "draft").write_text(str(step))
        (cluster.root / "draft").replace(cluster.root / "target")

    def committed(step):
        return cluster.json("show", gang)["checkpoint_step"] == step

    train_until(step := 1)
    flags = ["--tenant", "blue", "--secret", "API_TOKEN", "--env", f"TARGET={cluster.root}/target"]
    gang = cluster.lease(TRAINER, "--checkpoints", "--nodes", 3, *flags, gpus="3xh100")
    wait(lambda: committed(step), "the first checkpoint")
    # The finished gang still pays for storage, so only its GPU time is final.
    gpu_time = cluster.json("bill", finished)["lines"]
    ended = [lease["id"] for lease in cluster.json("leases", "--ended")["leases"]]
    bills = [cluster.json("bill", lease) for lease in ended if lease != finished]
    rejected = reject_requests(cluster, "blue", token)

    # Until the last node is upgraded, any node can be rolled back.
    n0, n1, n2 = cluster.nodes
    for node, binary in [(n0, NEW), (n0, V0_2), (n0, NEW), (n1, NEW), (n2, NEW)]:
        assert version(cluster) == old_version
        # A restart cuts the connections to the node's own gateway, so clients use the others meanwhile.
        with requests_through(cluster, [other for other in cluster.nodes if other is not node], key):
            train_until(step := step + 5)
            restart(cluster, node, binary, token)
            wait(lambda step=step: committed(step), f"checkpoint {step}")
        with requests_through(cluster, [node], key):
            rejected += reject_requests(cluster, "blue", token)
        assert_clis_work(cluster, V0_2, V0_2_READS)
        assert_replicas_agree(cluster)
    wait(lambda: supported_versions(cluster) == {version(cluster)}, "the new cluster version")

    # Nothing was restarted, and nothing that the release recorded has changed.
    assert instances(cluster) == serving
    shown = cluster.json("show", gang)
    assert (shown["status"], shown["epoch"], shown["failover"]["retries_used"]) == ("active", 1, 0)
    assert_rejections_repeat(cluster, rejected, token)
    assert [cluster.json("bill", bill["lease"]) for bill in bills] == bills
    assert cluster.json("bill", finished)["lines"] == gpu_time

    # This build reads the release's checkpoint and upload, and decrypts its secret.
    cluster.ok("checkpoint", "download", finished, "download", binary=NEW)
    for shard in ("shard0", "shard1"):
        assert (cluster.root / "download/step_7" / shard / "large").read_text() == (
            project / shard / "large"
        ).read_text()
    assert_stored_data_opens(cluster, finished, waiting, project)
    cluster.ok("migrate", gang, binary=NEW)
    cluster.prints(gang, *(f"rank {rank} found 0@{step} 1@{step} 2@{step} with {scenario.SECRET}" for rank in range(3)))
    cluster.ok("service", "update", "chat", "--tenant", "blue", "--env", "VERSION=2", "--wait", binary=NEW)
    assert scenario.call_service(cluster, scenario.gateway_url(cluster, "blue", n0), key)["version"] == "2"

    endings = set(event_ids(cluster, "--type", "lease-ended")) - earlier_endings
    wait(lambda: endings and endings <= {event["id"] for event in webhook[1]}, "webhook deliveries")
    assert_replicas_agree(cluster)


@pytest.fixture
def shared(webhook):
    """The tenant has a bucket, and its members' workloads can run without a sandbox."""
    with s3_mock.serve() as bucket, released_cluster(V0_3) as cluster:
        cluster.add_voters("--simulate", "8xh100", *config_flags(cluster))
        wait(lambda: supported_versions(cluster) == {version(cluster)}, "the release's cluster version")
        scenario.open_account(cluster, "blue")
        populate(cluster, "blue", webhook[0])
        cluster.ok("tenant", "set", "blue", "--devices", 16)
        cluster.ok("tenant", "limit", "blue", "--model", "h100=13")
        scenario.set_secrets(cluster, "blue", bucket.env)
        yield cluster


def assert_member_is_confined(cluster, member, binary):
    listed = cluster.json("volume", "list", env=member, binary=binary)["volumes"]
    assert {volume["name"] for volume in listed} == {"data", "notes"}
    assert cluster.cli("exec", "dev", "true", env=member, binary=binary).returncode
    over_quota = cluster.cli("--json", *lease_args("true", gpus="3xh100"), env=member, binary=binary)
    assert "member-quota" in over_quota.stdout + over_quota.stderr


def test_rolling_upgrade_from_d5b69d76(shared):
    cluster, token, old_version = shared, shared.token("operator"), version(shared)
    tenant = {"HOLDFAST_TOKEN": cluster.token("tenant", "--tenant", "blue")}
    member = {"HOLDFAST_TOKEN": scenario.add_member(cluster, "blue")}

    def ok(*args, binary=NEW):
        return cluster.ok(*args, env=tenant, binary=binary)

    project = scenario.write_project(cluster)
    scenario.create_volume(cluster, "blue", project)
    ok("workspace", "create", "dev", "4xh100", "--zone=a", "--mirror=s3://lab/dev", "--yes", binary=V0_3)
    ok("cp", project, "dev:", binary=V0_3)
    running = cluster.json("show", "dev", env=tenant)
    # Two tasks run at a time, each until its file exists.
    script = f"until [ -e {cluster.root}/go-$HOLDFAST_ARRAY_INDEX ]; do sleep 0.2; done; echo $HOLDFAST_EPOCH >epoch"
    array = cluster.lease(script, "--array=0-5%2", "--output=epoch", "--tenant=blue")
    dependent = cluster.lease("cat runs/*/epoch", f"--input={array}:epoch:runs", "--tenant=blue")
    rejected = reject_requests(cluster, "blue", token)

    def task(index):
        return json.loads(cluster.http("GET", f"/v1/leases/{array}/tasks/{index}", token=token)[1])

    # Until the last node is upgraded, any node can be rolled back.
    n0, n1, n2 = cluster.nodes
    steps = [(n0, NEW), (n0, V0_3), (n0, NEW), (n1, NEW), (n2, NEW)]
    for step, (node, binary) in enumerate(steps):
        assert version(cluster) == old_version
        restart(cluster, node, binary, token)
        (cluster.root / f"go-{step}").touch()
        wait(lambda step=step: task(step).get("exit_code") == 0, f"task {step}")
        # Each version writes snapshots, which the other replicates and extends.
        ok("exec", "dev", "--", "sh", "-c", f"echo {step} >>steps", binary=binary)
        ok("cp", "dev:steps", f"step{step}", binary=binary)
        ok("workspace", "fork", "dev", f"fork{step}", binary=binary)
        ok("cp", f"step{step}", "data:", "--address", node.address, binary=binary)
        scenario.await_mirror(cluster, "blue", "volume", "data")
        assert_member_is_confined(cluster, member, binary)
        rejected += reject_requests(cluster, "blue", token)
        assert_clis_work(cluster, V0_3, V0_3_READS)
        assert_replicas_agree(cluster)
    wait(lambda: supported_versions(cluster) == {version(cluster)}, "the new cluster version")

    # Nothing was restarted.
    shown = cluster.json("show", "dev", env=tenant)
    assert (shown["id"], shown["epoch"], shown["status"]) == (running["id"], 1, "active")
    (cluster.root / "go-5").touch()
    assert cluster.reaches(dependent, "ended")["exit_code"] == 0
    assert cluster.ok("logs", dependent) == "1\n" * 6
    assert cluster.json("bill", array)["total_micros"] == sum(task(index)["cost_micros"] for index in range(6))
    assert_rejections_repeat(cluster, rejected, token)

    # The workspace moves with its files. Snapshots and mirrors have what either version wrote.
    ok("workspace", "stop", "dev")
    scenario.await_mirror(cluster, "blue", "workspace", "dev")
    ok("workspace", "start", "dev", "--zone=c", "--yes")
    written = ["".join(f"{each}\n" for each in range(step + 1)) for step in range(len(steps))]
    assert ok("exec", "dev", "cat", "steps") == written[-1]
    ok("workspace", "create", "dev-copy", "--from=s3://lab/dev")
    ok("volume", "create", "data-copy", "--from=s3://lab/data")
    for name in ("dev", "dev-copy", "fork0", "data", "data-copy"):
        ok("cp", f"{name}:project", f"from-{name}")
        assert tree(cluster.root / f"from-{name}") == tree(project), name
    for step, text in enumerate(written):
        for number, source in enumerate([f"fork{step}:steps", f"data-copy:step{step}"]):
            ok("cp", source, copy := cluster.root / f"copy{step}-{number}")
            assert copy.read_text() == text, source
    assert_replicas_agree(cluster)


def test_closed_invoices_keep_their_bytes_and_the_old_cli_keeps_new_settings():
    faked = {
        "LD_PRELOAD": str(next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"))),
        "FAKETIME": f"-{time.gmtime().tm_mday + 2}d",
        "FAKETIME_DONT_FAKE_MONOTONIC": "1",
    }
    with released_cluster(V0_2) as cluster:

        def apply(text):
            (cluster.root / "tariff.toml").write_text(text)
            cluster.ok("tariff", "apply", cluster.root / "tariff.toml")

        def invoices():
            formats = ["table --explain", "json --explain", "csv", "html", "focus", "hledger"]
            return [cluster.ok("invoice", "--month", "last", "--format", *name.split()) for name in formats]

        cluster.env |= faked
        node = cluster.add("--simulate", "4xh100")
        wait(lambda: cluster.cli("invoices").returncode == 0, "the cluster version with billing")
        apply('gpus.h100 = 3600\ntax.rate = "19%"\nbilling.seller = "星河算力"\ndiscounts.default = "10%"')
        cluster.reaches(cluster.lease("sleep 1", gpus="2xh100"), "ended")
        for number, verb in enumerate(["add", *["charge"] * 6]):
            cluster.ok("credit", verb, "default", "1.0040", "--reference", f"r{number}")
        node.stop()
        for name in faked:
            del cluster.env[name]
        node.start()
        wait(lambda: '"is_final":true' in cluster.cli("--json", "invoices").stdout, "the month to close")
        closed = invoices()

        node.stop()
        node.binary = cluster.binary = NEW
        node.start()
        wait(lambda: version(cluster) >= 19, "the cluster version with invoice settings")
        apply(
            'billing.time_zone = "Asia/Shanghai"\ntax = { rate = "6%", included = true, seller_id = "S1" }\n'
            'invoice = { language = "zh", first_number = "A1", due_days = 30, gpu_hours = true, credit_notes = true }'
        )
        assert invoices() == closed
        policy = cluster.json("tariff", "show")["policy"]
        cluster.binary = V0_2
        apply("gpus.h100 = 3")
        assert json.loads(cluster.ok("--json", "tariff", "show", binary=NEW))["policy"] == policy


@pytest.mark.parametrize("release", [V0_1, V0_2], ids=["5746a61", "07fe530"])
def test_arrays_wait_for_the_last_node_and_released_clients_work_beside_them(release):
    with released_cluster(release) as cluster:
        cluster.add_voters("--simulate", "4xh100", *config_flags(cluster))
        token, follower = cluster.token("operator"), follow(cluster, release)
        first = cluster.reaches(cluster.lease("true"), "ended")["id"]
        n0, n1, n2 = cluster.nodes
        for node in (n0, n1):
            restart(cluster, node, NEW, token)
        for node, message in [(n0, "upgrade"), (n2, "unknown field")]:
            for option in ({"array": "0-3"}, {"after": [first]}, {"wait_for_quota": True}):
                status, text = cluster.http(
                    "POST", "/v1/leases", scenario.LEASE_REQUEST | option, token=token, node=node
                )
                assert 400 <= status < 500, text
                assert message in text.lower()
            for flag in ("--array=0-3", "--matrix=A=1,2", f"--after={first}", "--wait-for-quota"):
                early = cluster.run("true", flag, "--address", node.address, binary=NEW)
                assert early.returncode == 65, early.stderr
                assert "upgrade" in early.stderr
        assert len(event_ids(cluster, "--type", "lease-requested")) == 1

        restart(cluster, n2, NEW, token)
        wait(lambda: supported_versions(cluster) == {version(cluster)}, "the new cluster version")
        done = cluster.root / "done"
        script = f"echo task $HOLDFAST_ARRAY_INDEX; until [ -e {done} ]; do sleep 0.5; done"
        array = cluster.lease(script, "--array=0-3%2", binary=NEW)
        dependent, unwanted = (cluster.lease("echo last", "--after", array, binary=NEW) for _ in range(2))
        transitive_dependent = cluster.lease("true", "--after", unwanted, binary=NEW)

        # The released CLI sees an array as one lease.
        cluster.reaches(array, "active")
        assert {lease["id"] for lease in cluster.json("leases")["leases"]} == {
            array,
            dependent,
            unwanted,
            transitive_dependent,
        }
        assert array in cluster.ok("why", dependent)
        cluster.ok("release", unwanted)
        cluster.reaches(transitive_dependent, "ended")
        assert_clis_work(cluster, release, READS if release == V0_1 else [*READS, "balance", "usage", "invoice"])
        done.touch()
        assert [cluster.reaches(lease, "ended")["exit_code"] for lease in (array, dependent)] == [0, 0]
        tasks = json.loads(cluster.http("GET", f"/v1/leases/{array}/tasks", token=token)[1])["tasks"]
        assert cluster.json("bill", array)["total_micros"] == sum(task["cost_micros"] for task in tasks) > 0
        assert_readable(cluster, tasks[3]["lease"], "task 3", release)
        assert_readable(cluster, dependent, "last", release)
        lifecycle = ["--type", "lease-requested,lease-charged,lease-ended"]
        assert event_ids(cluster, *lifecycle, binary=release) == event_ids(cluster, *lifecycle)
        assert_complete(cluster, follower)
        assert_replicas_agree(cluster)


def test_a_drain_copies_logs_only_once_every_node_is_upgraded():
    with released_cluster(V0_2) as cluster:
        cluster.add_voters("--simulate", "4xh100", *config_flags(cluster))
        token, lease = cluster.token("operator"), cluster.lease("echo kept")
        cluster.reaches(lease, "ended")
        origin = cluster.node_of(lease)
        drain = ["node", "drain", origin.name, "--address", origin.address]
        restart(cluster, origin, NEW, token)
        early = cluster.cli(*drain, binary=NEW)
        assert early.returncode == 0, early.stderr
        assert f"only {origin.name} has logs of {lease}" in early.stderr
        cluster.ok("uncordon", origin.name)

        for node in cluster.nodes:
            if node is not origin:
                restart(cluster, node, NEW, token)
        wait(lambda: supported_versions(cluster) == {version(cluster)}, "the new cluster version")
        cluster.ok(*drain, binary=V0_2)
        origin.power_off()
        assert cluster.ok("logs", lease, binary=V0_2) == "kept\n"
