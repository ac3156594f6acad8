"""Holdfast and NVIDIA's nvidia-ml-py must both read from the fake library the values that were put into it.

Run as a script, this file prints what nvidia-ml-py reads.
"""

import ctypes
import json
import os
import re
import subprocess
import sys
import sysconfig
import tomllib
from contextlib import suppress
from pathlib import Path
from xml.etree import ElementTree

import pynvml as nv
import pytest
from prometheus_client.parser import text_string_to_metric_families

from cluster import Cluster, wait
from fake_driver import FakeDriver

CAPTURES = Path(os.environ.get("HOLDFAST_DATA", os.devnull)) / "hardware" / "nvidia-smi"
WORDS = {"No": 0, "None": 0, "Disabled": 0, "Success": 0, "Yes": 1, "Enabled": 1, "Completed": 3}


def field(number):
    def read(gpu):
        (value,) = nv.nvmlDeviceGetFieldValues(gpu, [number])
        if value.nvmlReturn:
            raise nv.NVMLError(value.nvmlReturn)
        members = {nv.NVML_VALUE_TYPE_SIGNED_INT: "siVal", nv.NVML_VALUE_TYPE_UNSIGNED_INT: "uiVal"}
        return getattr(value.value, members.get(value.valueType, "ullVal"))

    return read


def call(name, *args):
    return lambda gpu: getattr(nv, f"nvmlDeviceGet{name}")(gpu, *args)


def memory(part):
    return lambda gpu: getattr(nv.nvmlDeviceGetMemoryInfo(gpu, nv.nvmlMemory_v2), part) >> 20


def ecc(kind):
    return call("TotalEccErrors", kind, nv.NVML_VOLATILE_ECC)


def fabric(gpu):
    info = nv.c_nvmlGpuFabricInfo_t()
    nv.nvmlDeviceGetGpuFabricInfo(gpu, ctypes.byref(info))
    return info


