"""Stands in for `nvidia-ctk cdi generate`. usage: fake_toolkit.py HOST.json cdi generate [FLAG...]

Like NVIDIA's tool, it lists only the files and device nodes that exist. The specs have the shapes of three releases:

1.14  names GPUs by index, and its hooks are subcommands of nvidia-ctk
1.17  adds UUIDs, nvidia-cdi-hook and the hook for CUDA's forward compatibility
1.20  records device numbers, and gives hooks an environment
"""

import argparse
import json
import os
import sys
from pathlib import Path
from typing import Any

LIBRARIES = "/usr/lib/nvidia"
SOCKET = "/run/nvidia-persistenced/socket"
CONTROL_NODES = ["/dev/nvidia-modeset", "/dev/nvidia-uvm", "/dev/nvidia-uvm-tools", "/dev/nvidiactl"]


def nodes(toolkit: str, paths: list[str]) -> list[dict[str, Any]]:
    found: list[dict[str, Any]] = [{"path": path} for path in paths if Path(path).exists()]
    for node in found if toolkit == "1.20" else []:
        number = Path(node["path"]).stat().st_rdev
        recorded = {"major": os.major(number), "minor": os.minor(number), "fileMode": 0o666, "permissions": "rwm"}
        node.update({key: value for key, value in recorded.items() if value})
    return found


def hooks(toolkit: str, driver: str) -> list[dict[str, Any]]:
    program = ["nvidia-ctk", "hook"] if toolkit == "1.14" else ["nvidia-cdi-hook"]
    calls = [["update-ldcache", "--folder", LIBRARIES]]
    if toolkit != "1.14":
        calls.insert(0, ["create-symlinks", "--link", f"libcuda.so.1::{LIBRARIES}/libcuda.so"])
        calls.insert(1, ["enable-cuda-compat", f"--host-driver-version={driver}"])
    hook: dict[str, Any] = {"hookName": "createContainer", "path": f"/usr/bin/{program[0]}"}
    if toolkit == "1.20":
        calls.append(["disable-device-node-modification"])
        hook["env"] = ["NVIDIA_CTK_DEBUG=false"]
    return [{**hook, "args": [*program, *call]} for call in calls]


def spec(toolkit: str, driver: str, gpus: dict[str, list[str]], strategy: str | None) -> dict[str, Any]:
    strategies = [strategy] if strategy else ["index"] if toolkit == "1.14" else ["index", "uuid"]
    named = {str(index): paths for index, paths in enumerate(gpus.values()) if "index" in strategies}
    named |= gpus if "uuid" in strategies else {}
    named["all"] = sorted({path for paths in gpus.values() for path in paths})
    options = ["ro", "nosuid", "nodev", *(["rbind", "rprivate"] if toolkit == "1.20" else ["bind"])]
    # The fake libcuda reads gpus.txt.
    wanted = [*Path(LIBRARIES).glob(f"*.so.{driver}"), Path(LIBRARIES, "gpus.txt"), Path(SOCKET)]
    files = [str(path) for path in wanted if path.exists()]
    return {
        "cdiVersion": "0.5.0",
        "kind": "nvidia.com/gpu",
        "devices": [{"name": name, "containerEdits": {"deviceNodes": nodes(toolkit, named[name])}} for name in named],
        "containerEdits": {
            "env": [] if toolkit == "1.14" else ["NVIDIA_VISIBLE_DEVICES=void"],
            "deviceNodes": nodes(toolkit, CONTROL_NODES),
            "hooks": hooks(toolkit, driver),
            "mounts": [{"hostPath": file, "containerPath": file, "options": options} for file in files],
        },
    }


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("host", type=Path)
    parser.add_argument("noun", choices=["cdi"])
    parser.add_argument("verb", choices=["generate"])
    parser.add_argument("--format", choices=["json"])
    parser.add_argument("--device-name-strategy", choices=["index", "uuid"])
    args = parser.parse_args()
    host = json.loads(args.host.read_text())
    driver = (args.host.parent / "version").read_text().strip()
    if not Path(f"{LIBRARIES}/libcuda.so.{driver}").exists():
        sys.exit(f'level=error msg="failed to generate CDI spec: libcuda.so.{driver} not found"')
    print(json.dumps(spec(host["toolkit"], driver, host["gpus"], args.device_name_strategy)))


if __name__ == "__main__":
    main()
