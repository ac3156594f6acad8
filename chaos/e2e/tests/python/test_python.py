"""The Python client against a real three-node cluster, partly through a proxy that injects faults."""

import json
import os
import re
import shutil
import socket
import ssl
import subprocess
import sys
import threading
import time
import tomllib
import traceback
from contextlib import contextmanager
from decimal import Decimal
from http.server import BaseHTTPRequestHandler, HTTPServer
from itertools import islice
from pathlib import Path

import holdfast
import pytest

from cluster import HOST, Cluster, wait


@pytest.fixture(scope="module")
def cluster():
    with Cluster() as cluster:
        cluster.add_voters("--simulate", "2xh100")
        cluster.config = cluster.root / ".config" / "holdfast"
        cluster.stored = tomllib.loads((cluster.config / "credentials.toml").read_text())
        yield cluster


@pytest.fixture(autouse=True)
def environment(cluster, monkeypatch):
    for name in ("TOKEN", "ADDRESS", "CA", "CONTEXT"):
        monkeypatch.delenv(f"HOLDFAST_{name}", raising=False)
    monkeypatch.setenv("HOLDFAST_CONFIG", str(cluster.config))


@pytest.fixture
def client(environment):
    with holdfast.Client() as client:
        yield client


@pytest.fixture
def dead():
    """An address that refuses connections."""
    with socket.socket() as unused:
        unused.bind((HOST, 0))
        yield f"{HOST}:{unused.getsockname()[1]}"


@contextmanager
def proxy(cluster, *script):
    """Serves with a node's certificate, and yields its address and the requests that it saw.

    Each step handles one request: a status, headers and body; or "lose", which forwards it and drops the response.
    """
    seen, steps = [], iter(script)

    class Handler(BaseHTTPRequestHandler):
        def handle_any(self):
            body = self.rfile.read(int(self.headers.get("content-length", 0)))
            request_id = self.headers.get("holdfast-request-id")
            seen.append((self.path, request_id, time.monotonic()))
            if (step := next(steps)) == "lose":
                token = cluster.stored["token"]
                cluster.http(self.command, self.path, json.loads(body), token=token, request_id=request_id)
                return
            self.send_response(step[0])
            for name, value in step[1].items():
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(step[2].encode())

        do_GET = do_POST = handle_any

    identity = cluster.nodes[0].data / "identity"
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(identity / "node.crt", identity / "node.key")
    with HTTPServer((HOST, 0), Handler) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        try:
            yield f"{HOST}:{server.server_port}", seen
        finally:
            server.shutdown()


def named(cluster, name):
    """Returns the IDs of the leases that were ever requested with this name."""
    requested = (event["data"] for event in logged(cluster, "&type=lease-requested"))
    return [data["lease"] for data in requested if data["label"] == name]


def logged(cluster, query="", node=None):
    path = f"/v1/events?from=start&limit=1000&version=1000{query}"
    page = json.loads(cluster.http("GET", path, token=cluster.stored["token"], node=node)[1])
    assert page["end"]
    return page["events"]


def test_the_example_in_the_manual(cluster, client, tmp_path, dead):
    manual = (Path(__file__).parents[4] / "docs" / "python.md").read_text()
    example = re.search(r"```python\n(.*?)```", manual, re.DOTALL)[1]
    weights = os.urandom(5 << 20)
    (tmp_path / "weights").write_bytes(weights)
    (tmp_path / ".gitignore").write_text("*.key\n")
    (tmp_path / "private.key").touch()
    (tmp_path / "train.py").write_text(
        "import os, shutil\nprint(*sorted(os.listdir()))\nos.mkdir('out')\nshutil.copy('weights', 'out/model')"
    )
    proxies = dict.fromkeys(["HTTPS_PROXY", "ALL_PROXY", "https_proxy"], f"http://{dead}")
    env = {**os.environ, **proxies, "NO_PROXY": "", "no_proxy": ""}
    ran = subprocess.run([sys.executable, "-c", example], cwd=tmp_path, env=env, capture_output=True, text=True)
    assert ran.stderr == ""
    price, listing, end = ran.stdout.splitlines()
    assert (price, listing) == ("at most 5.80 USD", ".gitignore train.py weights")
    assert (tmp_path / "results/out/model").read_bytes() == weights
    [row] = client.usage(by="lease").rows
    assert end == f"completed, exit code 0, {row.amount} USD"
    assert row.amount == Decimal(cluster.json("bill", row.group["lease"])["total_micros"]) / 1_000_000


