"""Compares a sandboxed gang's private network with the host's network under iperf3, and prints one line of JSON.

usage: HOLDFAST=target/release/holdfast chaos/e2e/python.sh chaos/e2e/bench/bench_network.py
Needs root and iperf3.

Both gangs run on the same two machines, which are network namespaces on a bridge. Their runs alternate.
"""

import json
import statistics

from lab import lab
from services import call
from tenancy import Tenant

RUNS = 5
SECONDS = 3
# Gbit/s that each machine's port is shaped to; unshaped, the link is as fast as the CPU.
LINKS = (None, 10)


def gbits(tenant: Tenant, lease: str) -> float:
    client = f"iperf3 --json --time {SECONDS} --client $MASTER_ADDR"
    report = json.loads(tenant.ok("exec", lease, "--rank=1", "--", "sh", "-c", client))
    return float(report["end"]["sum_received"]["bits_per_second"]) / 1e9


def main() -> None:
    results = []
    with lab() as network:
        machines = [network.machine(), network.machine()]
        with network.cluster(*machines) as cluster:
            tenants = {"host": Tenant(cluster, "insider", "--trusted"), "private": Tenant(cluster, "stranger")}
            server = "exec iperf3 --server --forceflush"
            leases = {
                name: tenant.start(server, "--nodes=2", "--cpu=8", gpus="2xh100") for name, tenant in tenants.items()
            }
            for lease in leases.values():
                cluster.prints(lease, "[0] Server listening", "[1] Server listening")
            for link in LINKS:
                for machine in machines if link else ():
                    with network.on(machine):
                        call("tc", *f"qdisc replace dev eth0 root tbf rate {link}gbit burst 4m latency 20ms".split())
                runs = [{name: gbits(tenants[name], lease) for name, lease in leases.items()} for _ in range(RUNS)]
                host, private = (statistics.median(run[name] for run in runs) for name in tenants)
                rates = {"host_gbits": round(host, 1), "private_gbits": round(private, 1)}
                results.append({"link_gbits": link, **rates, "ratio": round(private / host, 2)})
    print(json.dumps(results))


if __name__ == "__main__":
    main()
