"""Inputs, outputs and checkpoint mirrors, against a real S3 server."""

import json
import os
import re
import socket
import socketserver
import threading
import uuid
from contextlib import contextmanager, suppress

import boto3
import pytest

import services
from cluster import HOST, TIMEOUT, Cluster, wait
from services import S3_KEY, S3_SECRET, build_image, call
from tenancy import Tenant, await_sandboxes, configure, run_args


@pytest.fixture(scope="module")
def endpoint(tmp_path_factory):
    with services.s3(tmp_path_factory.mktemp("s3")) as url:
        yield url


class Bucket:
    def __init__(self, endpoint):
        keys = {"aws_access_key_id": S3_KEY, "aws_secret_access_key": S3_SECRET}
        self.client = boto3.client("s3", endpoint_url=endpoint, region_name="us-east-1", **keys)
        self.name = f"b{uuid.uuid4().hex}"
        self.url = f"s3://{self.name}"
        self.client.create_bucket(Bucket=self.name)

    def put(self, key, data):
        self.client.put_object(Bucket=self.name, Key=key, Body=data)

    def keys(self):
        return [found["Key"] for found in self.client.list_objects_v2(Bucket=self.name).get("Contents", [])]

    def get(self, key):
        with suppress(self.client.exceptions.NoSuchKey):
            return self.client.get_object(Bucket=self.name, Key=key)["Body"].read()


def sign_in(tenant, endpoint):
    secrets = {"AWS_ACCESS_KEY_ID": S3_KEY, "AWS_SECRET_ACCESS_KEY": S3_SECRET, "AWS_ENDPOINT_URL": endpoint}
    for name, value in secrets.items():
        tenant.ok("secret", "set", name, value)


@pytest.fixture
def bucket(tenant, endpoint):
    sign_in(tenant, endpoint)
    return Bucket(endpoint)


def test_inputs_arrive_before_the_start_and_outputs_leave_during_and_after(tenant, rental, bucket):
    bucket.put("data/a b.csv", b"1")
    bucket.put("data/deep/big", big := os.urandom(20 << 20))
    bucket.put("data/", b"")
    bucket.put("data/deep/", b"")
    bucket.put("database", b"not below the prefix")
    script = """
        find in one -type f | sort | xargs; echo "[$AWS_SECRET_ACCESS_KEY]"; touch in/deep/writable
        mkdir out; echo early >out/log; ln -s /etc/passwd out/link
        until [ -e finish ]; do sleep 0.1; done
        echo late >out/log; cp in/deep/big out; echo 9 >score
    """
    flags = [f"--input={bucket.url}/data:in", f"--input={bucket.url}/database:one", "--sync-interval=1s"]
    lease = tenant.start(script, *flags, f"--output=out:{bucket.url}/run", f"--output=score:{bucket.url}/")
    wait(lambda: bucket.get("run/log") == b"early\n", "the periodic upload")
    tenant.finish(lease)
    assert rental.reaches(lease, "ended")["exit_code"] == 0
    assert tenant.ok("logs", lease) == "in/a b.csv in/deep/big one\n[]\n"
    assert [bucket.get(key) for key in ("run/log", "score", "run/link")] == [b"late\n", b"9\n", None]
    assert bucket.get("run/big") == big


def test_checkpoints_are_mirrored(tenant, rental, bucket):
    script = "for n in 1 2; do mkdir step-$n; echo $n >step-$n/w; holdfast checkpoint commit step-$n; done"
    lease = tenant.start(script, "--checkpoint-mirror", f"{bucket.url}/mirror")
    assert rental.reaches(lease, "ended")["exit_code"] == 0
    latest = int(bucket.get(f"mirror/{lease}/latest"))
    assert latest == rental.checkpoints(lease)[0]["id"]
    assert tenant.run("cat last/step-2/w", "--input", f"{bucket.url}/mirror/{lease}/{latest}/:last") == "2\n"


