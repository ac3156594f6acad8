"""Buckets on a server that imitates the ways in which S3 providers differ. It checks no signatures."""

import os
import re
import threading

import pytest

from cluster import HOST, TIMEOUT, Cluster, Machine, wait
from s3_mock import error, etag, serve

# The quirks of each provider, which `s3_mock` implements.
PROVIDERS = {
    "aws": {"region", "object-lock"},
    "ceph": {"unquoted"},
    # developers.cloudflare.com/r2/api: "S3 API compatibility", "Conditional operations" and "Error codes".
    "r2": {"auto-region", "one-write-per-second", "equal-parts"},
    "gcs": {"ignores-conditions", "no-part-copy"},
    "oss": {"rejects-conditions", "SecondLevelDomainForbidden"},
    "cos": {"ignores-conditions", "PathStyleDomainForbidden"},
}


@pytest.fixture
def s3():
    with serve() as server:
        yield server


def add_node(cluster, settings="", env=None):
    """Starts a node with a private hosts file, in which the bucket has a name."""
    hosts, config = cluster.root / "hosts", cluster.root / "node.toml"
    hosts.write_text(f"{HOST} localhost lab.localhost\n")
    config.write_text(f'[webhooks]\nnetworks = ["{HOST}/32"]\n{settings}')
    enter = ("unshare", "--mount", "sh", "-c", 'mount --bind "$0" /etc/hosts && exec "$@"', str(hosts))
    cluster.add("--simulate=8xh100", "--config", config, env=env, machine=Machine(enter=enter))


@pytest.fixture(scope="module")
def cluster():
    with Cluster() as cluster:
        add_node(cluster)
        yield cluster


def run(cluster, s3, script, *flags, code=0):
    result = cluster.run(script, *s3.flags, *flags)
    assert result.returncode == code, result.stderr
    return result


@pytest.mark.parametrize("provider", PROVIDERS)
def test_files_are_read_written_and_overwritten(cluster, s3, provider, tmp_path):
    s3.quirks, s3.objects["big"] = PROVIDERS[provider], (big := os.urandom(9 << 20))
    script = f"echo 1 >o/small; touch o/empty; until [ -e {tmp_path}/go ]; do sleep 0.1; done; echo 2 | tee -a o/[bs]*"
    lease = cluster.lease(
        script, *s3.flags, "--sync-interval=1s", "--input=s3://lab/big:o/big", "--output=o:s3://lab/run"
    )
    wait(lambda: len(s3.below("run/")) == 3, "the first round")
    (tmp_path / "go").touch()
    assert cluster.reaches(lease, "ended")["exit_code"] == 0
    assert s3.below("run") == {"/big": big + b"2\n", "/small": b"1\n2\n", "/empty": b""} and not s3.uploads


@pytest.mark.parametrize("provider", PROVIDERS)
@pytest.mark.parametrize(("before", "after"), [(b"original", "new"), (b"new", "new"), (b"", "")])
def test_a_delayed_write_cannot_replace_a_later_one(cluster, s3, provider, before, after):
    """The later write may repeat the object's content, which alone would not change its ETag."""
    held, go, key = [], threading.Event(), "run/a & b"

    def hold(request):
        if request.commits and request.key == key:
            if not held:
                request.status = None
                held.append(request)
                go.wait(TIMEOUT)
            elif go.is_set():
                # The first writer's lease is still current, so it would try again.
                return error(403, "AccessDenied")
        return None

    s3.quirks, s3.hook, s3.objects[key] = PROVIDERS[provider], hold, before
    first = cluster.lease("mkdir o; echo old >'o/a & b'", *s3.flags, "--output=o:s3://lab/run")
    wait(lambda: held, "the first write")
    run(cluster, s3, f"mkdir o; printf '{after}' >'o/a & b'", "--output=o:s3://lab/run")
    go.set()
    assert wait(lambda: held[0].status, "the delayed write") and s3.objects[key] == after.encode()
    s3.hook = lambda _: None
    cluster.reaches(first, "ended")


@pytest.mark.parametrize("provider", ["aws", "gcs"])
@pytest.mark.parametrize("step", ["PUT", "POST"], ids=["part", "completion"])
@pytest.mark.parametrize(
    ("status", "code", "suffix"), [(503, "SlowDown", "-1"), (400, "RequestTimeout", "-1"), (400, "EntityTooSmall", "")]
)
def test_only_a_permanent_rejection_keeps_an_empty_objects_etag(cluster, s3, provider, step, status, code, suffix):
    uploads = []

    def fail_first_upload(request):
        if request.key == "o" and request.command == step and "uploadId" in request.query:
            uploads.append(request.query["uploadId"])
            return uploads[-1] == uploads[0] and error(status, code)
        return None

    s3.quirks, s3.hook, s3.objects["o"] = PROVIDERS[provider], fail_first_upload, b""
    run(cluster, s3, "touch o", "--output=o:s3://lab/o")
    assert uploads and s3.suffixes["o"] == suffix and not s3.uploads


