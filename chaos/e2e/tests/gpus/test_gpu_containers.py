"""Host faults that keep containers from starting: each is repaired or reported, and none costs a tenant anything."""

import json
import shutil

import pytest

import services
from cluster import Cluster, wait
from fake_toolkit import LIBRARIES, SOCKET
from gpu_host import DRIVER, HOOK, GpuHost
from tenancy import Tenant, run_args

NO_TOOLKIT = "rm /usr/bin/nvidia-ctk"
FAILING = "#!/bin/sh\necho it is broken >&2; exit 1\n"


@pytest.fixture
def cluster():
    with Cluster() as cluster:
        yield cluster


@pytest.fixture
def host(cluster):
    return GpuHost(cluster, toolkit="1.20")


def await_problem(cluster, text, kind="image_problem"):
    def problem():
        host = cluster.view()["n0"].get("host") or {}
        return {**host, **host.get("containers", {})}.get(kind, "")

    wait(lambda: text in problem(), f"{kind}: {text}", 45)


def doctor(host, name):
    result = host.cli("doctor", "--json", "--python=false", "--data", host.cluster.root / "n0")
    return next(check["status"] for check in json.loads(result.stdout)["checks"] if check["name"] == name)


def nodes_of(spec, name):
    return next(device for device in spec["devices"] if device["name"] == name)["containerEdits"]["deviceNodes"]


def waits_for_repair(tenant, flags, problem, repair):
    """A job that is submitted to the broken node costs nothing, and succeeds after the repair."""
    cluster = tenant.cluster

    def balance():
        return json.loads(tenant.ok("balance", "--json"))["accounts"][0]["balance_micros"]

    before, lease = balance(), tenant.start("true", *flags)
    await_problem(cluster, problem)
    wait(lambda: cluster.json("show", lease)["status"] not in ("active", "starting"), "the launch to fail")
    assert cluster.json("show", lease)["status"] != "ended" and not cluster.view()["n0"]["cordoned"]
    assert balance() == before
    repair()
    assert cluster.reaches(lease, "ended")["exit_code"] == 0


def test_a_stale_spec_is_a_placement_condition_without_the_toolkit(cluster, host, image_archive):
    host.write_spec(host.generate())
    host.sh(NO_TOOLKIT)
    host.add()
    tenant, image = Tenant(cluster, "blue"), ["--image", image_archive]
    tenant.run("true", *image)
    for path, flags in [
        (f"{LIBRARIES}/libcuda.so.{DRIVER}", image),
        ("/usr/bin/nvidia-cdi-hook", image),
        (SOCKET, []),
        ("/dev/nvidia-uvm", []),
    ]:
        assert doctor(host, "cdi") == "ok"
        host.sh(f"mv {path} {path}.gone")
        assert doctor(host, "cdi") == "error"
        waits_for_repair(tenant, flags, path, lambda path=path: host.sh(f"mv {path}.gone {path}"))


def test_uvm_comes_from_the_host_whatever_the_spec_recorded(cluster, host):
    recorded = host.generate()
    host.sh("rm /dev/nvidia-uvm")
    without = host.generate()
    host.sh(f"mknod /dev/nvidia-uvm c 509 0; {NO_TOOLKIT}")
    host.add()
    for spec in (recorded, without):
        host.write_spec(spec)
        assert Tenant(cluster, "blue").run("stat -c %t /dev/nvidia-uvm") == "1fd\n"


def test_a_sandbox_has_the_standard_devices_that_the_host_lacks(cluster, host):
    host.sh("rm /dev/random /dev/tty")
    host.add()
    assert Tenant(cluster, "blue").run("head -c 4 /dev/random | wc -c") == "4\n"
    host.sh("test ! -e /dev/random -a -e /dev/nvidia0")


def test_the_node_repairs_its_own_spec(cluster, host, image_archive):
    host.add()
    tenant, spec = Tenant(cluster, "blue"), host.generate()
    tenant.run(f"test -e {SOCKET}")
    host.sh(f"rm {SOCKET}")
    assert cluster.reaches(tenant.start("true"), "ended")["epoch"] == 1

    spec["containerEdits"]["env"].append("CUSTOM=yes")
    host.sh(f"touch {SOCKET}")
    host.write_spec(spec)
    assert tenant.run("echo $CUSTOM") == "yes\n"
    # The upgrade leaves the old libraries behind.
    host.sh(f"{host.upgrade_command('580.1.2')}; cd {LIBRARIES}; touch libcuda.so.{DRIVER} libnvidia-ml.so.{DRIVER}")
    wait(lambda: cluster.view()["n0"]["host"].get("driver_version") == "580.1.2", "the new driver")
    assert tenant.run(f"readlink {LIBRARIES}/libcuda.so.1", "--image", image_archive) == "libcuda.so.580.1.2\n"