def test_a_bad_bucket_fails_before_any_charge_and_a_lost_one_fails_the_job(tenant, rental, bucket):
    code, error = tenant.fails(*run_args("echo ran", "--input", f"{bucket.url}/absent:in"))
    assert code == 126 and "no such object" in error and "$0.00" in error
    code, error = tenant.fails(*run_args("echo ran", "--output", "out:s3://no-such-bucket/x"))
    assert code == 126 and "NoSuchBucket" in error

    # The output appears last, so that no periodic upload can save it while the key is still valid.
    script = "echo ready; until [ -e finish ]; do sleep 0.1; done; echo 1 >out"
    lease = tenant.start(script, "--output", f"out:{bucket.url}/out")
    rental.prints(lease, "ready")
    tenant.ok("secret", "set", "AWS_SECRET_ACCESS_KEY", "wrong")
    tenant.finish(lease)
    shown = rental.reaches(lease, "ended")
    assert shown["exit_code"] == 74 and "cannot upload out" in shown["progress"]
    tenant.ok("cp", f"{lease}:out", ".")
    assert (tenant.project / "out").read_text() == "1\n"


@contextmanager
def stalling_proxy(endpoint, marker):
    """Yields an endpoint that holds back the first request containing `marker`, and the events held, go and done."""
    held, go, done = (threading.Event() for _ in range(3))
    first = threading.Lock()

    class Proxy(socketserver.BaseRequestHandler):
        def handle(self):
            self.stalled = False
            with socket.create_connection((HOST, int(endpoint.rsplit(":", 1)[1]))) as upstream, suppress(OSError):
                threading.Thread(target=self.respond, args=[upstream], daemon=True).start()
                while data := self.request.recv(1 << 16):
                    if marker(data) and first.acquire(blocking=False):
                        data += self.rest_of_body(data)
                        held.set()
                        self.stalled = go.wait(TIMEOUT)
                    upstream.sendall(data)
                if self.stalled:
                    done.wait(TIMEOUT)

        def rest_of_body(self, data):
            """The sender may be killed once its request is held, and half a request gets no response."""
            head, _, body = data.partition(b"\r\n\r\n")
            length = re.search(rb"(?im)^content-length: (\d+)", head)
            missing = int(length[1]) - len(body) if length else 0
            return self.request.recv(missing, socket.MSG_WAITALL) if missing > 0 else b""

        def respond(self, upstream):
            with suppress(OSError):
                while data := upstream.recv(1 << 16):
                    if self.stalled:
                        done.set()
                    self.request.sendall(data)

    with socketserver.ThreadingTCPServer((HOST, 0), Proxy) as server:
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever).start()
        try:
            yield f"http://{HOST}:{server.server_address[1]}", held, go, done
        finally:
            server.shutdown()


@pytest.mark.parametrize("padding", ["0", "17M"], ids=["single", "multipart"])
def test_a_superseded_attempt_cannot_overwrite_newer_output(tenant, rental, bucket, endpoint, padding):
    def is_final_write(data):
        line = data.split(b"\r\n")[0]
        if padding == "0":
            return line.startswith(b"PUT /") and b"/out " in line
        return line.startswith(b"POST /") and b"uploadId" in line

    with stalling_proxy(endpoint, is_final_write) as (proxy, held, go, done):
        script = f"(echo $HOLDFAST_EPOCH; head -c {padding} /dev/zero) >new; mv new out; exec sleep 3600"
        flags = [f"--output=out:{bucket.url}/out", "--sync-interval=1s", f"--env=AWS_ENDPOINT_URL={proxy}"]
        lease = tenant.start(script, *flags)
        assert held.wait(TIMEOUT)
        rental.node_of(lease).power_off()
        wait(lambda: (bucket.get("out") or b"")[:2] == b"2\n", "the output of the next attempt")
        go.set()
        assert done.wait(TIMEOUT)
        assert bucket.get("out")[:2] == b"2\n"


