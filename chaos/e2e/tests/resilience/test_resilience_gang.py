"""A gang waits for an unreachable node while its replacement is prepared."""

import signal
import subprocess
import time

import pytest

import services
from cluster import Cluster, Machine, wait
from fake_driver import FakeDriver
from lab import lab
from tenancy import Tenant, rental_cluster, run_args

# Two ranks in lockstep over one TCP connection, which save a checkpoint at each step.
LOCKSTEP = """
import itertools, os, socket, time
rank, address = int(os.environ["NODE_RANK"]), (os.environ["MASTER_ADDR"], 5000)
if rank == 0:
    peer = socket.create_server(address).accept()[0]
while rank and (peer := socket.socket()).connect_ex(address):
    time.sleep(0.1)
os.chdir(os.environ["HOLDFAST_CHECKPOINT_DIR"])
for step in itertools.count(1):
    peer.send(b"x")
    assert peer.recv(1)
    os.mkdir(f"step-{step}")
    with open(f"step-{step}/rank{rank}.bin", "wb") as file:
        file.write(os.urandom(1000))
    print(step, flush=True)
    time.sleep(1)
"""
SHARD_BYTES = 8 << 20


class TestInterruptions:
    @pytest.fixture(scope="class")
    @classmethod
    def network(cls):
        with lab() as network, network.cluster(*(network.machine() for _ in range(4))) as network.nodes:
            wait(lambda: sum(node["voter"] for node in network.nodes.view().values()) == 3, "three voters")
            yield network

    @pytest.mark.parametrize("who", ["learner", "follower", "leader", "everyone"])
    def test_a_sandboxed_gang_continues_after_ten_seconds_without_a_network(self, network, who):
        cluster = network.nodes
        cluster.reset()
        roles = {
            "leader" if node["leader"] else "follower" if node["voter"] else "learner": node
            for node in cluster.view().values()
        }
        chosen = [roles.get(who, roles["leader"]), roles["follower" if who == "learner" else "learner"]]
        tenant = Tenant(cluster, who)
        (tenant.project / "job.py").write_text(LOCKSTEP)
        flags = ["--nodes=2", "--checkpoints", "--stall=10s", "--grace=1s"]
        flags += [f"--prefer=zone:{node['zone']}=100" for node in chosen]
        lease = tenant.start("exec /usr/bin/python3 job.py", *flags, gpus="2xh100")
        before = wait(lambda: (shown := cluster.json("show", lease))["checkpoint_step"] and shown, "a checkpoint")
        assert {member["label"] for member in before["members"]} == {node["label"] for node in chosen}
        step = int(cluster.ok("logs", lease, "--rank=0").split()[-1])

        cut = [node.machine for node in cluster.nodes if who == "everyone" or node.name == chosen[0]["label"]]
        for machine in cut:
            network.connect(machine, False)
        time.sleep(10)
        for machine in cut:
            network.connect(machine, True)
        healed = time.time()

        wait(lambda: not cluster.cli("show", lease).returncode, "a leader")
        cluster.prints(lease, f"[0] {step + 8}\n")
        after = cluster.json("show", lease)
        assert (after["status"], after["epoch"], after["attempt"]) == ("active", 1, 1), cluster.ok("why", lease)
        assert "standby" not in after
        wait(lambda: cluster.json("show", lease)["checkpoint_step"] >= step + 8, "a later checkpoint")
        elapsed_ms = after["as_of_ms"] - before["as_of_ms"]
        billed_ms = (after["so_far_micros"] - before["so_far_micros"]) * 3_600_000 / after["micros_per_hour"]
        # Without a leader to see a node's last response, a workload may be billed until it freezes.
        assert billed_ms < elapsed_ms - (9_000 if who in ("follower", "learner") else 5_000)
        print(f"{who}: active {max(0, after['since_ms'] / 1000 - healed):.1f} s after the network was back")