def test_a_restarted_job_repairs_an_object_whose_etag_came_back(cluster, s3, tmp_path):
    def land_delayed_write(request):
        """Stands for a write with `If-Match` on the first ETag, which arrives just after the final upload."""
        if request.key == "o" and "o" in s3.written and request.tag() == etag(b"A"):
            request.store(b"stale", {})
            s3.hook = lambda _: None

    s3.hook, s3.objects["o"] = land_delayed_write, b"A"
    script = f"""[ $HOLDFAST_EPOCH != 1 ] || {{ echo ready; exec sleep 1h; }}
        printf BB >o; until [ -e {tmp_path}/go ]; do sleep 0.1; done; printf A >o"""
    lease = cluster.lease(script, *s3.flags, "--sync-interval=1s", "--output=o:s3://lab/o")
    cluster.prints(lease, "ready")
    cluster.ok("migrate", lease)
    wait(lambda: s3.objects["o"] == b"BB", "the first rewrite")
    (tmp_path / "go").touch()
    assert cluster.reaches(lease, "ended")["exit_code"] == 0
    assert s3.hook is not land_delayed_write and s3.objects == {"o": b"A"}


def test_without_any_fencing_the_last_round_repairs_objects(cluster, s3, tmp_path):
    s3.quirks, s3.hook = {"ignores-conditions"}, lambda request: "uploads" in request.query and error(403, "Denied")
    script = f"echo new >o; until [ -e {tmp_path}/go ]; do sleep 0.1; done"
    lease = cluster.lease(script, *s3.flags, "--sync-interval=1s", "--output=o:s3://lab/o")
    wait(lambda: s3.objects.get("o"), "the first round")
    s3.objects["o"] = b"stale"
    (tmp_path / "go").touch()
    assert cluster.reaches(lease, "ended")["exit_code"] == 0 and s3.objects == {"o": b"new\n"}


@pytest.mark.parametrize(
    ("allowed", "script", "code"), [("none", "echo ran", 126), ("o", "echo >o", 0), ("o/.*", "mkdir o; echo >o/f", 0)]
)
def test_the_permission_to_write_is_checked_before_the_start(cluster, s3, allowed, script, code):
    s3.hook = lambda request: request.key and not re.fullmatch(allowed, request.key) and error(403, "AccessDenied")
    assert "ran\n" not in run(cluster, s3, script, "--output=o:s3://lab/o", code=code).stdout
    assert len(s3.objects) == (code == 0)


@pytest.mark.parametrize("odd", ["a//b", "../up", "new\nline", "dir", "full/", "n" * 256], ids=lambda key: key[:4])
def test_an_odd_key_is_named_and_the_rest_arrives(cluster, s3, odd):
    s3.objects.update({f"in/{odd}": b"odd", "in/dir/a&b": b"1"})
    assert run(cluster, s3, "find in -type f", "--input=s3://lab/in:in").stdout == "in/dir/a&b\n"
    assert f"cannot be file paths: in/{odd[:3]}" in cluster.ok("events")


def test_links_and_odd_names_are_named_and_directories_are_no_objects(cluster, s3):
    script = """mkdir -p o/empty; echo 1 >o/w; echo 2 >"$(printf 'o/a\\tb')"; ln -s w o/last
        cp -a o "$HOLDFAST_CHECKPOINT_DIR"/o"""
    run(cluster, s3, script, "--output=o:s3://lab/run", "--checkpoint-mirror=s3://lab/mirror")
    latest = next(key for key in s3.objects if key.endswith("/latest"))
    mirror = latest.replace("latest", f"{int(s3.objects[latest])}/o")
    assert s3.below("run") == s3.below(mirror) == {"/w": b"1\n", "/a%09b": b"2\n"}
    assert "s3://lab/run omits symlinks: o/last -> w" in cluster.ok("events")
    script = "cd in/o; ls -d empty; readlink last; cat a?b"
    assert run(cluster, s3, script, f"--input=s3://lab/{mirror[:-1]}:in").stdout == "empty\nw\n2\n"


