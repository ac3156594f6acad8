"""What one lease hands to the next: outputs, checkpoints and volumes."""

import json
from concurrent.futures import ThreadPoolExecutor

import pytest

import test_bucket_providers
from cluster import Cluster, wait
from origins import serve
from services import build_image, call
from tenancy import SCRATCH_MIB, run_args

s3 = test_bucket_providers.s3


def ended(cluster, lease, code=0):
    assert cluster.reaches(lease, "ended")["exit_code"] == code, cluster.ok("why", lease)
    return lease


def unbilled_failure(tenant, *flags):
    code, error = tenant.fails(*run_args("echo ran", *flags))
    assert code == 126 and "$0.00" in error, error
    return error


def test_a_job_reads_what_each_task_saved(tenant, rental):
    (tenant.project / "task.sh").write_text("""
        i=$HOLDFAST_ARRAY_INDEX; [ $i = 3 ] && exit
        mkdir -p out/empty; echo $i >out/score; chmod 750 out/score; ln -s score out/best; [ $i != 5 ]
    """)
    array = tenant.start("sh task.sh", "--array=0-11", "--output=out")
    script = """set -e; ls runs | sort -n | xargs; cat all/11/out/score best/7/best
        stat -c %a runs/0/score; readlink runs/0/best; touch runs/0/empty/writable"""
    inputs = [f"--input={array}:{paths}" for paths in ("out:runs", ".:all", "out/best:best")]
    result = tenant.cli(*run_args(script, "--name=pick", f"--after-any={array}", *inputs))
    assert (result.returncode, result.stdout) == (0, b"0 1 2 4 5 6 7 8 9 10 11\n11\n7\n750\nscore\n"), result.stderr
    assert b"did not succeed: task 5" in result.stderr and b"nothing at that path: task 3" in result.stderr
    assert "did not succeed: task 5" in tenant.ok("show", "pick")
    assert "has that path" in unbilled_failure(tenant, f"--input={array}:out/typo:in", f"--after-any={array}")


def test_a_gang_reads_a_gang(tenant):
    script = "mkdir -p out/step; cd out; r=$NODE_RANK; echo $r | tee both >step/$r; [ $r = 1 ] || ln -s step last"
    source = tenant.start(script, "--nodes=2", "--output=out", gpus="2xh100")
    inputs = [f"--input={source}:{paths}" for paths in ("out/last:in", "out/both:one", "out/both:into/")]
    result = tenant.cli(*run_args("cat in/* one into/both | xargs", "--nodes=2", *inputs, gpus="2xh100"))
    assert result.stdout.count(b"0 1 0 0") == 2 and b"several ranks wrote: one" in result.stderr, result


def test_tasks_share_an_image_archive_and_find_inputs_in_its_workdir(tenant, rental, tmp_path):
    layout = build_image(tmp_path, "base")
    call("umoci", "config", "--image", layout, "--config.workingdir=/srv", "--config.user=1000")
    call("skopeo", "copy", "--quiet", f"oci:{layout}", f"oci-archive:{tmp_path}/image.tar")
    source = tenant.start("mkdir -m 700 out; echo 1 >out/a", "--output=out")
    flags = ["--image", tmp_path / "image.tar", "--entrypoint=env", "--array=0-1", f"--input={source}:out:in"]
    ended(rental, tenant.start("grep 1 /srv/in/a && touch in/b", *flags))


def test_an_input_that_cannot_be_placed_costs_nothing(tenant, rental):
    source = tenant.start("mkdir out; echo 1 >out/a; ln -s a out/link; ln -s . out/here", "--output=out")
    assert "symlink" in unbilled_failure(tenant, f"--input={source}:out:in", f"--input={source}:out:in/here/again")
    large = tenant.start(f"truncate -s {SCRATCH_MIB // 2 + 1}M out", "--output=out")
    assert "scratch limit" in unbilled_failure(tenant, f"--input={large}:out:a", f"--input={large}:out:b")


def test_an_unsuccessful_source_is_read_only_with_after_any(tenant, rental):
    failed = ended(rental, tenant.start("echo 1 >out; false", "--output=out"), code=1)
    code, error = tenant.fails(*run_args("true", f"--input={failed}:out:in"))
    assert code == 66 and f"{failed} failed" in error, error
    unstarted = tenant.start("true", "--output=out", "--array=0-1", f"--after={failed}")
    inputs = [f"--input={failed}:out:in", f"--input={failed}:out/typo:none", f"--input={unstarted}:out:none"]
    result = tenant.cli(*run_args("cat in; ls -A none", *inputs, f"--after-any={failed},{unstarted}"))
    assert (result.returncode, result.stdout) == (0, b"1\n"), result.stderr
    for warning in (f"did not succeed: {failed}", f"at that path: {failed}", "incomplete outputs: task 0, task 1"):
        assert warning in result.stderr.decode()


