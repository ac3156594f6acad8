"""A GPU host in a private mount namespace: fake NVML, device nodes, driver files and a container toolkit. Needs root.

with Cluster() as cluster:
    host = GpuHost(cluster, gpus=2)
    host.add()
    host.sh("rm /dev/nvidia-uvm")

Its /usr, /etc, /dev and /run are its own, and vanish with the cluster. No driver is behind the device nodes.
"""

import json
import subprocess
import sys
import uuid
from pathlib import Path
from typing import Any

import fake_toolkit
from cluster import Arg, Cluster, Env, Machine, Node, Result
from fake_cuda import FakeCuda
from fake_driver import FakeDriver
from fake_toolkit import LIBRARIES, SOCKET

DRIVER = "550.163.01"
MOUNTS = f"""
cd $0; mount -t tmpfs -o mode=755 tmpfs layers; cd layers
for top in usr etc; do
    mkdir $top $top.work; mount -t overlay -o lowerdir=/$top,upperdir=$top,workdir=$top.work overlay /$top
done
mkdir dev dev/pts dev/shm; cp -a /dev/null /dev/zero /dev/full /dev/*random /dev/tty /dev/ptmx /dev/net dev
cp -a /dev/fd /dev/std* dev; mount --bind /dev/pts dev/pts; mount --rbind dev /dev
mount -t tmpfs -o mode=755 tmpfs /run
rm -rf /etc/cdi {LIBRARIES} /usr/bin/nvidia-*; mkdir /etc/cdi {LIBRARIES} $(dirname {SOCKET}); touch {SOCKET}
mknod -m 666 /dev/nvidiactl c 195 255; mknod -m 666 /dev/nvidia-modeset c 195 254
mknod -m 666 /dev/nvidia-uvm c 510 0; mknod -m 666 /dev/nvidia-uvm-tools c 510 1
echo mounted; exec sleep infinity
"""
# It finds the container's root through the state on its standard input.
HOOK = r"""#!/bin/sh -e
root=$(sed 's/.*"bundle":"\([^"]*\)".*/\1/')/rootfs
case $1 in
create-symlinks) ln -sf "${3%::*}" "$root${3#*::}" ;;
update-ldcache)
    mkdir -p "$root/etc/ld.so.conf.d"; echo "$3" >"$root/etc/ld.so.conf.d/nvidia.conf"
    cd "$root$3"; for file in *.so.*.*; do ln -sf "$file" "${file%.so.*}.so.1"; done
    /sbin/ldconfig -X -r "$root" "$3" 2>/dev/null ;;
esac
"""


