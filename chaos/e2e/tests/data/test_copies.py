"""Copies of a gang's files, merged over its ranks."""

import shutil

import pytest

import test_bucket_providers
from cluster import HOST, Cluster, wait

s3 = test_bucket_providers.s3

# After the restart, each rank has a copy of every file.
RESTARTED = """cd out/ckpt; r=$NODE_RANK
if [ $HOLDFAST_EPOCH = 1 ]; then
    for name in kept changed deleted taken; do echo old >$name$r; done; echo $r >own; ln -s kept$r link$r
    ln -s kept$r last; echo ready$r; exec sleep 1h
fi
echo new >changed$r; rm deleted$r; echo new >taken$((1 - r)); ln -sf changed$r link$r
cd ..; echo $r >both; echo same >same; mkdir -m 750 empty$r; [ $r = 0 ] || echo new >uploaded"""
FILES = {
    **{f"ckpt/kept{rank}": b"old\n" for rank in "01"},
    **{f"ckpt/{name}{rank}": b"new\n" for name in ("changed", "taken") for rank in "01"},
    **{"ckpt/own": b"0\n", "both": b"0\n", "same": b"same\n", "uploaded": b"new\n"},
}
OTHERS = {"ckpt/link0": "changed0", "ckpt/link1": "changed1", "ckpt/last": "kept0"}
OTHERS |= dict.fromkeys(["ckpt", "empty0", "empty1", "given"], False)


@pytest.fixture(scope="module")
def nodes():
    with Cluster() as cluster:
        (config := cluster.root / "node.toml").write_text(f'[webhooks]\nnetworks = ["{HOST}/32"]\n')
        cluster.add_voters("--simulate=1xh100", "--config", config)
        for node in cluster.nodes:
            node.serve_flags = ["--config", config]
        yield cluster


@pytest.fixture
def cluster(nodes):
    nodes.reset()
    return nodes


def tree(root):
    def content(path):
        return str(path.readlink()) if path.is_symlink() else path.is_file() and path.read_bytes()

    return {str(path.relative_to(root)): content(path) for path in root.rglob("*")}


def copy(cluster, source, target, *flags, code=0):
    result = cluster.cli("cp", source, target, *flags)
    assert result.returncode == code, result.stderr
    return result.stderr


def expire_scratch(node, lease):
    runs = list(node.data.glob(f"executor/lease-0-{lease.removeprefix('lease-')}-*"))
    assert runs
    for run in runs:
        shutil.rmtree(run)


def test_every_copy_of_a_restarted_gang_has_what_each_rank_wrote_last(cluster, s3, tmp_path):
    (given := tmp_path / "project/out/given").mkdir(parents=True)
    (uploaded := given.with_name("uploaded")).write_text("old\n")
    uploaded.chmod(0o777)
    flags = ["--nodes=2", "--checkpoint-dir=out/ckpt", "--output=out", "--output=out:s3://lab/run", *s3.flags]
    flags += [f"--env=AWS_ENDPOINT_URL_S3=http://{HOST}:{s3.server_port}", "--for=1h", "--yes", "--detach"]
    lease = cluster.ok("run", "2xh100", *flags, "--", "sh", "-ec", RESTARTED, cwd=tmp_path / "project").strip()
    wait(lambda: any(len(each["shards"]) == 2 for each in cluster.checkpoints(lease)), "a checkpoint")
    assert "several ranks wrote own, last;" in cluster.cli("checkpoint", "download", lease, tmp_path / "first").stderr
    cluster.ok("migrate", lease)
    assert cluster.reaches(lease, "ended")["exit_code"] == 0

    # Outputs delete no objects.
    assert s3.below("run/") == FILES | {"ckpt/deleted0": b"old\n", "ckpt/deleted1": b"old\n"}
    assert "several ranks wrote: run/" in cluster.ok("events")
    copy(cluster, f"{lease}:out", tmp_path / "rank0", "--rank=0")
    assert tree(tmp_path / "rank0")["ckpt/changed1"] == b"old\n"

    # From both nodes, from one of them, and from the replicas alone.
    for evicted, node in zip((None, 1, 0), cluster.nodes, strict=True):
        if evicted is not None:
            expire_scratch(cluster.node_of(lease, evicted), lease)
        target, via = tmp_path / node.name, f"--address={node.address}"
        output = copy(cluster, f"{lease}:out", target, via)
        assert tree(target) == FILES | OTHERS
        assert "wrote out/both, out/ckpt/last, out/ckpt/own;" in output and "missing" not in output
        assert [(target / name).stat().st_mode & 0o777 for name in ("uploaded", "empty1")] == [0o777, 0o750]
        assert not copy(cluster, f"{lease}:out/ckpt/changed1", target / "one", via)
        assert (target / "one").read_text() == "new\n"
        assert "No such file" in copy(cluster, f"{lease}:out/ckpt/deleted1", target, via, code=65)

    # Clients that cannot merge read rank 0.
    copy(cluster, f"{lease}:out", tmp_path / "saved0", "--rank=0")
    saved = tree(tmp_path / "saved0")
    assert (saved["ckpt/kept1"], saved["ckpt/own"], "empty1" in saved) == (b"old\n", b"0\n", False)