def test_a_standby_worker_prefetches_cleans_up_and_takes_over(tmp_path):
    with rental_cluster() as cluster, services.registry(tmp_path, private=True) as registry:
        image = registry.push(services.build_image(tmp_path, "private"), "team/private:1")
        tenant = Tenant(cluster, "blue")
        tenant.ok("secret", "set", "REGISTRY_AUTH", stdin=f"{services.LOGIN}@{registry.address}".encode())
        (tenant.project / "code").write_text("uploaded")
        script = f"""
            echo $(cat /marker) $(cat code) with $(cat out/*/* 2>/dev/null | wc -c) bytes
            mkdir out/step-1 && head -c {SHARD_BYTES} /dev/urandom >out/step-1/rank$NODE_RANK.bin
            exec sleep 3600
        """
        cluster.ok("cordon", "n0")
        flags = ["--nodes=2", "--checkpoint-dir=out", "--image", image]
        in_project = Machine(enter=("env", f"--chdir={tenant.project}"))
        attached = cluster.spawn(*run_args(script, *flags, gpus="2xh100"), env=tenant.env, machine=in_project)
        attached.expect("Running on")
        lease = cluster.json("leases")["leases"][0]["id"]
        wait(lambda: any(len(one["shards"]) == 2 for one in cluster.checkpoints(lease)), "a checkpoint")
        spare = cluster.add(*cluster.nodes[0].serve_flags, role="worker")
        wait(lambda: (cluster.view()[spare.name].get("host") or {}).get("containers"), "its sandbox")
        victim, survivor = cluster.node_of(lease, 1), cluster.node_of(lease, 0)

        def stored():
            du = ["du", "-cb", spare.data / "checkpoints/chunks"]
            return int(subprocess.run(du, capture_output=True, check=False).stdout.split()[-2])

        def transfers(purpose):
            listed = cluster.json("transfers", lease)["transfers"]
            return [one for one in listed if (one["purpose"], one["status"]) == (purpose, "done")]

        victim.daemon.process.send_signal(signal.SIGSTOP)
        wait(lambda: stored() >= SHARD_BYTES, "the prefetch")
        wait(lambda: list(spare.data.glob("executor/images/*")), "the pull to begin")
        victim.daemon.process.send_signal(signal.SIGCONT)
        assert cluster.reaches(lease, "active")["epoch"] == 1
        wait(lambda: stored() < SHARD_BYTES, "the prefetched chunks to be collected")
        attached.expect("Reconnected")
        assert "Rescheduling" not in attached.output()

        victim.power_off()
        shown = wait(lambda: (shown := cluster.json("show", lease)).get("standby") and shown, "a standby node")
        assert (shown["status"], shown["standby"], shown["failover_after_ms"]) == ("frozen", [spare.name], 14_000)
        assert f"now: frozen; {victim.name} is unreachable; failing over at" in cluster.ok("why", lease)
        assert lease in cluster.ok("leases", "--status=frozen")
        cluster.prints(lease, f"[1] private uploaded with {2 * SHARD_BYTES} bytes")
        assert [cluster.node_of(lease, rank) for rank in (0, 1)] == [survivor, spare]
        attached.expect("Rescheduling")
        # The first pull may have been cancelled. The second outlasts the wait if necessary, and needs the login.
        failures = [line for line in spare.daemon.output().splitlines() if "image not prefetched" in line]
        assert len(failures) <= 1 and all("ended or moved" in line for line in failures)
        assert transfers("prefetch")
        own = [one for one in transfers("restore") if one["to"] == cluster.view()[spare.name]["id"]]
        first = min(own, key=lambda one: one["started_ms"])
        assert first["quic_bytes"] < SHARD_BYTES <= first["done_bytes"]


def test_a_frozen_job_whose_gpu_stays_busy_is_spared_for_its_wait(tmp_path):
    driver = FakeDriver(tmp_path, 2)
    with Cluster() as cluster:
        voter, host = cluster.add("--simulate", "1xt4"), cluster.add(env=driver.env)
        long_wait, no_wait = (cluster.lease("exec sleep 600", f"--failover-after={wait}") for wait in ("5m", 0))
        for lease in (long_wait, no_wait):
            cluster.reaches(lease, "active")
        driver.inject("gpu0 utilization 100", "gpu1 utilization 100")
        voter.stop(signal.SIGKILL)
        host.daemon.expect("is still running kernels")
        voter.start()
        wait(lambda: (shown := cluster.json("show", no_wait))["epoch"] + shown["attempt"] > 2, "the restart")
        shown = cluster.reaches(long_wait, "active")
        assert (shown["epoch"], shown["attempt"]) == (1, 1)


def test_the_wait_is_a_lease_option():
    with Cluster() as cluster:
        cluster.add("--simulate", "8xh100")
        for flags, expected in [([], None), (["--failover-after=0"], None), (["--failover-after=5 min"], 300_000)]:
            assert cluster.json("show", cluster.lease("sleep 600", *flags)).get("failover_after_ms") == expected
        for flags, error in [
            (["--failover-after=301s"], "0s to 5m"),
            (["--failover-after=15s", "--plan=spot"], "spot lease"),
            (["--failover-after=15s", "--isolation=stop"], "`stop`"),
            (["--failover-after=15"], "no unit"),
        ]:
            assert error in cluster.run("true", *flags).stderr
        (project := cluster.root / "project").mkdir()
        (project / "job.toml").write_text('failover_after = "1m"\narray = "0-1"\n')
        array = cluster.ok("run", "1xh100", "-f", "job.toml", "--for=1h", "-yd", "--", "sleep", 600, cwd=project)
        wait(lambda: "unreachable for 1m" in cluster.ok("show", f"{array.strip()}_1"), "the task")