class GpuHost:
    """`toolkit` is 1.14, 1.17 or 1.20. With `cuda`, libcuda is chaos/fake-cuda instead of an empty file.

    It is on the network of the lab machine `on`, if given.
    """

    def __init__(
        self, cluster: Cluster, gpus: int = 2, toolkit: str = "1.17", cuda: bool = False, on: Machine | None = None
    ) -> None:
        self.cluster, self.toolkit = cluster, toolkit
        self.directory = cluster.root / f"host-{next(cluster.numbers)}"
        self.driver = (FakeCuda if cuda else FakeDriver)(self.directory, gpus)
        self.env = {"LD_LIBRARY_PATH": str(self.directory)}
        (self.directory / "layers").mkdir()
        on = on or Machine()
        program, *enter = *on.enter, "unshare"
        holder = cluster.spawn(*enter, "--mount", "sh", "-ec", MOUNTS, self.directory, binary=Path(program))
        holder.expect("mounted\n")
        self.root = Path(f"/proc/{holder.process.pid}/root")
        self.machine = Machine(on.host, ("nsenter", f"--target={holder.process.pid}", "--mount", "--net"))
        self.uuids = [f"GPU-{uuid.uuid4()}" for _ in range(gpus)]
        self.driver.inject(*(f"gpu{index} uuid {name}" for index, name in enumerate(self.uuids)))
        self.describe({name: [f"/dev/nvidia{index}"] for index, name in enumerate(self.uuids)})
        self.sh("".join(f"mknod -m 666 /dev/nvidia{index} c 195 {index}\n" for index in range(gpus)))
        self.sh(f"cd {LIBRARIES}; touch libnvidia-ml.so.0.0 libcuda.so.0.0")
        self.upgrade(DRIVER)
        self.install_toolkit()
        if cuda:
            self.sh(f"""cd {LIBRARIES}; cp {self.directory}/libcuda.so.1 libcuda.so.{DRIVER}
                touch gpus.txt; mount --bind {self.driver.state} gpus.txt
                echo {LIBRARIES} >/etc/ld.so.conf.d/nvidia.conf; ldconfig -X 2>/dev/null""")

    def add(self, *flags: Arg, env: Env | None = None) -> Node:
        """Starts the cluster's next node here."""
        return self.cluster.add(*flags, env={**self.env, **(env or {})}, machine=self.machine)

    def sh(self, script: str) -> str:
        return subprocess.check_output([*self.machine.enter, "sh", "-ec", script], text=True)

    def cli(self, *args: Arg) -> Result:
        """Runs `holdfast` here."""
        program, *enter = self.machine.enter
        return self.cluster.cli(*enter, self.cluster.binary, *args, env=self.env, binary=Path(program))

    def install(self, path: str, text: str) -> None:
        """Replaces a file or a program."""
        script = f"cat >{path}.new; chmod 755 {path}.new; mv {path}.new {path}"
        subprocess.run([*self.machine.enter, "sh", "-ec", script], input=text, text=True, check=True)

    def install_toolkit(self) -> None:
        self.install("/usr/bin/nvidia-cdi-hook", HOOK)
        hook = '[ "$1" != hook ] || { shift; exec /usr/bin/nvidia-cdi-hook "$@"; }'
        version = '[ "$1" != --version ] || exec echo NVIDIA Container Toolkit CLI version 1.17.3'
        generate = f'exec {sys.executable} -S {fake_toolkit.__file__} {self.directory}/host.json "$@"'
        self.install("/usr/bin/nvidia-ctk", f"#!/bin/sh\n{hook}\n{version}\n{generate}\n")

    def add_adapter(self, link_layer: str) -> None:
        """Gives the host one active RDMA port."""
        self.sh(f"""mount -t tmpfs tmpfs /sys/class; cd /sys/class
            mkdir -p infiniband/mlx5_0/ports/1 infiniband_verbs/uverbs0 /dev/infiniband
            echo mlx5_0 >infiniband_verbs/uverbs0/ibdev; mknod /dev/infiniband/uverbs0 c 231 192
            cd infiniband/mlx5_0/ports/1; echo 4: ACTIVE >state; echo 400 Gb/sec >rate
            echo {link_layer} >link_layer""")

    def describe(self, gpus: dict[str, list[str]]) -> None:
        """Sets the device nodes that the toolkit lists for each UUID."""
        (self.directory / "host.json").write_text(json.dumps({"toolkit": self.toolkit, "gpus": gpus}))

    def generate(self) -> Any:
        """Returns what `nvidia-ctk cdi generate` prints."""
        return json.loads(self.sh("nvidia-ctk cdi generate"))

    def write_spec(self, spec: Any) -> None:
        """Installs an operator's spec."""
        self.install("/etc/cdi/nvidia.json", json.dumps(spec))

    def upgrade_command(self, version: str) -> str:
        """A shell command for this host, without quotes, that renames the libraries and changes NVML's version."""
        rename = f"mv $name.so.*.* $name.so.{version}; ln -sf $name.so.{version} $name.so.1"
        report = f"echo {version} >{self.directory}/version; echo driver version {version} >>{self.driver.state}"
        replace = f"cd {self.directory}; cp libnvidia-ml.so.1 new; mv new libnvidia-ml.so.1"
        return f"cd {LIBRARIES} && for name in libcuda libnvidia-ml; do {rename}; done; {report}; {replace}"

    def upgrade(self, version: str) -> None:
        self.sh(self.upgrade_command(version))