# Key of the fake: (elements of `nvidia-smi -q -x`, reader in nvidia-ml-py, DCGM metric).
FIELDS = {
    "uuid": ("uuid", call("UUID"), None),
    "name": ("product_name", call("Name"), None),
    "pci": ("*/pci_bus_id", lambda gpu: nv.nvmlDeviceGetPciInfo(gpu).busId, None),
    "mig": ("*/current_mig", lambda gpu: nv.nvmlDeviceGetMigMode(gpu)[0], None),
    "memory_total_mib": ("fb_memory_usage/total", memory("total"), None),
    "memory_reserved_mib": ("fb_memory_usage/reserved", memory("reserved"), None),
    "memory_used_mib": ("fb_memory_usage/used", memory("used"), "FB_USED"),
    "temperature_c": ("*/gpu_temp", call("Temperature", nv.NVML_TEMPERATURE_GPU), "GPU_TEMP"),
    "memory_temperature_c": ("*/memory_temp", field(nv.NVML_FI_DEV_MEMORY_TEMP), "MEMORY_TEMP"),
    "slowdown_c": (
        "*/gpu_temp_slow_threshold",
        call("TemperatureThreshold", nv.NVML_TEMPERATURE_THRESHOLD_SLOWDOWN),
        None,
    ),
    "shutdown_c": (
        "*/gpu_temp_max_threshold",
        call("TemperatureThreshold", nv.NVML_TEMPERATURE_THRESHOLD_SHUTDOWN),
        None,
    ),
    "margin_c": ("*/gpu_temp_tlimit", call("MarginTemperature"), None),
    "slowdown_margin_c": ("*/gpu_temp_slow_tlimit_threshold", field(nv.NVML_FI_DEV_TEMPERATURE_SLOWDOWN_TLIMIT), None),
    "shutdown_margin_c": ("*/gpu_temp_max_tlimit_threshold", field(nv.NVML_FI_DEV_TEMPERATURE_SHUTDOWN_TLIMIT), None),
    "power_mw": ("*/power_draw */average_power_draw */instant_power_draw", call("PowerUsage"), "POWER_USAGE"),
    "power_limit_mw": ("*/enforced_power_limit */current_power_limit", call("EnforcedPowerLimit"), None),
    "energy_mj": ("", call("TotalEnergyConsumption"), "TOTAL_ENERGY_CONSUMPTION"),
    "utilization": ("*/gpu_util", lambda gpu: nv.nvmlDeviceGetUtilizationRates(gpu).gpu, "GPU_UTIL"),
    "memory_utilization": ("*/memory_util", lambda gpu: nv.nvmlDeviceGetUtilizationRates(gpu).memory, "MEM_COPY_UTIL"),
    "sm_clock_mhz": ("clocks/sm_clock", call("ClockInfo", nv.NVML_CLOCK_SM), "SM_CLOCK"),
    "memory_clock_mhz": ("clocks/mem_clock", call("ClockInfo", nv.NVML_CLOCK_MEM), "MEM_CLOCK"),
    "throttle_reasons": ("", call("CurrentClocksThrottleReasons"), "CLOCKS_EVENT_REASONS"),
    "ecc_single": ("*/volatile/dram_correctable", ecc(nv.NVML_MEMORY_ERROR_TYPE_CORRECTED), "ECC_SBE_VOL_TOTAL"),
    "ecc_double": ("*/volatile/dram_uncorrectable", ecc(nv.NVML_MEMORY_ERROR_TYPE_UNCORRECTED), "ECC_DBE_VOL_TOTAL"),
    "remapped_correctable": ("*/remapped_row_corr", field(nv.NVML_FI_DEV_REMAPPED_COR), "CORRECTABLE_REMAPPED_ROWS"),
    "remapped_uncorrectable": ("*/remapped_row_unc", field(nv.NVML_FI_DEV_REMAPPED_UNC), "UNCORRECTABLE_REMAPPED_ROWS"),
    "remap_pending": ("*/remapped_row_pending", field(nv.NVML_FI_DEV_REMAPPED_PENDING), "ROW_REMAP_PENDING"),
    "remap_failed": ("*/remapped_row_failure", field(nv.NVML_FI_DEV_REMAPPED_FAILURE), "ROW_REMAP_FAILURE"),
    "pcie_replays": ("pci/replay_counter", call("PcieReplayCounter"), "PCIE_REPLAY_COUNTER"),
    "nvlink_crc_errors": (
        "",
        field(nv.NVML_FI_DEV_NVLINK_CRC_FLIT_ERROR_COUNT_TOTAL),
        "NVLINK_CRC_FLIT_ERROR_COUNT_TOTAL",
    ),
    "recovery_action": ("gpu_recovery_action", field(nv.NVML_FI_DEV_GET_GPU_RECOVERY_ACTION), None),
    "fabric_state": ("fabric/state", lambda gpu: fabric(gpu).state, None),
    "fabric_status": ("fabric/status", lambda gpu: fabric(gpu).status, None),
}


def read_with_bindings():
    nv.nvmlInit()
    count = nv.nvmlDeviceGetCount()
    version, cuda = nv.nvmlSystemGetDriverVersion(), nv.nvmlSystemGetCudaDriverVersion_v2()
    scopes = {"driver": {"version": version, "cuda": cuda, "count": count}}
    handles = {f"gpu{index}": nv.nvmlDeviceGetHandleByIndex(index) for index in range(count)}
    for scope, gpu in list(handles.items()):
        for slot in range(nv.nvmlDeviceGetMaxMigDeviceCount(gpu)):
            with suppress(nv.NVMLError_NotFound):
                handles[f"{scope}.{slot}"] = nv.nvmlDeviceGetMigDeviceHandleByIndex(gpu, slot)
    for scope, gpu in handles.items():
        for key, (_, read, _) in FIELDS.items():
            with suppress(nv.NVMLError_NotSupported):
                scopes.setdefault(scope, {})[key] = read(gpu)
    return scopes


def parse_element(element):
    values = {}
    for key, (paths, _, _) in FIELDS.items():
        for text in filter(lambda text: text not in (None, "N/A"), map(element.findtext, paths.split())):
            if number := re.fullmatch(r"(-?[\d.]+)( \S+)?", text):
                values.setdefault(key, round(float(number[1]) * (1000 if number[2] == " W" else 1)))
            else:
                values.setdefault(key, WORDS.get(text, text))
    return values


