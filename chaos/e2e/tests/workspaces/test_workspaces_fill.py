"""A start does not wait for the data: real programs, the order of arrival, readers, outputs and the standby copy."""

import json
import os
import random
import shutil
import time
from contextlib import suppress
from pathlib import Path

import pytest

from cluster import processes, wait, with_descendants
from fill_model import BY_PATH, MIB, WRITES, Generator, differences
from filling import CRAWL, STALLED, UNLIMITED, WALK, Filling, scan, site
from services import call
from tenancy import Tenant
from workspace import Workspace

PACKAGES = "torch torchgen numpy numpy.libs typing_extensions.py"
# Seconds for a step that moves PyTorch. Only a failing test waits this long.
GIBIBYTE_TIMEOUT = 900


@pytest.fixture
def testbed():
    with site(disk_mib=None) as testbed:
        yield testbed


def populate(testbed, kind, large_mib, top=""):
    it, generator = Filling(testbed, kind, top), Generator(random.Random(1), is_root=kind != "volume")
    it.do(*generator.tree(large_mib))
    return it, generator


def large_files(it):
    """In the order of their paths, in which they would arrive."""
    state = it.model.now
    found = [path for path in state.paths("file") if state[path].entry.size > 2 * MIB and path.startswith("large/")]
    return sorted(found, key=os.fsencode)


def waits_in_open(node):
    """Also finds the processes of `exec`, which have supervisors of their own."""
    live = processes()
    supervisors = [pid for pid, (_, args) in live.items() if f"{node.data}/executor/" in " ".join(args[2:4])]
    for pid in with_descendants(supervisors, live):
        with suppress(OSError):
            if "fanotify_handle_event" in Path(f"/proc/{pid}/wchan").read_text():
                return True
    return False


def test_pytorch_loads_a_model_during_the_fill(testbed, debian):
    (packages,), shared = Path(os.environ["TORCH_VENV"]).glob("lib/*/site-packages"), testbed.shared
    # CUDA's libraries stay outside the workspace, where a CUDA image has them too.
    for source in (packages, Path(os.environ["WEIGHTS"])):
        call("cp", "--archive", *["--link"] * (source.stat().st_dev == shared.stat().st_dev), source, shared)
    shutil.copy(Path(__file__).parents[2] / "jobs/smollm.py", shared)
    dev = Workspace(Tenant(testbed.cluster, "stranger"))

    def slowly(*args):
        result = testbed.cluster.cli(*args, env=dev.tenant.env, timeout=GIBIBYTE_TIMEOUT)
        assert result.returncode == 0, result.stderr
        return result.stdout

    slowly("workspace", "create", "dev", "1xh100", "-y", "--image", debian, f"--volume={shared}:/shared:ro", "--zone=b")
    install = f"""python3 -m venv --without-pip env; target=$(echo $PWD/env/lib/*/site-packages)
        mkdir weights; cp /shared/SmolLM2*/model.safetensors /shared/smollm.py weights
        cd /shared/site-packages; cp -r {PACKAGES} $target; ln -s $PWD/nvidia $target"""
    slowly("exec", "dev", "--", "sh", "-ec", install)
    command = "env/bin/python weights/smollm.py weights"
    before = slowly("exec", "dev", "--", *command.split())
    vocabulary = json.loads(Path(os.environ["WEIGHTS"], "tokenizer.json").read_text())["model"]["vocab"]
    assert f"next token {vocabulary['ĠParis']} " in before
    slowly("workspace", "stop", "dev")

    testbed.network.throttle(node := testbed.cold_node(), WALK)
    start = testbed.cluster.spawn("workspace", "start", "dev", "-y", "--zone", testbed.zone(node), env=dev.tenant.env)
    wait(lambda: dev.view().get("fill") or not start.alive(), "the fill", GIBIBYTE_TIMEOUT)
    testbed.network.throttle(node, 4 * MIB)
    assert start.process.wait(GIBIBYTE_TIMEOUT) == 0, start.output()
    fill = wait(lambda: dev.view().get("fill"), "the fill")
    assert fill["total_bytes"] - fill["done_bytes"] > 500 * MIB
    python = testbed.cluster.spawn("exec", "dev", "--", *command.split(), env=dev.tenant.env)
    waited, deadline = set(), time.monotonic() + GIBIBYTE_TIMEOUT
    # Data flows freely only while an open waits, so each stage finds its files missing.
    while python.alive() and time.monotonic() < deadline:
        stage, is_waiting = python.output(), waits_in_open(node)
        testbed.network.throttle(node, 100 * MIB if is_waiting else 4 * MIB)
        if is_waiting and stage == python.output():
            waited.update(stage.splitlines()[-1:])
        time.sleep(0.05)
    assert python.output() == before
    assert waited >= {"stage import", "stage torch.load", "stage safetensors"}