def test_options_make_the_same_lease_as_the_cli(cluster, client):
    flags = "--spot --max-price=2.5 --cap=7.25 --zone=a --zone=b --nodes=2 --cpu=0.5 --memory=1G --gpu-memory=40GB"
    flags += " --priority=7 --grace=3s --retries=2 --env=A=b --keep-checkpoints=1d --name=same"
    options = {"spot": True, "max_price": 2.5, "cap": "7.25", "zones": ["a", "b"], "nodes": 2, "cpu": 0.5}
    options |= {"memory": "1G", "gpu_memory": "40GB", "priority": 7, "grace": "3s", "retries": 2, "env": {"A": "b"}}
    options |= {"keep_checkpoints": "1d", "name": "same"}
    theirs = cluster.lease("true", *flags.split(), gpus="H100:2")
    ours = client.run("H100:2", "1h", "true", **options)
    first, second = (next(client.events(lease=lease)).data | {"lease": None} for lease in (theirs, ours))
    assert first == second
    assert [client.wait(lease).exit_code for lease in (theirs, ours)] == [0, 0]


def test_a_stream_can_be_collected_in_the_middle_of_another_request(client):
    stream = client.events(lease=client.run("1xh100", "1h", "true"))
    lease = next(stream).data["lease"]
    collector = threading.Thread(target=stream.close)
    with client._transport._http._transport._pool._optional_thread_lock:
        collector.start()
        collector.join(30)
        assert not collector.is_alive()
    assert client.wait(lease).exit_code == 0


def test_wait_logs_download_and_release(client, tmp_path):
    lease = client.run("1xh100", "1h", r"mkdir d; echo 1 >d/f; printf 'a\342\200\250b\n'; echo c >&2; exec sleep 600")
    assert {line.text for line in islice(client.logs(lease, follow=True), 2)} == {"a\u2028b\n", "c\n"}
    assert [line.text for line in client.logs(lease, stream="stderr")] == ["c\n"]
    assert client.download(lease, "d/f", tmp_path).read_text() == "1\n"
    assert (client.download(lease, to=tmp_path / "all") / "d/f").read_text() == "1\n"
    with pytest.raises(holdfast.NotFoundError):
        client.download(lease, "absent", tmp_path)
    with pytest.raises(holdfast.WaitTimeoutError):
        client.wait(lease, timeout=0)
    client.release(lease)
    assert client.wait(lease, "2m").end_reason == "released"
    client.release(lease)


def test_the_sweep_in_the_manual(client, tmp_path):
    manual = (Path(__file__).parents[4] / "docs" / "python.md").read_text()
    example = re.search(r"## Sweeps.*?```python\n(.*?)```", manual, re.DOTALL)[1]
    (tmp_path / "train.sh").write_text("mkdir out; echo $LR $SEED | tee out/loss")
    (tmp_path / "pick.sh").write_text("test $(cat runs/[0-5]/loss | sort -u | wc -l) = 6")
    ran = subprocess.run([sys.executable, "-c", example], cwd=tmp_path, capture_output=True, text=True)
    assert ran.stderr == ""
    assert ran.stdout.splitlines()[:3] == ["completed", "completed", "0 {'LR': '1e-3', 'SEED': '0'} 0"]
    expected = [f"{rate} {seed}\n" for rate in ("1e-3", "3e-4") for seed in range(3)]
    assert [(tmp_path / f"results/{index}/loss").read_text() for index in range(6)] == expected
    assert [(line.task, line.text) for line in client.logs("lr")] == list(enumerate(expected))
    assert client.download("lr_4", "out/loss", tmp_path).read_text() == expected[4]
    assert client.bill("lr").cost == sum(client.bill(task).cost for task in client.tasks("lr"))
    with pytest.raises(holdfast.TransferError, match=r"not of 6 task"):
        client.download("lr", "absent", tmp_path)