def parse_capture(path):
    root = ElementTree.parse(path)
    major, minor = map(int, root.findtext("cuda_version").split("."))
    gpus = root.findall("gpu")
    scopes = {
        "driver": {"version": root.findtext("driver_version"), "cuda": major * 1000 + minor * 10, "count": len(gpus)}
    }
    for index, element in enumerate(gpus):
        gpu = scopes[f"gpu{index}"] = parse_element(element)
        for slot, instance in enumerate(element.iter("mig_device")):
            # nvidia-smi's XML has neither the name nor the UUID of an instance. An A100 slice has 14 SMs.
            values = parse_element(instance)
            slices = int(instance.findtext(".//multiprocessor_count")) // 14
            name = f"{gpu['name']} MIG {slices}g.{-(-values['memory_total_mib'] // 1024)}gb"
            scopes[f"gpu{index}.{slot}"] = values | {
                "name": name,
                "uuid": f"MIG{gpu['uuid'][3:-1]}{slot}",
                "pci": gpu["pci"],
            }
    return scopes


def metrics(cluster):
    token = tomllib.loads(next(cluster.root.glob(".config/*/credentials.toml")).read_text())["token"]
    families = text_string_to_metric_families(cluster.http("GET", "/metrics", token=token)[1])
    samples = (sample for family in families for sample in family.samples if sample.name.startswith("DCGM"))
    return {(sample.labels["UUID"], sample.name.removesuffix("_total")): sample for sample in samples}


def compare(scopes, directory):
    """Loads `scopes` into the fake, checks both readers against it and returns Holdfast's GPUs."""
    driver = FakeDriver(directory, 0)
    driver.state.write_text("")
    driver.inject(*(f"{scope} {key} {value}" for scope, values in scopes.items() for key, value in values.items()))
    env = os.environ | driver.env | {"PYTHONPATH": os.pathsep.join(sys.path)}
    assert json.loads(subprocess.check_output([sys.executable, __file__], env=env)) == scopes

    with Cluster() as cluster:
        cluster.add(env=driver.env)
        wait(lambda: all("details" in gpu for gpu in cluster.json("gpus")["gpus"]), "the host report")
        host, exported = cluster.view()["n0"]["host"], metrics(cluster)
        gpus = {gpu["uuid"]: gpu for gpu in cluster.json("gpus")["gpus"]}
    assert host["driver_version"] == scopes["driver"]["version"]
    assert float(host["cuda_version"]) == pytest.approx(
        scopes["driver"]["cuda"] // 1000 + scopes["driver"]["cuda"] % 1000 / 100
    )
    units = {scope: values for scope, values in scopes.items() if scope != "driver" and not values.get("mig")}
    assert gpus.keys() == {values["uuid"] for values in units.values()}
    for scope, own in units.items():
        parent = scope.split(".")[0]
        values, gpu = scopes[parent] | own, gpus[own["uuid"]]
        assert (gpu["grade"], gpu["memory_mib"]) == ("healthy", values["memory_total_mib"])
        assert gpu["details"]["product_name"] == values["name"]
        assert gpu["details"]["power_limit_mw"] == values["power_limit_mw"]
        labels = exported[own["uuid"], "DCGM_FI_DEV_GPU_TEMP"].labels
        assert (f"gpu{labels['gpu']}", labels["pci_bus_id"], labels["hostname"]) == (parent, values["pci"], "n0")
        for key, (_, _, metric) in FIELDS.items():
            if metric:
                sample = exported.get((own["uuid"], f"DCGM_FI_DEV_{metric}"))
                assert (sample and round(sample.value * (1000 if key == "power_mw" else 1))) == values.get(key), key
    return list(gpus.values())


def test_the_fake_compiles_against_nvidias_header(tmp_path):
    (header,) = Path(sysconfig.get_path("purelib")).glob("nvidia/*/include/nvml.h")
    FakeDriver(tmp_path, 1, "-Werror", "-DNVIDIA_HEADER", f"-I{header.parent}")
    assert (tmp_path / "libnvidia-ml.so.1").exists()


def test_no_two_fields_are_confused(tmp_path):
    values = {key: number for number, key in enumerate(FIELDS)}
    values |= {"uuid": "GPU-0a1b2c3d-0000-4000-8000-00000000000f", "name": "NVIDIA L4", "pci": "00000002:C1:00.0"}
    values |= {"memory_total_mib": 23034, "energy_mj": 1 << 40, "nvlink_crc_errors": 1 << 33, "slowdown_margin_c": -2}
    values |= dict.fromkeys(["mig", "remap_pending", "remap_failed", "recovery_action", "fabric_status"], 0)
    values["fabric_state"] = 3
    (gpu,) = compare({"driver": {"version": "550.54.15", "cuda": 12040, "count": 1}, "gpu0": values}, tmp_path)
    assert gpu["model"] == "l4"