def test_an_unreachable_rank_is_named_unless_its_outputs_are_enough(cluster, tmp_path):
    script = "mkdir logs; echo 1 >logs/$NODE_RANK; [ $NODE_RANK = 1 ] || cp -r logs out"
    lease = cluster.lease(script, "--nodes=2", "--output=out", gpus="2xh100")
    cluster.reaches(lease, "ended")
    via = f"--address={cluster.node_of(lease).address}"
    cluster.node_of(lease, 1).power_off()
    assert "rank 1 may be missing" in copy(cluster, f"{lease}:logs", tmp_path / "logs", via, code=69)
    assert not copy(cluster, f"{lease}:out", tmp_path / "out", via)
    assert tree(tmp_path / "logs") == tree(tmp_path / "out") == {"0": b"1\n"}
    copy(cluster, f"{lease}:logs/0", tmp_path, via)


def test_many_files_and_odd_names_are_merged_while_the_gang_runs(cluster, tmp_path):
    script = r"""seq -f "$NODE_RANK-%0120g" 3000 | xargs touch; touch "$(printf "\37$NODE_RANK")"
        truncate -s 1M large; echo ready$NODE_RANK; exec sleep 1h"""
    lease = cluster.lease(script, "--nodes=2", gpus="2xh100")
    cluster.prints(lease, "ready0", "ready1")
    assert cluster.json("cp", f"{lease}:", tmp_path)["ranks"]["differing"] == ["large"]
    assert len(tree(tmp_path)) == 6003


def test_an_earlier_attempts_output_does_not_win(cluster, tmp_path):
    script = """[ $NODE_RANK = $((HOLDFAST_EPOCH - 1)) ] && echo $HOLDFAST_EPOCH >out; echo ready$NODE_RANK
        [ $HOLDFAST_EPOCH = 2 ] || exec sleep 1h"""
    lease = cluster.lease(script, "--nodes=2", "--output=out", gpus="2xh100")
    cluster.prints(lease, "ready0", "ready1")
    cluster.ok("migrate", lease)
    cluster.reaches(lease, "ended")
    for flags, epoch in [([], "2\n"), (["--rank=0"], "1\n")]:
        copy(cluster, f"{lease}:out", tmp_path, *flags)
        assert (tmp_path / "out").read_text() == epoch
    for rank in (0, 1):
        expire_scratch(cluster.node_of(lease, rank), lease)
    assert not copy(cluster, f"{lease}:out", tmp_path)
    assert (tmp_path / "out").read_text() == "2\n"


@pytest.mark.parametrize("ranks", [1, 2])
def test_outputs_of_an_earlier_attempt_are_named(cluster, tmp_path, ranks):
    script = "[ $HOLDFAST_EPOCH = 1 ] || exit 0; echo 1 >out; echo ready$NODE_RANK; exec sleep 1h"
    lease = cluster.lease(script, f"--nodes={ranks}", "--output=out", gpus=f"{ranks}xh100")
    cluster.prints(lease, "ready0")
    cluster.ok("migrate", lease)
    cluster.reaches(lease, "ended")
    assert "rank 0 are from an earlier attempt (epoch 1," in copy(cluster, f"{lease}:out", tmp_path)