def test_an_operators_spec_that_is_ignored_is_reported(cluster, host):
    def warnings():
        lines = [line for log in cluster.root.glob("*-init.log") for line in log.read_text().splitlines()]
        return [line for line in lines if "WARN" in line and "CDI spec" in line]

    host.add()
    tenant = Tenant(cluster, "blue")
    tenant.run("true")
    assert doctor(host, "cdi") == "ok" and not warnings()
    by_index = host.sh("nvidia-ctk cdi generate --device-name-strategy=index")
    specs = {SOCKET: json.dumps(host.generate()), "no CDI spec names": by_index, "/etc/cdi/nvidia.json": "{"}
    host.sh(f"rm {SOCKET}")
    for reason, spec in specs.items():
        host.install("/etc/cdi/nvidia.json", spec)
        for _ in range(2):
            tenant.run("true")
        assert doctor(host, "cdi") == "warning"
        assert sum(reason in line for line in warnings()) == 1
    host.write_spec(host.generate())
    assert doctor(host, "cdi") == "ok"


@pytest.mark.parametrize("fault", ["rm /dev/nvidia0", "rm /dev/nvidia0; mknod /dev/nvidia0 c 195 1"])
@pytest.mark.parametrize("installed", [False, True])
def test_a_broken_device_node_holds_back_only_its_gpu(cluster, host, image_archive, fault, installed):
    if installed:
        host.write_spec(host.generate())
        host.sh(NO_TOOLKIT)
    host.add()
    tenant = Tenant(cluster, "blue")
    tenant.run("true")
    host.sh(fault)
    for flags in ([], ["--image", image_archive]):
        assert tenant.run("echo /dev/nvidia?", *flags) == "/dev/nvidia1\n"
    await_problem(cluster, "GPU 0: /dev/nvidia0 is", "driver_problem")
    assert [doctor(host, name) for name in ("driver", "cdi")] == ["warning", "ok"]
    pinned = tenant.start("echo /dev/nvidia?", "--device", host.uuids[0])
    tenant.run("true")
    assert cluster.json("show", pinned)["status"] == "pending"
    host.sh("rm -f /dev/nvidia0; mknod -m 666 /dev/nvidia0 c 195 0")
    cluster.prints(pinned, "/dev/nvidia0\n")


def test_no_spec_gives_a_job_another_gpu(cluster, host):
    swapped, common, renamed, empty = specs = [host.generate() for _ in range(4)]
    nodes_of(swapped, host.uuids[1])[0] = {"path": "/dev/nvidia0"}
    common["containerEdits"]["deviceNodes"].append({"path": "/dev/nvidia0"})
    nodes_of(renamed, host.uuids[1])[0]["hostPath"] = "/dev/nvidia0"
    nodes_of(empty, host.uuids[1]).clear()
    host.write_spec(swapped)
    host.sh(NO_TOOLKIT)
    host.add()
    tenant, flags = Tenant(cluster, "blue"), ["--device", host.uuids[1]]
    waits_for_repair(tenant, flags, f"/dev/nvidia0 does not belong to {host.uuids[1]}", host.install_toolkit)
    for spec in specs:
        host.write_spec(spec)
        assert tenant.run("stat -c %n=%T /dev/nvidia?", *flags) == "/dev/nvidia1=1\n"


def test_a_mig_instance_gets_only_its_own_capabilities(cluster):
    host = GpuHost(cluster, gpus=1)
    host.sh("mount -t tmpfs tmpfs /proc/driver; mkdir /proc/driver/nvidia-caps /dev/nvidia-caps")
    host.sh("mknod /dev/nvidia2 c 195 2")
    host.driver.inject("gpu0 mig 1", "gpu0 minor 2")
    instances = {}

    def create(slot, instance):
        name, minor = f"MIG-00000000-0000-4000-8000-{instance:012}", 273 + 9 * instance
        instances[name] = ["/dev/nvidia2"]
        for part, number in (("", minor), ("/ci0", minor + 1)):
            instances[name].append(node := f"/dev/nvidia-caps/nvidia-cap{number}")
            host.sh(f"echo gpu2/gi{instance}{part}/access {number} >>/proc/driver/nvidia-caps/mig-minors")
            host.sh(f"mknod {node} c 508 {number}")
        host.describe(instances)
        memory = ["memory_total_mib 9984", "memory_reserved_mib 0", "memory_used_mib 0"]
        keys = [f"uuid {name}", f"gi {instance}", "ci 0", *memory, "name NVIDIA H100 80GB HBM3 MIG 1g.10gb"]
        host.driver.inject(*(f"gpu0.{slot} {key}" for key in keys))
        return name

    def sees(name):
        flags = ["--device", name.replace("MIG", "GPU")]
        return tenant.run("echo /dev/nvidia? /dev/nvidia-caps/*", *flags, gpus="1xh100:1g.10gb").split()

    first, second, spec = create(0, 7), create(1, 8), host.generate()
    nodes_of(spec, first)[:] = nodes_of(spec, second)
    host.write_spec(spec)
    host.add()
    cluster.ok("price", "set", "h100:1g.10gb", "0.50")
    tenant = Tenant(cluster, "blue")
    assert sees(first) == instances[first]
    del instances[second]
    third = create(1, 9)
    wait(lambda: third.removeprefix("MIG") in json.dumps(cluster.json("gpus")), "the new instance")
    assert sees(third) == instances[third]


