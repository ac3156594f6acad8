"""A tenant's storage quota and its share of a node."""

import json
import os

from cluster import wait
from tenancy import Tenant, run_args

MIB = 1 << 20


def storage(tenant):
    return json.loads(tenant.ok("--json", "storage", "show"))


def without_garbage(shown):
    """Nodes collect what no lease uses in the background, so that amount can fall between two reads."""
    own = [node for node in shown["nodes"] if node["cache_bytes"] or node["image_bytes"]]
    used = shown["used_bytes"] - sum(node["unused_upload_bytes"] for node in own)
    return shown | {"used_bytes": used, "nodes": [node | {"unused_upload_bytes": 0} for node in own]}


def test_a_tenant_sees_every_kind_of_file_and_deletes_it(tenant, rental, image):
    (tenant.project / "data").write_bytes(os.urandom(MIB))
    script = """
        head -c 2m /dev/urandom >out; head -c 4m /dev/urandom >$XDG_CACHE_HOME/model
        cd $HOLDFAST_CHECKPOINT_DIR; mkdir step-1; head -c 3m /dev/urandom >step-1/w; exec sleep 3600
    """
    lease = tenant.start(script, "--image", image, "--output=out", "--checkpoints", "--grace=1s")
    wait(lambda: rental.checkpoints(lease), "the checkpoint")
    assert "in use on" in tenant.ok("storage", "delete", "--cache")
    assert tenant.fails("storage", "delete", lease)[0] == 65
    tenant.ok("release", lease)
    rental.reaches(lease, "ended")
    shown = storage(tenant)
    (node,) = [node for node in shown["nodes"] if node["cache_bytes"]]
    sizes = [shown["upload_bytes"], shown["output_bytes"], shown["checkpoint_bytes"], node["cache_bytes"]]
    assert [size // MIB for size in sizes] == [1, 2, 3, 4] and node["image_bytes"] > MIB
    # The node that took the upload counts its store's file lists as unused.
    assert (lists := node["unused_upload_bytes"]) < MIB // 16
    assert (shown["used_bytes"], shown["quota_bytes"]) == (sum(sizes) + node["image_bytes"] + lists, 4 << 40)

    other = Tenant(rental, f"{tenant.name}-other")
    other.fails("storage", "delete", lease)
    other.fails("storage", "show", "--tenant", tenant.name)
    assert without_garbage(storage(tenant)) == without_garbage(shown)
    assert "--yes" in tenant.fails("storage", "delete", "--all")[1]
    first, second = (tenant.start("echo 1 >/tmp/left") for _ in range(2))
    for ended in (first, second):
        rental.reaches(ended, "ended")
    tenant.ok("storage", "delete", first)
    assert "storage delete" in tenant.fails("cp", f"{first}:/tmp/left", ".")[1]
    tenant.ok("cp", f"{second}:/tmp/left", ".")
    (tenant.project / "left").unlink()
    tenant.ok("storage", "delete", "--all", "--yes")
    assert "storage delete" in tenant.fails("cp", f"{second}:/tmp/left", ".")[1]
    wait(lambda: storage(tenant)["used_bytes"] == 0, "the collection")


def test_the_quota_rejects_uploads_holds_leases_and_bounds_the_cache(tenant, rental):
    rental.ok("tenant", "set", tenant.name, "--storage", "8MiB")
    (tenant.project / "data").write_bytes(os.urandom(9 * MIB))
    code, error = tenant.fails(*run_args("true"))
    assert code == 65 and "storage quota of 8 MiB" in error
    (tenant.project / "data").unlink()
    code, error = tenant.fails(*run_args("head -c 30M /dev/zero >$XDG_CACHE_HOME/model; sleep 100"))
    assert code == 137 and "storage quota is 8 MiB" in error

    # A job's results are kept whatever the quota, and the next job waits.
    tenant.run("head -c 9M /dev/urandom >out", "--output=out", "--name=large")
    wait(lambda: "over its storage quota" in rental.ok("events"), "the hold")
    lease = tenant.start("true")
    wait(lambda: "over its storage quota" in tenant.ok("why", lease), "the reason")
    tenant.ok("storage", "delete", "large")
    assert rental.reaches(lease, "ended")["exit_code"] == 0


def test_an_upload_counts_with_its_true_size(tenant, rental):
    (tenant.project / "data").write_bytes(os.urandom(MIB))
    first = tenant.start("true")
    upload = rental.reaches(first, "ended")["job"]["upload"]
    spec = {"devices": 1, "duration_ms": 60_000, "command": ["true"], "job": {"upload": {**upload, "bytes": 0}}}
    status, body = rental.http("POST", "/v1/leases", spec, token=tenant.token, node=rental.nodes[2])
    assert status == 201 and rental.reaches(json.loads(body)["lease"], "ended")["job"]["upload"]["bytes"] == MIB


def test_the_largest_share_is_quoted_and_billed_and_fractions_can_be_forbidden(tenant, rental):
    def rates(gpus, *flags):
        quoted = json.loads(tenant.ok("--json", "quote", gpus, "--for=1h", *flags))["plans"][0]["micros_per_hour"]
        return quoted, rental.reaches(tenant.start("true", *flags, gpus=gpus), "ended")["micros_per_hour"]

    price, _ = rates("1xh100")
    assert rates("1xh100", "--cpu=8") == (price, price)
    assert rates("1xh100:0.1%", "--cpu=64") == (8 * price, 8 * price)
    assert rates("2xh100", "--memory=125GiB") == (4 * price, 4 * price)
    assert "billed as 4 x h100" in tenant.ok("quote", "1xh100", "--for=1h", "--cpu=32")
    assert tenant.run("df -m /dev/shm | awk 'NR == 2 { print $2 }'", "--memory=0M") == "64000\n"

    rental.ok("tenant", "set", tenant.name, "--fractions=false")
    for command in (run_args("true", gpus="1xh100:50%"), ["quote", "1xh100:50%", "--for=1h"]):
        code, error = tenant.fails(*command)
        assert code == 65 and "only whole GPUs" in error