def test_an_array_is_released_in_part_and_rerun(client, tmp_path):
    (script := tmp_path / "job.sh").write_text("echo first; test $HOLDFAST_ARRAY_INDEX = 1 && echo 1 >out")
    gate = client.run("1xh100", "1h", "exec sleep 600", name="gate", wait_for_quota=True)
    options = {"array": [7, 1, 3], "running_max": 2, "outputs": "out", "after_any": "gate"}
    array = client.run("1xh100", "1h", "sh job.sh", directory=tmp_path, **options)
    later = client.run("1xh100", "1h", "true", after=client.lease(array))
    client.release(f"{array}_7")
    client.release(client.task(array, 7))
    with pytest.raises(holdfast.WaitTimeoutError, match=r"task 1 of .* is still waiting"):
        client.wait(client.task(array, 1), timeout=0)
    client.release(gate)
    assert [line.task for line in client.logs(array, follow=True) if line.text == "first\n"] == [1, 3]
    ended, skipped = client.wait_all([array, later], "2m")
    assert ended.array == holdfast.Array("1,3,7%2", 3, waiting=0, running=0, succeeded=1, failed=1, cancelled=1)
    assert skipped.ended_because == f"its dependency {array} failed"
    assert [(task.index, task.exit_code) for task in client.tasks(array, status="failed")] == [(3, 1)]
    with pytest.warns(UserWarning, match=r"2 task\(s\): 3 \(failed\), 7 \(cancelled\)"):
        client.download(array, "out", tmp_path / "part")

    script.write_text("echo 2 >out")
    assert client.quote_rerun(array, "2h").maximum == 2 * client.quote("1xh100", "2h").maximum
    client.rerun(array, "2h", directory=tmp_path)
    assert client.wait(array, "2m").end_reason == "completed"
    copies = client.download(array, "out", tmp_path / "all").glob("*/out")
    assert {path.parent.name: path.read_text() for path in copies} == {"1": "1\n", "3": "2\n", "7": "2\n"}
    client.release(array)


def test_a_task_hides_only_an_older_lease_that_has_ended(client):
    def run(name, **options):
        return client.wait(client.run("1xh100", "1h", "true", name=name, **options), "2m").id

    live = client.run("1xh100", "1h", "exec sleep 600", name="wd_2")
    _, beyond, array = run("wd_3"), run("wd_9"), run("wd", array=[2, 3])
    task = client.task(array, 3).lease
    assert [client.lease(name).id for name in ("wd_3", "wd_9", "wd_2")] == [task, beyond, live]
    newer = run("wd_3")
    assert [client.lease(name).id for name in ("wd_3", "wd[3]", f"{array}[3]")] == [newer, task, task]
    client.release(live)


def test_a_name_means_the_callers_own_lease(cluster, caplog):
    tokens = [cluster.json("member", "invite", user)["token"] for user in ("ann", "bob", "cy")]
    ann, bob, cy = map(holdfast.Client, tokens)
    own = ann.wait(ann.run("1xh100", "1h", "true", name="train"), "2m").id
    shared = bob.run("1xh100", "1h", "exec sleep 600", name="train")
    cluster.ok("share", "lease", shared)
    assert (ann.lease("train").id, caplog.text) == (own, "")
    assert cy.lease("train").id == shared
    assert f"train is {shared}, which belongs to bob" in caplog.text
    cluster.ok("release", shared)