@pytest.mark.parametrize("fault", ["hook", "slow hook", "runc"])
def test_a_program_that_breaks_after_the_trial_is_the_nodes_fault(cluster, host, image_archive, fault):
    """The program's file stays the same, so that only a launch can find out."""
    if fault == "runc":
        host.sh(f"cp {(runc := shutil.which('runc'))} /usr/bin/real-runc")
        failure = "echo it is broken | tee runc.log >&2; exit 1"
        host.install(runc, f'#!/bin/sh\nif [ -e /run/broken ]; then {failure}; fi\nexec /usr/bin/real-runc "$@"')
    else:
        failure = f"sleep {3 if fault == 'slow hook' else 0}; echo it is broken >&2; exit 1"
        host.install("/usr/bin/nvidia-cdi-hook", f"{HOOK}if [ -e /run/broken ]; then {failure}; fi")
    host.add()
    tenant, image = Tenant(cluster, "blue"), ["--image", image_archive]
    tenant.run("true", *image)
    host.sh("touch /run/broken")
    waits_for_repair(tenant, image, "it is broken", lambda: host.sh("rm /run/broken"))


@pytest.mark.parametrize("failure", ["exit 1", "sleep 6; exit 1", "exec absent"])
def test_a_hook_that_fails_once_does_not_end_the_job(cluster, host, image_archive, failure):
    # Trial containers have no /marker.
    host.sh("mkdir -m 777 /run/hook")
    once = f"if [ -e $root/marker ] && mkdir /run/hook/failed; then {failure}; fi"
    host.install("/usr/bin/nvidia-cdi-hook", HOOK + once)
    host.add()
    tenant = Tenant(cluster, "blue")
    before = tenant.balance()
    assert tenant.run("echo ran", "--image", image_archive) == "ran\n"
    # Three seconds at $2.90/h.
    assert before - tenant.balance() < 2_400
    host.sh("test -e /run/hook/failed")


@pytest.mark.parametrize("delay", [0, 2])
def test_an_image_that_breaks_a_hook_is_the_tenants_fault(cluster, host, image_archive, tmp_path, delay):
    slow = f"[ $1 != update-ldcache -o ! -e $root/marker ] || sleep {delay}\ncase"
    host.install("/usr/bin/nvidia-cdi-hook", HOOK.replace("case", slow))
    host.add()
    tenant, layout = Tenant(cluster, "blue"), services.build_image(tmp_path, "odd")
    services.call("umoci", "insert", "--image", layout, __file__, "/etc/ld.so.conf.d")
    services.call("skopeo", "copy", f"oci:{layout}", f"oci-archive:{tmp_path}/odd.tar")
    assert tenant.fails(*run_args("true", "--image", tmp_path / "odd.tar"))[0] == 126
    assert tenant.fails("run", "1xh100", "--for=1h", "--yes", "--image", image_archive, "--", "absent")[0] == 127
    node = cluster.view()["n0"]
    assert node["launch_failures"] == 0 and "problem" not in json.dumps(node["host"])


def test_doctor_only_warns_on_a_node_that_never_ran_containers(cluster, host):
    assert doctor(host, "cdi") == "ok"
    host.install("/usr/bin/nvidia-ctk", "#!/bin/sh\nexec sleep 600")
    assert "generate` failed: timed out" in host.cli("doctor", "--timeout=3s", "--data", cluster.root / "n0").stdout
    host.sh(NO_TOOLKIT)
    host.add()
    await_problem(cluster, "nvidia-ctk is not installed")
    host.install(shutil.which("runc"), FAILING)
    assert [doctor(host, name) for name in ("cdi", "runc")] == ["warning"] * 2


def test_doctor_runs_hooks_without_a_node(cluster, host):
    assert doctor(host, "cdi-hooks") == "ok"
    host.install("/usr/bin/nvidia-cdi-hook", f"{HOOK}grep -q 4294967295 /proc/self/uid_map")
    assert doctor(host, "cdi-hooks") == "warning"
    host.install("/usr/bin/nvidia-cdi-hook", "#!/bin/sh\nexec sleep 600")
    assert "trial container timed out" in host.cli("doctor", "--timeout=5s", "--data", cluster.root / "n0").stdout