def test_a_source_that_saved_nothing_leaves_an_uploaded_directory(tenant):
    failed = tenant.start("false", "--output=best.pt")
    (tenant.project / "models").mkdir()
    (tenant.project / "models/net.py").touch()
    result = tenant.cli(*run_args("ls models", f"--input={failed}:best.pt:models", f"--after-any={failed}"))
    assert (result.returncode, result.stdout) == (0, b"net.py\n"), result.stderr
    assert b"leaves the uploaded models in place" in result.stderr


def test_an_input_replaces_the_upload_and_its_warning_outlasts_a_model_download(tenant):
    array = tenant.start("mkdir out; touch out/new", "--output=out", "--array=0")
    single = tenant.start("mkdir out; touch out/one", "--output=out")
    for name in ("runs/0/stale", "runs/9/stale", "dir/stale", "src/code"):
        (tenant.project / name).parent.mkdir(parents=True)
        (tenant.project / name).touch()
    (tenant.project / "link").symlink_to("src")
    places = ("out/one:runs", "out:dir", "out/one:src", "out:link/", "out:.")
    inputs = [*(f"--input={single}:{paths}" for paths in places), f"--input={array}:out:runs"]
    with serve() as origin:
        origin.put("set/object", b"1")
        origin.commit({"config.json": b"{}", "model.safetensors": b"weights"}, origin)
        flags = ["--name=fresh", "--input=s3://lab/set:runs", "--env=HOLDFAST_MODELS=lab/tiny", *origin.flags]
        found = tenant.run("find * -type f | sort | xargs", *inputs, *flags)
    assert found == "dir/one link/one one runs/0/new runs/object runs/one src/code src/one\n"
    shown = json.loads(tenant.ok("show", "fresh", "--json"))["progress"]
    assert "replaces the uploaded runs" in shown and "uploaded src" not in shown
    assert "symlink" in unbilled_failure(tenant, f"--input={single}:out:link/code")


@pytest.mark.parametrize("sandboxed", [True, False])
def test_links_within_an_input_move_with_it(tenant, rental, sandboxed):
    start = tenant.start if sandboxed else rental.lease
    script = """mkdir -p out/sub; cd out; echo 9 >step9; ln -s $PWD/step9 sub/best; ln -s ../out/step9 last
        ln -s $PWD top; ln -s ../ckpt/x outside; ln -s absent unsaved"""
    source = start(script, "--output=out")
    reader = ended(rental, start("cd a/b; readlink sub/best last top; cat sub/best", f"--input={source}:out:a/b"))
    assert rental.ok("logs", reader).split() == ["../step9", "step9", ".", "9"]
    assert rental.json("show", reader)["progress"].endswith("symlinks: a/b/outside, a/b/unsaved")


def test_a_dependent_gets_the_last_checkpoint_and_the_last_writes_to_a_volume(tenant):
    tenant.ok("volume", "create", "data")
    script = "until [ -e go ]; do sleep 0.1; done; echo saved >ckpt/w; echo a >/data/log"
    first = tenant.start(script, "--checkpoint-dir=ckpt", "--volume=data:/data", "--zone=a")
    flags = [f"--after={first}", f"--resume-from={first}", "--checkpoint-dir=ckpt", "--volume=data:/data", "--zone=b"]
    second = tenant.start("cat ckpt/w >>/data/log", *flags)
    third = tenant.start("cat /data/log", f"--after={second}", "--volume=data:/data:ro", "--zone=c")
    tenant.cluster.reaches(first, "active")
    tenant.cli("exec", first, "touch", "go")
    assert tenant.ok("logs", ended(tenant.cluster, third)) == "a\nsaved\n"


def test_each_task_has_its_own_prefix_in_a_bucket(tenant, rental, s3):
    flags = ["--output=out:s3://lab/dir", "--output=score:s3://lab/file", "--checkpoint-mirror=s3://lab/mirror"]
    script = "mkdir out; echo $HOLDFAST_ARRAY_INDEX | tee out/a score ckpt/w"
    array = ended(rental, tenant.start(script, "--array=0-1", "--checkpoint-dir=ckpt", *flags, *s3.flags))
    tasks = json.loads(rental.http("GET", f"/v1/leases/{array}/tasks", token=tenant.token)[1])["tasks"]
    for index in range(2):
        mirror = f"mirror/{index}/{tasks[index]['lease']}"
        keys = [f"dir/{index}/a", f"file/{index}/score", f"{mirror}/{int(s3.objects[f'{mirror}/latest'])}/w"]
        assert [int(s3.objects[key]) for key in keys] == [index] * 3