@pytest.mark.skipif(not CAPTURES.is_dir(), reason="HOLDFAST_DATA has no nvidia-smi captures")
@pytest.mark.parametrize(
    ("capture", "model", "slowdown", "shutdown"),
    [
        ("a100-sxm4-v12", "a100-1g-20gb", 89, 92),
        ("a10g", "a10g", 95, 98),
        ("qx-a100", "a100-40gb", 89, 92),
        ("qx-b200", "b200", 91, 93),
        ("qx-gb200", "gb200", 89, 92),
        ("qx-h100", "h100", 89, 95),
        ("qx-l40s", "l40s", 90, 93),
        ("qx-t4", "t4", 93, 96),
        ("rtx-3090-v12", "rtx3090", 95, 98),
    ],
)
def test_real_capture(tmp_path, capture, model, slowdown, shutdown):
    for gpu in compare(parse_capture(CAPTURES / f"{capture}.xml"), tmp_path):
        assert gpu["model"] == model
        # A limit that is derived from a margin is the sum of two rounded readings.
        assert [gpu["details"]["slowdown_c"], gpu["details"]["shutdown_c"]] == pytest.approx(
            [slowdown, shutdown], abs=1
        )


def test_the_bindings_read_processes_and_xids(tmp_path):
    driver = FakeDriver(tmp_path, 2)
    driver.inject("gpu1 compute 41:900 42:50")
    script = f"""
from pynvml import *
nvmlInit()
gpu, events = nvmlDeviceGetHandleByIndex(1), nvmlEventSetCreate()
nvmlDeviceRegisterEvents(gpu, nvmlEventTypeXidCriticalError, events)
print("gpu1 xid 79", file=open({str(driver.state)!r}, "a"), flush=True)
print(nvmlEventSetWait(events, 60000).eventData)
print([(p.pid, p.usedGpuMemory >> 20) for p in nvmlDeviceGetComputeRunningProcesses(gpu)])
"""
    output = subprocess.check_output([sys.executable, "-c", script], env=os.environ | driver.env, text=True)
    assert output == "79\n[(41, 900), (42, 50)]\n"


def test_an_unknown_gpu_is_leased_once_it_has_a_price(tmp_path):
    driver = FakeDriver(tmp_path, 2)
    driver.inject("gpu1 name NVIDIA Z900")
    with Cluster() as cluster:
        cluster.add(env=driver.env)
        assert "price" in cluster.run("true", gpus="1xz900").stderr
        cluster.ok("price", "set", "z900", "4.50")
        assert cluster.run("echo $CUDA_VISIBLE_DEVICES", gpus="1xz900").stdout == "1\n"


def test_declared_gpus_are_not_offered_a_second_time(tmp_path):
    config = tmp_path / "holdfast.toml"
    config.write_text('[devices]\ndeclared = [{ model = "h100", kind = "gpu", count = 2 }]\n')
    with Cluster() as cluster:
        node = cluster.add("--config", config, env=FakeDriver(tmp_path, 2).env)
        assert cluster.run("true", gpus="2xh100").returncode == 0
        assert cluster.view()["n0"]["devices"] == 2
        assert "Found" not in node.daemon.output()


@pytest.mark.skipif(Path("/proc/driver/nvidia").exists(), reason="a real driver is installed")
def test_a_driver_that_is_installed_later_is_found_also_under_its_unversioned_name(tmp_path):
    driver = FakeDriver(tmp_path, 2)
    library = (tmp_path / "libnvidia-ml.so.1").rename(tmp_path / "uninstalled")
    with Cluster() as cluster:
        node = cluster.add(env=driver.env, gpus=False)
        assert "no NVIDIA driver is installed" in node.daemon.output()
        library.rename(tmp_path / "libnvidia-ml.so")
        wait(lambda: cluster.view()["n0"]["devices_free"] == 2, "the GPUs")


if __name__ == "__main__":
    print(json.dumps(read_with_bindings()))