def test_a_migration_waits_for_the_outputs_of_the_slowest_rank(cluster, tmp_path):
    script = """[ $HOLDFAST_EPOCH = 1 ] || exit 0; [ $NODE_RANK = 1 ] || { echo 1 >out; trap '' TERM; }
        echo ready$NODE_RANK; exec sleep 1h"""
    lease = cluster.lease(script, "--nodes=2", "--output=out", "--grace=8s", gpus="2xh100")
    cluster.prints(lease, "ready0", "ready1")
    cluster.ok("migrate", lease)
    cluster.reaches(lease, "ended")
    copy(cluster, f"{lease}:out", tmp_path, "--rank=0")
    assert (tmp_path / "out").read_text() == "1\n"


def test_outputs_of_a_rank_that_a_gang_has_lost_are_left_out(cluster, tmp_path):
    script = """mkdir out; echo $HOLDFAST_EPOCH >out/$NODE_RANK; echo ready$NODE_RANK
        [ $HOLDFAST_EPOCH != 1 ] || exec sleep 1h"""
    lease = cluster.lease(script, "--output=out", gpus="2-3xh100")
    cluster.prints(lease, "ready0", "ready1", "ready2")
    cluster.ok("node", "drain", "n2", "--deadline=1s")
    cluster.reaches(lease, "ended")
    cluster.ok("uncordon", "n2")
    assert "outputs of rank 2 are left out" in copy(cluster, f"{lease}:out", tmp_path / "out")
    assert tree(tmp_path / "out") == {"0": b"2\n", "1": b"2\n"}


def test_outputs_from_before_a_migration_are_kept(cluster, tmp_path):
    script = """cd out; e=$HOLDFAST_EPOCH; rm -f ck/*; mkdir d$e; echo $e | tee d$e/f last ck/step_$e.pt; echo ready
        [ $e = 2 ] || exec sleep 1h"""
    lease = cluster.lease(script, "--output=out", "--checkpoint-dir=out/ck")
    wait(lambda: cluster.checkpoints(lease), "a checkpoint")
    cluster.ok("migrate", lease)
    cluster.reaches(lease, "ended")
    copy(cluster, f"{lease}:out", tmp_path / "scratch")
    expire_scratch(cluster.node_of(lease), lease)
    copy(cluster, f"{lease}:out", tmp_path / "replica")
    for root in (tmp_path / "scratch", tmp_path / "replica"):
        found = {str(path.relative_to(root)): path.read_text() for path in root.rglob("*") if path.is_file()}
        assert found == {"d1/f": "1\n", "d2/f": "2\n", "last": "2\n", "ck/step_2.pt": "2\n"}


@pytest.mark.parametrize("ranks", [1, 2])
def test_a_path_leads_through_symlinks(cluster, tmp_path, ranks):
    script = "mkdir -p out/s1; cd out; echo 1 >s1/f$NODE_RANK; ln -s s1 best; ln -s ../out/best latest; ln -s loop loop"
    lease = cluster.lease(script, f"--nodes={ranks}", "--output=out", gpus=f"{ranks}xh100")
    cluster.reaches(lease, "ended")
    files = {f"f{rank}": b"1\n" for rank in range(ranks)}
    for root in (tmp_path / "scratch", tmp_path / "replica"):
        for index, (path, expected) in enumerate(
            [("", {"latest": "../out/best"}), ("/.", files), ("/f0", {"f0": b"1\n"})]
        ):
            copy(cluster, f"{lease}:out/latest{path}", f"{root}/{index}/")
            assert tree(root / str(index)) == expected
        copy(cluster, f"{lease}:out/latest/", root / "renamed")
        assert tree(root / "renamed") == files
        assert cluster.cli("cp", f"{lease}:out/loop/f", root).returncode
        for rank in range(ranks * (root.name == "scratch")):
            expire_scratch(cluster.node_of(lease, rank), lease)