def test_r2_with_an_aws_region_and_a_bucket_lock_takes_new_files(cluster, s3):
    s3.quirks = {*PROVIDERS["r2"], "bucket-lock"}
    run(cluster, s3, "truncate -s 17M o", "--output=o:s3://lab/o", "--env=AWS_REGION=eu-west-1")
    assert s3.objects["o"] == bytes(17 << 20)


@pytest.mark.parametrize("provider", [*PROVIDERS, "no-copies"])
def test_a_mirror_is_the_whole_directory_and_gets_each_file_once(cluster, s3, provider):
    sent = []

    def count(request):
        sent.append(len(request.body))
        return provider == "no-copies" and request.source and error(501, "NotImplemented")

    s3.quirks, s3.hook = PROVIDERS.get(provider, set()), count
    describe = "find . -type f -printf '%p %m %T@\\n' -exec cksum {} + -o -name '??*' -printf '%p %m %l\\n' | sort"
    script = f"""cd ckpt; n=$HOLDFAST_EPOCH; mkdir -p checkpoint-$n empty; chmod 750 empty; cd checkpoint-$n
        [ $n = 2 ] || truncate -s 65M 'a +b'; echo $n >>'a +b'; chmod 775 'a +b'
        echo '{{"global_step": '$n'}}' >trainer_state.json; cd ..; ln -sfn checkpoint-$n last
        [ $n = 2 ] || exec sleep 1h; {describe}"""
    flags = ["--checkpoint-dir=ckpt", "--checkpoint-mirror=s3://lab/m", "--sync-interval=1s"]
    lease = cluster.lease(script, *s3.flags, *flags)
    wait(lambda: s3.objects.get(f"m/{lease}/latest"), "the first mirror")
    cluster.ok("migrate", lease)
    assert cluster.reaches(lease, "ended")["exit_code"] == 0
    assert (sum(sent) < 66 << 20) == (provider != "no-copies") and not s3.uploads
    mirror = f"s3://lab/m/{lease}/{int(s3.objects[f'm/{lease}/latest'])}/"
    resumed = run(cluster, s3, f"cd ckpt; {describe}", f"--input={mirror}:ckpt", "--checkpoint-dir=ckpt").stdout
    assert resumed == cluster.ok("logs", lease) and "checkpoint-1/a +b 775" in resumed


def test_a_rejected_file_does_not_stop_the_others(cluster, s3):
    s3.hook = lambda request: request.key == "run/3" and error(400, "KeyTooLongError")
    run(cluster, s3, "mkdir o; cd o; touch $(seq 50)", "--output=o:s3://lab/run", code=74)
    assert len(s3.objects) == 49 and "run/3" in cluster.ok("events")


@pytest.mark.parametrize("script", ["touch 1 2 3", "truncate -s 17M big"], ids=["files", "parts"])
def test_uploads_are_parallel(cluster, s3, script):
    together = threading.Barrier(3, timeout=20)

    def await_barrier(request):
        if request.command == "PUT" and request.key.startswith("run/"):
            together.wait()

    s3.hook = await_barrier
    run(cluster, s3, f"mkdir n; (cd n; {script}); mv n o", "--output=o:s3://lab/run")
    assert s3.objects and not together.broken


def test_transfers_resume(cluster, s3):
    starts, outage = [], []

    def inject_faults(request):
        part = request.query.get("partNumber")
        if request.command == "GET" and request.key:
            request.cut = 1 << 20
        if part == "1" or (request.cut and not request.headers["range"]):
            starts.append(request.command)
        if part == "2":
            outage.append(part)
        return part == "2" and len(outage) < 6 and error(503, "SlowDown")

    s3.hook, s3.objects["in"] = inject_faults, os.urandom(9 << 20)
    run(cluster, s3, "true", "--input=s3://lab/in:f", "--output=f:s3://lab/out")
    assert s3.objects["out"] == s3.objects["in"] and starts == ["GET", "PUT"]


@pytest.mark.parametrize("provider", ["aws", "oss"])
def test_backups_are_rotated_with_temporary_credentials(s3, provider):
    s3.quirks, seen = PROVIDERS[provider], set()
    s3.hook = lambda request: request.headers["x-amz-security-token"] != "t" and error(403, "InvalidToken")
    settings = f'destination = "s3://lab/b"\nendpoint = "{s3.env["AWS_ENDPOINT_URL"]}"\ninterval = "1s"\nkeep = 2\n'
    with Cluster() as cluster:
        add_node(cluster, f"[backup]\n{settings}", {**s3.env, "AWS_SESSION_TOKEN": "t"})
        wait(lambda: seen.update(s3.below("b/")) or len(seen) >= 5, "five backups")
        assert len(s3.objects) <= 3
