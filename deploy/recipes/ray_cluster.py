"""An example Ray driver: each node creates an object, and every node reads all of them."""

import socket
from typing import Any

import ray

MIB = 1 << 20


def create() -> tuple[str, bytes]:
    return socket.gethostname(), bytes(32 * MIB)


def read(*objects: tuple[str, bytes]) -> str:
    sources = ", ".join(f"{len(data) // MIB} MiB from {host}" for host, data in sorted(objects))
    return f"{socket.gethostname()} at {ray.util.get_node_ip_address()} read {sources}"


def on_each_node(function: Any, *arguments: Any) -> list[Any]:
    task = ray.remote(num_cpus=0, num_gpus=1)(function)
    addresses = sorted(node["NodeManagerAddress"] for node in ray.nodes() if node["Alive"])
    return [task.options(resources={f"node:{address}": 0.01}).remote(*arguments) for address in addresses]


ray.init()
print(*ray.get(on_each_node(read, *on_each_node(create))), sep="\n")