def test_a_plain_process_gets_its_input_from_the_replica_and_again_after_a_move(tenant, rental):
    source = ended(rental, rental.lease("seq 1000000 >out", "--output=out", "--zone=c"))
    rental.nodes[2].power_off()
    script = "echo $HOLDFAST_EPOCH $(wc -l <in); rm in; exec sleep 1h"
    reader = rental.lease(script, f"--input={source}:out:in", "--zone=a", "--zone=b")
    rental.prints(reader, "1 1000000")
    rental.ok("migrate", reader)
    rental.prints(reader, "2 1000000")


def test_a_reader_that_has_run_outlives_a_node_with_a_smaller_scratch_limit():
    with Cluster() as cluster:
        cluster.add("--simulate=1xh100")
        source = ended(cluster, cluster.lease("seq 1000000 >out", "--output=out"))
        reader = cluster.lease("wc -l <in; exec sleep 1h", f"--input={source}:out:in")
        cluster.prints(reader, "1000000")
        (config := cluster.root / "small.toml").write_text("workloads.scratch_mib = 2")
        cluster.add("--simulate=1xh100", "--config", config, role="worker")
        cluster.ok("cordon", "n0")
        cluster.cli("migrate", reader)
        wait(lambda: cluster.view()["n1"]["launch_failures"] >= 3, "several tries")
        assert not cluster.view()["n1"].get("cordoned")
        cluster.ok("uncordon", "n0")
        cluster.reaches(reader, "active")


@pytest.fixture
def workers():
    """One voter, and two workers in a zone each, which replicate to each other while the voter drains."""
    with Cluster() as cluster:
        cluster.add("--simulate=1xh100")
        for _ in range(2):
            cluster.add("--simulate=1xh100", role="worker")
        yield cluster


@pytest.mark.parametrize("returns", [True, False])
def test_holders_are_awaited_and_their_loss_is_named(workers, returns):
    workers.ok("node", "drain", "n0")
    array = ended(workers, workers.lease("echo $HOLDFAST_ARRAY_INDEX >out", "--output=out", "--array=0-1"))
    workers.ok("uncordon", "n0")
    flags = [f"--input={array}:out:in", "--zone=a"]
    for node in workers.nodes[1:]:
        node.power_off()
    reader = workers.lease("cat in/*/out; exec sleep 1h", *flags)
    # The scheduler holds it back, unless it was placed before the holders counted as unreachable.
    wait(lambda: any(word in workers.ok("show", reader) for word in ("Retrying", "n1, n2", "n2, n1")), "the reason")
    if returns:
        workers.nodes[1].start()
        workers.prints(reader, "0\n1\n")
    else:
        for name in ("n1", "n2"):
            wait(lambda name=name: workers.cli("node", "remove", name, "--accept-data-loss").returncode == 0, "removal")
        assert "are lost" in workers.json("show", ended(workers, reader, code=126))["progress"]
        assert workers.json("bill", reader)["total_micros"] == 0
    assert workers.view()["n0"]["launch_failures"] == 0


def test_archived_leases_are_read_and_a_backlog_of_outputs_gets_its_replicas():
    with Cluster() as cluster:
        cluster.add("--simulate=8xh100")
        single = ended(cluster, cluster.lease("echo single >out", "--output=out"))
        array = ended(cluster, cluster.lease("echo $HOLDFAST_ARRAY_INDEX >out", "--output=out", "--array=1-70"))
        token, blocker = cluster.token("operator"), cluster.lease("sleep 1h")
        spec = {"devices": 1, "duration_ms": 60_000, "command": ["true"], "after": [blocker]}

        def end_a_lease(_):
            lease = wait(
                lambda: json.loads(cluster.http("POST", "/v1/leases", spec, token=token)[1]).get("lease"), "it"
            )
            wait(lambda: cluster.http("DELETE", f"/v1/leases/{lease}", token=token)[0] < 300, "its release")

        with ThreadPoolExecutor(8) as pool:
            list(pool.map(end_a_lease, range(1010)))
        # The archive does not record placements.
        wait(lambda: not json.loads(cluster.ok("--json", "show", single))["members"], "the lease to be forgotten")
        cluster.ok("release", blocker)
        cluster.add("--simulate=1xh100", role="worker")
        cluster.ok("node", "drain", "n0")
        result = cluster.run("cat one; cat in/*/out | sort -n", f"--input={single}:out:one", f"--input={array}:out:in")
        assert result.stdout.split() == ["single", *map(str, range(1, 71))], result.stderr
        assert "Warning" not in result.stderr
        result = cluster.run("cat one", f"--input={single}:out:one", f"--after-any={single}")
        assert result.stdout == "single\n" and "no longer known" in result.stderr, result.stderr