def test_files_that_the_last_start_read_early_arrive_first(testbed):
    it, _ = populate(testbed, "plain", 120)
    it.start_on(it.node)
    reads = [{"op": "read", "path": path} for path in large_files(it)[-8::2]]
    it.do(*reads)
    it.start_on()
    it.throttle(WALK)
    # That is their size, and what may be in flight beside them.
    wait(lambda: it.view()["fill"]["done_bytes"] > 45 * MIB, "the first files")
    it.throttle(STALLED)
    results = [line["result"] for line in it.filer.run(*reads, timeout=20)]
    assert results == [it.model.now[order["path"]].digest for order in reads]
    assert it.left_bytes() > 20 * MIB
    assert not it.findings


def test_a_power_cut_before_the_first_snapshot_keeps_synced_changes():
    with site() as testbed:
        it, _ = populate(testbed, "plain", 24)
        it.stop()
        it.dev.do("start", f"--zone={testbed.zone(node := testbed.cold_node())}")
        it.dev.sh("echo new >note; sync -f .; sleep 1")
        node.power_off()
        testbed.bring_back(node)
        wait(lambda: it.dev.view().get("restart"), "the restart")
        it.dev.reaches("running")
        assert it.dev.sh("cat note") == "new\n"


def test_a_command_waits_for_a_container_that_waits_for_its_files(testbed):
    it, _ = populate(testbed, "image", 60)
    it.tenant.ok("exec", "dev", "--", "sh", "-c", "echo extra:x:1234:1234::/:/bin/sh >>/etc/passwd")
    it.stop()
    zone = f"--zone={testbed.zone(node := testbed.cold_node())}"
    it.tenant.ok("run", "1xh100", "--for=5m", "--yes", "--no-upload", zone, "--image=image.tar", "--", "true")
    it.throttle(60_000, node)
    it.dev.do("start", zone)

    def waiting():
        return sum("--enter" in args and str(node.data) in " ".join(args) for _, args in processes().values())

    cancelled, command = (
        testbed.cluster.spawn("exec", "dev", "--", *argv, env=it.tenant.env)
        for argv in (["touch", "/cancelled"], ["tail", "-1", "/etc/passwd"])
    )
    wait(lambda: not command.alive() or waiting() == 2, "the commands")
    cancelled.process.kill()
    wait(lambda: waiting() < 2, "the end of the cancelled command")
    assert waits_in_open(node)
    it.throttle(UNLIMITED)
    wait(lambda: not command.alive(), "the other's end")
    assert command.output().startswith("extra:")
    assert "cancelled" not in it.tenant.ok("exec", "dev", "--", "ls", "/")


@pytest.mark.parametrize("leaver", [0, 1])
def test_a_reader_outlasts_another_that_shares_its_copy(testbed, leaver):
    it, _ = populate(testbed, "volume", 60)
    it.stop()
    it.throttle(CRAWL, node := testbed.cold_node())
    readers = [it.start_job(node, f"--name=reader{number}") for number in range(2)]
    assert len([*node.data.glob("executor/volumes/*/unfetched")]) == 1
    readers[leaver].send([{"op": "read", "path": large_files(it)[-1]}])
    wait(lambda: waits_in_open(node), "an open that waits")
    it.tenant.ok("release", f"reader{leaver}")
    wait(lambda: len(it.view()["readers"]) == 1, "the end of one reader")
    assert it.left_bytes() > 20 * MIB
    it.throttle(WALK)
    it.check_job("the other reader", readers[1 - leaver], it.model.now)
    assert not it.findings