def test_the_nodes_credentials_and_network_are_not_the_tenants(endpoint, image):
    bucket = Bucket(endpoint)
    bucket.put("key", b"private")
    ambient = {"AWS_ACCESS_KEY_ID": S3_KEY, "AWS_SECRET_ACCESS_KEY": S3_SECRET, "AWS_ENDPOINT_URL": endpoint}
    fetch = run_args("cat key", "--input", f"{bucket.url}/key", "--env", f"AWS_ENDPOINT_URL={endpoint}")
    for egress, expected in [(True, "403"), (False, "egress policy")]:
        with Cluster() as cluster:
            cluster.add(*configure(cluster, egress), env=ambient)
            await_sandboxes(cluster)
            tenant = Tenant(cluster, "stranger")
            if not egress:
                sign_in(tenant, endpoint)
                assert "is not public" in tenant.fails(*run_args("true", "--image", image))[1]
                by_name = f"AWS_ENDPOINT_URL={endpoint.replace(f'http://{HOST}', 'https://localhost')}"
                assert (
                    "is not an allowed destination"
                    in tenant.fails(*run_args("true", "--input", f"{bucket.url}/key", "-e", by_name))[1]
                )
            code, error = tenant.fails(*fetch)
            assert code == 126 and expected in error


@pytest.fixture(scope="module")
def in_workdir(public, tmp_path_factory):
    """Runs a script in an image whose WORKDIR is a symlink."""
    directory = tmp_path_factory.mktemp("workdir")
    layout, root = build_image(directory, "workdir"), directory / "extra"
    (root / "opt/real").mkdir(parents=True)
    (root / "app").symlink_to("/opt/real")
    call("umoci", "insert", "--image", layout, root, "/")
    call("umoci", "config", "--image", layout, "--config.workingdir=/app")
    flags = ["--image", public.push(layout, "team/workdir:1"), "--entrypoint=sh", "--zone=a", "--detach"]
    return lambda tenant, script, *more: tenant.ok(
        "run", "1xh100", "--for=1h", "-y", *flags, *more, "--", "-ec", script
    )


def test_outputs_in_a_workdir_include_what_was_written_into_inputs(tenant, rental, bucket, in_workdir):
    bucket.put("data/given", b"given")
    flags = [f"--input={bucket.url}/data/:data", f"--input={bucket.url}/data/given:one", "--output=."]
    lease = in_workdir(tenant, "echo 1 >out; echo 2 >data/result; echo 3 >one", *flags).strip()
    assert rental.reaches(lease, "ended")["exit_code"] == 0
    tenant.ok("cp", f"{lease}:.", "got")
    got = tenant.project / "got"
    files = {str(path.relative_to(got)): path.read_text() for path in got.rglob("*") if path.is_file()}
    assert files == {"out": "1\n", "data/given": "given", "data/result": "2\n", "one": "3\n"}


def test_an_output_may_be_in_the_workspace_instead_of_the_workdir(tenant, rental, in_workdir):
    script = "echo 1 >/workspace/only; echo 2 | tee both >named; echo 333 | tee /workspace/both >/workspace/named"
    lease = in_workdir(tenant, script, "--output=only", "--output=both", "--output=/workspace/named").strip()
    rental.reaches(lease, "ended")
    assert json.loads(tenant.ok("--json", "storage", "show"))["output_bytes"] == 2 + 2 + 4
    assert "/workspace/both is not saved" in rental.ok("events")


def test_a_symlink_in_an_inputs_place_leads_nowhere_on_the_host(tenant, rental, bucket, in_workdir, tmp_path):
    (tmp_path / "marker").write_text("host")
    bucket.put("key", b"given")
    script = f"rm /workspace/in; ln -s {tmp_path} /workspace/in; echo ready; exec sleep 3600"
    lease = in_workdir(tenant, script, f"--input={bucket.url}/key:in", "--grace=1s").strip()
    rental.prints(lease, "ready")
    (tenant.project / "new").write_text("tenant")
    tenant.fails("cp", f"{lease}:in/marker", "got")
    tenant.fails("cp", "new", f"{lease}:in/")
    assert [path.name for path in tmp_path.iterdir()] == ["marker"] and not (tenant.project / "got").exists()
