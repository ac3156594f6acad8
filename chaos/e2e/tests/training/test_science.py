"""MPI across a gang, the LAMMPS recipe, and FPGA commands."""

import re

import pytest

import services
from cluster import Cluster, wait
from tenancy import Tenant
from test_buckets import Bucket, sign_in


def test_mpirun_starts_a_process_for_each_gpu_on_its_own_node(tenant):
    script = "echo $OMPI_COMM_WORLD_RANK on $HOLDFAST_RANK"
    flags = ["run", "4xh100", "--nodes", 2, "--for", "10m", "-y"]
    lines = tenant.ok(*flags, "--", "mpirun", "sh", "-c", script).splitlines()
    assert sorted(lines) == ["[0] 0 on 0", "[0] 1 on 0", "[0] 2 on 1", "[0] 3 on 1"]
    assert tenant.fails(*flags, "--mpi", "--", "sh", "-c", "mpirun true; exit 7")[0] == 7


def test_lammps_resumes_from_its_restart_file_and_syncs_with_a_bucket(tenant, tmp_path):
    cluster = tenant.cluster
    with services.s3(tmp_path) as endpoint:
        bucket = Bucket(endpoint)
        sign_in(tenant, endpoint)
        bucket.put("melt/lammps.in", 'print "from the bucket"\n' + tenant.ok("recipe", "show", "lammps.in"))
        tenant.ok("recipe", "copy", "lammps.toml")
        data = ["--input", f"{bucket.url}/melt/:.", "--output", f"results:{bucket.url}/out"]
        lease = tenant.ok("run", "-f", "lammps.toml", "--fp64", "-y", "--detach", *data).strip()
        cluster.prints(lease, "from the bucket", "starting at step 0")
        saved = wait(lambda: cluster.checkpoints(lease), "a restart file")[0]
        assert saved["name"] == f"step-{saved['step']}.restart"
        cluster.node_of(lease, 1).power_off()
        # The rest of the simulation needs both cores of a slow machine for most of the default timeout.
        wait(lambda: cluster.json("show", lease)["status"] == "ended", "the end of the simulation", 600)
        assert cluster.json("show", lease)["exit_code"] == 0, cluster.ok("logs", lease)
        logs = cluster.ok("logs", lease)
        starts = re.findall(r"starting at step (\d+)", logs)
        assert len(starts) == 2, cluster.ok("why", lease) + logs
        first, resumed = map(int, starts)
        assert first == 0 < resumed < 20000
        assert f"on 2 procs for {20000 - resumed} steps" in logs
        assert b"timestep = 20000" in bucket.get("out/final.data")


@pytest.fixture
def fpga():
    with Cluster() as cluster:
        calls = cluster.root / "calls"
        # `! cat` makes the reset fail if the file `stuck` exists, with that file's text as the error.
        (cluster.root / "holdfast.toml").write_text(f"""
            [devices]
            declared = [{{ model = "u250", kind = "fpga" }}]
            [[devices.commands]]
            model = "u250"
            program = 'grep -q good "$HOLDFAST_BITSTREAM" && echo program $HOLDFAST_DEVICE_INDEX >> {calls}'
            reset = "echo reset >> {calls}; ! cat {cluster.root}/stuck >&2"
        """)
        flags = ["--config", cluster.root / "holdfast.toml"]
        cluster.add("--simulate", "1xt4", *flags).serve_flags = flags
        cluster.ok("price", "set", "u250", "1")
        calls.touch()
        tenant = Tenant(cluster, "lab")
        tenant.calls = lambda: calls.read_text().splitlines()
        (tenant.project / "kernel.xclbin").write_text("good")
        (tenant.project / "host").write_text("#!/bin/sh\necho ran")
        (tenant.project / "host").chmod(0o755)
        tenant.ok("recipe", "copy", "fpga")
        yield tenant


def test_an_fpga_is_programmed_before_a_lease_and_reset_after_it(fpga):
    fpga.ok("run", "-f", "fpga.toml", "-y")
    wait(lambda: fpga.calls() == ["program 0", "reset"], "the reset")
    (fpga.project / "other.bit").write_text("bad")
    code, error = fpga.fails("run", "-f", "fpga.toml", "-y", "--bitstream", "other.bit")
    # Exit code 126: the workload could not be executed. 64: a usage error.
    assert code == 126 and "cannot load bitstream other.bit" in error
    assert fpga.fails("run", "-f", "fpga.toml", "-y", "--bitstream", "absent.bit")[0] == 64
    wait(lambda: fpga.calls()[2:] == ["reset"], "the reset after a failure")

    node = fpga.cluster.nodes[0]
    fpga.cluster.reaches(lease := fpga.start("sleep 600", gpus="1xu250"), "active")
    node.power_off()
    node.start()
    fpga.cli("release", lease)
    wait(lambda: "reset" in fpga.calls()[3:], "the reset after a power failure")


def test_a_failed_reset_quarantines_the_device_until_one_succeeds(fpga):
    cluster = fpga.cluster

    def device():
        return next(one for one in cluster.json("gpus")["gpus"] if one["model"] == "u250")

    (cluster.root / "stuck").write_text("no response from the card")
    fpga.run("true", gpus="1xu250")
    # `grade` is the device's health state.
    wait(lambda: device()["grade"] == "quarantined", "the quarantine")
    assert device()["reason"] == "reset failed: no response from the card"
    (cluster.root / "stuck").unlink()
    cluster.ok("node", "clear-gpu", device()["id"])
    fpga.ok("run", "-f", "fpga.toml", "-y")
    assert fpga.calls()[:3] == ["reset", "reset", "program 0"]