def test_maintenance_stops_at_a_node_whose_hook_fails(cluster, host, image_archive):
    host.install("/usr/bin/upgraded-hook", FAILING)
    config = host.directory / "node.toml"
    config.write_text("maintenance.command = 'cp /usr/bin/upgraded-hook /usr/bin/nvidia-cdi-hook'")
    cluster.add("--simulate", "1xa100")
    host.add("--config", config)
    tenant = Tenant(cluster, "blue")
    tenant.run("true", "--image", image_archive)
    assert cluster.cli("maintenance", "start", "n1", timeout=120).returncode
    assert "it is broken" in cluster.json("maintenance", "status")["reason"]
    host.install("/usr/bin/upgraded-hook", HOOK)
    assert cluster.cli("maintenance", "start", "--resume", timeout=120).returncode == 0
    tenant.run("true", "--image", image_archive)


def test_an_adapter_without_device_nodes_holds_back_only_rdma_leases(cluster, image_archive):
    host = GpuHost(cluster, gpus=1)
    host.sh("""mount -t tmpfs tmpfs /sys/class; cd /sys/class; mkdir -p infiniband/mlx5_1/ports/1 /dev/infiniband
        for n in 0 1; do mkdir -p infiniband_verbs/uverbs$n; echo mlx5_$n >infiniband_verbs/uverbs$n/ibdev; done
        cd infiniband/mlx5_1/ports/1; echo 4: ACTIVE >state; echo 400 Gb/sec >rate; echo InfiniBand >link_layer
        cd /dev/infiniband; mknod uverbs0 c 231 192; mknod rdma_cm c 231 255""")
    host.add()
    await_problem(cluster, "/dev/infiniband/uverbs1", "rdma_problem")
    lease = cluster.lease("echo /dev/infiniband/*", "--rdma", "--image", image_archive)
    wait(lambda: "cannot use RDMA in a container" in cluster.ok("why", lease), "the reason")
    assert cluster.run("test ! -e /dev/infiniband", "--image", image_archive).returncode == 0
    host.sh("mknod /dev/infiniband/uverbs1 c 231 193")
    cluster.prints(lease, "/dev/infiniband/rdma_cm /dev/infiniband/uverbs1\n")


COUNTER = f"""cd $HOLDFAST_CHECKPOINT_DIR; step=$(cat step-*/n 2>/dev/null | sort -n | tail -n 1); step=${{step:-0}}
echo resumed $step $(readlink {LIBRARIES}/libcuda.so.1); trap 'stop=1' TERM
until [ "$stop" ]; do
    sleep 1; step=$((step + 1)); mkdir step-$step.tmp; echo $step >step-$step.tmp/n; mv step-$step.tmp step-$step
done
echo stopped $step"""


def test_a_rolling_driver_upgrade_moves_image_jobs_and_loses_none(cluster, image_archive):
    hosts = [GpuHost(cluster, gpus=1, toolkit=toolkit) for toolkit in ("1.14", "1.17", "1.20")]
    for host in hosts:
        host.write_spec(host.generate())
        command = f"test -e {LIBRARIES}/libcuda.so.580.1.2 || ({host.upgrade_command('580.1.2')})"
        (config := host.directory / "node.toml").write_text(f"maintenance.command = '{command}'")
        host.add("--config", config)
    wait(lambda: all(node["voter"] for node in cluster.view().values()), "three voters")
    tenant = Tenant(cluster, "blue")
    leases = [tenant.start(COUNTER, "--image", image_archive, "--checkpoints") for _ in range(2)]
    wait(lambda: all(cluster.checkpoints(lease) for lease in leases), "checkpoints")

    hosts[1].install("/usr/bin/nvidia-ctk", FAILING)
    stopped = cluster.cli("maintenance", "start", "n0", "n1", "n2", timeout=300)
    assert stopped.returncode and "CDI spec does not match" in cluster.json("maintenance", "status")["reason"]
    hosts[1].install_toolkit()
    assert cluster.cli("maintenance", "start", "--resume", timeout=300).returncode == 0

    def logged(lease, word):
        return [line.split()[1:] for line in tenant.ok("logs", lease).splitlines() if line.startswith(word)]

    for lease in leases:
        wait(lambda lease=lease: len(logged(lease, "resumed")) > len(logged(lease, "stopped")), "the last move")
        steps, drivers = zip(*logged(lease, "resumed"), strict=True)
        assert list(steps) == ["0", *(step for (step,) in logged(lease, "stopped"))]
        assert (drivers[0], drivers[-1]) == (f"libcuda.so.{DRIVER}", "libcuda.so.580.1.2")