def test_a_large_array_is_listed_in_pages_and_names_must_be_unique(client):
    gate = client.run("1xh100", "1h", "exec sleep 600", name="twin")
    array = client.run("1xh100", "1h", "true", name="twin", array=range(0, 5000, 2), after=gate)
    assert [task.index for task in client.tasks(array)] == list(range(0, 5000, 2))
    with pytest.raises(ValueError, match="several live leases are named twin"):
        client.release("twin")
    with pytest.raises(holdfast.NotFoundError, match="no lease named absent_1"):
        client.run("1xh100", "1h", "true", after=[gate, "absent_1"])
    client.release(array)
    client.release(gate)
    assert client.wait_all([gate, array], "2m")[1].array.cancelled == 2500


def test_a_lost_response_is_retried_on_another_node_and_creates_one_lease(cluster):
    with proxy(cluster, "lose") as (address, seen), holdfast.Client(address=[address, cluster.nodes[1].address]) as c:
        lease = c.run("1xh100", "1h", "true", name="lost")
    assert len(seen) == 1
    assert named(cluster, "lost") == [lease]


def test_an_unknown_outcome_is_settled_with_its_request_id(cluster, client):
    with proxy(cluster, "lose") as (address, _), pytest.raises(holdfast.OutcomeUnknownError) as raised:
        holdfast.Client(address=address, retry_for=0).run("1xh100", "1h", "true", name="unknown")
    lease = client.run("1xh100", "1h", "true", name="unknown", request_id=raised.value.request_id)
    assert named(cluster, "unknown") == [lease]


def test_retry_after_is_honoured(cluster):
    busy = [(429, {"retry-after": seconds}, '{"code": "busy", "detail": "slow down"}') for seconds in ("1", "3600")]
    with proxy(cluster, *busy) as (address, seen), pytest.raises(holdfast.BusyError, match="slow down") as raised:
        holdfast.Client(address=address).run("1xh100", "1h", "true")
    (_, first_id, first_time), (_, second_id, second_time) = seen
    assert first_id == second_id
    assert second_time - first_time >= 1
    assert raised.value.retry_after == 3600


def test_events_skip_repeats_and_cut_lines_and_report_compaction(cluster):
    def event(position):
        return json.dumps({"id": position, "type": "holdfast.x", "timems": 0, "data": {}}) + "\n"

    bodies = [
        event("9.0") + event("9.1")[:20],
        '{"note": "reset", "next": "50.0"}\n',
        event("9.0") + event("10.0") + '{"note": "compacted", "next": "70.0"}\n',
    ]
    with proxy(cluster, *((200, {}, body) for body in bodies)) as (address, seen):
        events = holdfast.Client(address=address).events(after="8")
        assert [next(events).id, next(events).id] == ["9.0", "10.0"]
        with pytest.raises(holdfast.CompactedError, match=r"after 10\.0 up to 70\.0") as raised:
            next(events)
    assert (raised.value.position, events.position) == ("70.0", "10.0")
    assert [path.rpartition("from=")[2] for path, *_ in seen] == ["8", "9.0", "9.0"]


def test_problems_become_exceptions(cluster, client, dead):
    with pytest.raises(holdfast.RejectedError) as raised:
        client.run("1xt4", "1h", "true")
    assert (raised.value.status, raised.value.code) == (422, "model-unknown")
    with pytest.raises(holdfast.PermissionDeniedError):
        holdfast.Client(cluster.token("read-only")).run("1xh100", "1h", "true")
    with pytest.raises(holdfast.UnavailableError, match=dead):
        holdfast.Client(address=dead).usage()

    secret = "5" * 64
    token = f"hfa.{'1' * 16}.{secret}"
    assert secret not in repr(holdfast.Client(token))
    with pytest.raises(holdfast.AuthenticationError) as raised:
        holdfast.Client(token).usage()
    assert secret not in "".join(traceback.format_exception(raised.value))
    for mistake in [{"token": token + "x"}, {"token": "hfi." + token}, {"ca": token}, {"context": token}]:
        with pytest.raises(holdfast.ConfigError) as raised:
            holdfast.Client(**mistake)
        assert secret not in "".join(traceback.format_exception(raised.value))