@pytest.mark.parametrize("kind", ["plain", "image"])
def test_an_output_has_the_files_that_were_renamed_into_it_unfetched(testbed, kind):
    it, _ = populate(testbed, kind, 60, top="tree")
    it.stop()
    it.throttle(CRAWL, node := testbed.cold_node())
    job = it.start_job(node, "--name=job", "--output=tree/out")
    moved = {f"{number}.bin": path for number, path in enumerate(large_files(it)[-3:])}
    job.run({"op": "mkdir", "path": "out"}, *({"op": "rename", "path": moved[to], "to": f"out/{to}"} for to in moved))
    assert it.left_bytes() > 40 * MIB
    job.send([{"op": "exit"}])
    it.until(lambda: json.loads(it.tenant.ok("show", "job", "--json"))["status"] == "ended", "the job's end", 3)
    node.power_off()
    it.tenant.ok("cp", "job:tree/out", "out")
    found = {name: entry["content"] for name, entry in scan(it.tenant.project / "out", True).items()}
    assert found == {name: it.model.now[path].digest for name, path in moved.items()}


def standby_of(it):
    """Waits until the standby copy has the workspace's present files, and returns its tree."""

    def is_current():
        for label in it.site.holders[1].data.glob("executor/volumes/*.standby/snapshot"):
            with suppress(FileNotFoundError):
                tree = label.with_name("work") / "tree"
                return not differences(scan(tree, True), it.model.now.scan(reads=True)) and label.exists() and tree

    return wait(is_current, "a current standby copy")


def take_over(it, tree):
    """Starts the workspace on the standby's node, which must reuse most of its files."""

    def identities(top):
        return {(found.st_ino, found.st_ctime_ns) for found in map(Path.lstat, top.rglob("*"))}

    before, node = identities(tree), it.site.holders[1]
    it.dev.do("start", f"--zone={it.site.zone(node)}")
    it.restarted("the takeover")
    it.check("the takeover", reads=True)
    assert not it.findings
    (working,) = node.data.glob("executor/volumes/*/work/tree")
    assert len(before & identities(working)) > len(before) / 2


def test_the_standby_copy_follows_changes_and_a_stale_one_is_brought_up_to_date(testbed):
    it, generator = populate(testbed, "plain", 24)
    for kinds in ([], [*BY_PATH, *WRITES] * 2):
        it.do({"op": "commit"}, *generator.operations(it.model.now, kinds, large=0.1))
        it.snapshot()
        tree = standby_of(it)
    # The copy is updated only every few seconds, so a stop usually leaves it behind.
    for _ in range(5):
        it.do(*generator.operations(it.model.now, [*BY_PATH, *WRITES]))
        it.stop()
        if tree.parents[1].joinpath("snapshot").exists() and scan(tree, False) != it.model.now.scan(reads=False):
            return take_over(it, tree)
        it.start_on(it.node)
        it.throttle(UNLIMITED)
    pytest.fail("the standby copy was never stale")


def test_a_takeover_repairs_a_standby_copy_that_was_changed(testbed):
    it, _ = populate(testbed, "plain", 24)
    it.stop()
    tree = standby_of(it)
    # Nothing below a changed directory is reused, so names change only in the deepest.
    leaf = tree / max(it.model.now.paths("directory"), key=lambda path: path.count("/"))
    files = [path for path in sorted(leaf.iterdir()) if path.stat().st_size > 100]
    files[0].unlink()
    files[1].replace(files[2])
    (leaf / "extra").write_text("extra")
    files[3].unlink()
    files[3].symlink_to("extra")
    files = [tree / path for path in large_files(it)]
    before = files[0].stat()
    with files[0].open("r+b") as file:
        file.write(b"changed")
    os.utime(files[0], ns=(before.st_atime_ns, before.st_mtime_ns))
    files[1].chmod(0o4777)
    os.setxattr(files[2], "user.origin", b"changed")
    os.truncate(files[3], 10)
    os.link(files[4], leaf / "link")
    take_over(it, tree)
