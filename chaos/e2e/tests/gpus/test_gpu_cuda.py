"""`holdfast gpu-check` on the fake libcuda, and both against NVIDIA's headers and assemblers."""

import json
import os
import re
import subprocess
import sysconfig
from pathlib import Path

import pytest

from fake_cuda import INSTALL, FakeCuda

SOURCE = Path(__file__).resolve().parents[4] / "node/device/src/cuda"
NVIDIA = Path(sysconfig.get_path("purelib")) / "nvidia"
C_TYPES = {"c_int": "int", "c_uint": "unsigned", "c_char": "char", "c_void": "void", "usize": "size_t"}
C_TYPES |= {"u64": "unsigned long long", "[u8; 16]": "char[16]"}
headers = pytest.mark.parametrize("include", ["cuda_runtime/include", "cu13/include"])


def c_type(rust):
    if pointer := re.fullmatch(r"\*(mut|const) (.*)", rust):
        return c_type(pointer[2]) + (" const *" if pointer[1] == "const" else " *")
    return C_TYPES.get(rust, rust)


@headers
def test_declarations_match_nvidias_header(include):
    rust = (SOURCE / "driver.rs").read_text()
    block = rust.split("\nfunctions! {")[1].split("}")[0]
    functions = re.findall(r"(cu\w+)\(([^)]*)\);", block)
    assert len(functions) == block.count(";") > 0
    facts = [f"{name} == {value}" for name, value in re.findall(r"const (CU\w+): c_uint = (\d+);", rust)]
    facts += [f"sizeof({name}) == sizeof({c_type(kind)})" for name, kind in re.findall(r"type (CU\w+) = (.*);", rust)]
    program = "#include <cuda.h>\n#define TEXT(name) #name\n#define EXPANDED(name) TEXT(name)\n"
    for name, parameters in functions:
        kinds = ", ".join(c_type(kind) for kind in re.findall(r": ([^,\n]+)", parameters)) or "void"
        facts.append(f"__builtin_types_compatible_p(typeof({name}), CUresult({kinds}))")
        # The header redirects an outdated symbol to one with a version suffix.
        facts.append(f"sizeof(EXPANDED({name})) == {len(name) + 1}")
    program += "".join(f'_Static_assert({fact}, "{fact}");\n' for fact in facts)
    subprocess.run(["cc", "-fsyntax-only", f"-I{NVIDIA / include}", "-xc", "-"], input=program, text=True, check=True)


@headers
def test_the_fake_matches_nvidias_header(include, tmp_path):
    flags = ["-DNVIDIA_HEADER", f"-I{NVIDIA / include}", "-Wmissing-prototypes", "-Werror"]
    subprocess.run([INSTALL, tmp_path, *flags], check=True)


@pytest.mark.parametrize(("toolkit", "required"), [("cuda_nvcc", {"sm_50", "sm_90"}), ("cu13", {"sm_75", "sm_121"})])
def test_the_kernel_assembles_for_every_architecture(toolkit, required, tmp_path):
    ptxas = NVIDIA / toolkit / "bin/ptxas"
    architectures = set(re.findall(r"'(sm_\d+)'", subprocess.check_output([ptxas, "--help"], text=True)))
    assert architectures >= required
    for name in architectures:
        subprocess.run([ptxas, "-Werror", f"-arch={name}", SOURCE / "kernel.ptx", "-o", tmp_path / name], check=True)
        assert b".text.scramble" in (tmp_path / name).read_bytes()


@pytest.fixture
def driver(tmp_path):
    return FakeCuda(tmp_path, 3)


def check(driver, *flags, **env):
    command = [os.environ["HOLDFAST"], "gpu-check", *flags]
    result = subprocess.run(command, env=driver.env | env, stdout=subprocess.PIPE, timeout=120, check=False)
    return result.returncode, json.loads(result.stdout)


def test_it_tests_exactly_the_assigned_gpus(driver):
    code, report = check(driver)
    first, second, third = (gpu["uuid"] for gpu in report["gpus"])
    assert code == 0
    driver.inject("gpu1 cuda_context crash")
    for visible in ("2,0", f"{third},{first}"):
        code, report = check(driver, CUDA_VISIBLE_DEVICES=visible)
        assert (code, [gpu["uuid"] for gpu in report["gpus"]]) == (0, [third, first])
    code, report = check(driver, CUDA_VISIBLE_DEVICES="1", HOLDFAST_DEVICES=first)
    problems = {gpu["uuid"]: gpu["problem"] for gpu in report["gpus"]}
    assert code == 1
    assert "not assigned" in problems[second]
    assert "not visible" in problems[first]
    assert check(driver, "--isolated", CUDA_VISIBLE_DEVICES=first)[0] == 1
    assert check(driver, CUDA_VISIBLE_DEVICES="")[0] == 1
    driver.inject("gpu0 cuda_uuid wrong")
    assert check(driver, CUDA_VISIBLE_DEVICES=first)[0] == 1


def test_a_fault_is_reported_for_its_gpu_only(driver):
    for fault, problem in [
        ("cuda_kernel wrong", "wrong kernel result: word 262143"),
        ("cuda_kernel !214", "cuLaunchKernel failed with CUDA error 214 (CUDA_ERROR_ECC_UNCORRECTABLE)"),
        ("cuda_context !12345", "CUDA error 12345"),
    ]:
        driver.inject(f"gpu1 {fault}")
        code, report = check(driver)
        first, second, third = (gpu["problem"] for gpu in report["gpus"])
        assert (code, first, third) == (1, None, None)
        assert problem in second


@pytest.mark.parametrize(
    ("source", "code", "problem"),
    [
        ("", 69, "lacks cuInit"),
        ("int cuInit(int flags) { return 0; }", 69, "lacks cuDeviceGetCount"),
        ("int cuInit(int flags) { return 802; }", 1, "error 802; check nvidia-fabricmanager"),
    ],
)
def test_a_stub_is_a_failure_only_if_it_fails(driver, tmp_path, source, code, problem):
    subprocess.run(["cc", "-shared", "-o", tmp_path / "libcuda.so.1", "-xc", "-"], input=source, text=True, check=True)
    found, report = check(driver)
    assert found == code
    assert problem in report["problem"]