def test_invitations_variables_and_contexts(cluster, monkeypatch, tmp_path, dead):
    def works(*args, **settings):
        with holdfast.Client(*args, **settings) as client:
            return client.quote("2xh100", "30m").maximum == Decimal("2.90")

    token, fingerprint, node = cluster.stored["token"], cluster.stored["ca_fingerprint"], cluster.nodes[1]
    monkeypatch.setenv("HOLDFAST_CONFIG", str(tmp_path))
    with pytest.raises(holdfast.ConfigError, match="set HOLDFAST_ADDRESS, HOLDFAST_CA"):
        works(token)
    assert works(f"hfi.{fingerprint}.{token}@{dead},{node.address}\n")
    assert works(f"'# hfi.{fingerprint}\r\n  .{token}@{node.address}'")
    with pytest.raises(holdfast.CertificateError):
        works(f"hfi.{'0' * 64}.{token}@{node.address}")

    (tmp_path / "contexts").mkdir()
    shutil.copy(cluster.config / "credentials.toml", tmp_path / "contexts/lab.toml")
    (tmp_path / "context").write_text("lab\n")
    assert works()
    monkeypatch.setenv("HOLDFAST_CONTEXT", "absent")
    with pytest.raises(holdfast.ConfigError, match="no context 'absent'"):
        works()
    for name, value in {"TOKEN": token, "ADDRESS": dead, "CA": cluster.stored["ca"]}.items():
        monkeypatch.setenv(f"HOLDFAST_{name}", value)
    assert works(address=node.address)
    assert works(context="lab")


def test_another_cluster_gets_no_token(cluster):
    with Cluster() as other:
        node = other.add(gpus=False)
        with pytest.raises(holdfast.CertificateError):
            holdfast.Client(address=node.address).usage()
        with pytest.raises(holdfast.ConfigError, match="set HOLDFAST_TOKEN"):
            holdfast.Client(address=node.address, ca=node.data / "identity/ca.crt")


def test_certificates_pass_the_strict_checks_of_python_3_13(cluster):
    context = ssl.create_default_context(cadata=cluster.stored["ca"])
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    name = f"any.{cluster.stored['cluster']}.holdfast"
    with context.wrap_socket(socket.socket(), server_hostname=name) as connection:
        connection.connect((HOST, cluster.nodes[1].ports["--port"]))
        assert ("DNS", name) in connection.getpeercert()["subjectAltName"]


def test_events_and_logs_continue_when_the_serving_node_is_killed(cluster, client):
    lease = client.run("1xh100", "1h", "seq 3; exec sleep 600")
    wait(lambda: client.lease(lease).status == "active", "the start")
    victim = cluster.node_of(lease)
    survivor = next(node for node in cluster.nodes if node is not victim)
    # It knows only the victim, and learns the other nodes from it.
    with holdfast.Client(address=victim.address) as reader, reader.events(after="start") as events:
        lines = reader.logs(lease, follow=True)
        output = list(islice(lines, 3))
        received = [next(events)]
        victim.power_off()

        for line in lines:
            output.append(line)
            if (line.epoch, line.text) == (2, "3\n"):
                reader.release(lease)
        while (received[-1].type, received[-1].subject) != ("lease-ended", lease):
            received.append(next(events))

    assert [(line.epoch, line.text) for line in output if not line.note] == [
        (epoch, f"{number}\n") for epoch in (1, 2) for number in (1, 2, 3)
    ]
    assert [event.raw for event in received] == logged(cluster, node=survivor)[: len(received)]
