"""Times the console in Chromium with 1,000 GPUs and 5,000 leases, and prints one line of JSON.

usage: HOLDFAST=target/release/holdfast chaos/e2e/python.sh chaos/e2e/bench/bench_console.py

It needs Chromium and Playwright, as the console suite does.
"""

import json
import statistics
import sys
import time
from contextlib import redirect_stdout

from playwright.sync_api import Browser

from bench_lists import submit
from browser import chromium, new_page, sign_in
from cluster import Cluster, wait

NODES, GPUS_PER_NODE, LEASES = 10, 100, 5_000
REPEATS = 11
# Resolves to the page's clock when an element first matches and the next frame is due.
APPEARS = """([selector, text]) => new Promise(done => {
    const look = () => [...document.querySelectorAll(selector)].some(element => element.textContent.includes(text))
        ? requestAnimationFrame(() => done([performance.now(), Date.now()])) : setTimeout(look, 5);
    look();
})"""


def fill(cluster: Cluster) -> str:
    """Starts the nodes, occupies every GPU and queues the remaining leases. Returns an operator token."""
    for index in range(NODES):
        cluster.add("--simulate", f"{GPUS_PER_NODE}xh100", role="replica" if index < 3 else "worker")
    running = NODES * GPUS_PER_NODE // 20
    for _ in range(running):
        cluster.lease(["sleep", "3600"], "--cpu", "0.01", "--memory", "8MiB", gpus="20xh100")
    wait(lambda: cluster.json("leases", "--status", "active")["total"] == running, "the workloads")
    token = cluster.token("operator")
    submit(cluster, token, [f"sweep-{index}" for index in range(LEASES - running)])
    return token


def summary(times: list[float]) -> dict[str, int]:
    return {"p50": round(statistics.median(times)), "max": round(max(times))}


def first_view(browser: Browser, cluster: Cluster, token: str, path: str, selector: str) -> dict[str, int]:
    """From navigation to data on screen, with an empty cache and a new connection."""
    times, downloaded = [], 0
    for _ in range(REPEATS):
        page = new_page(browser, cluster.nodes[0])
        page.request.post("/v1/session", headers={"authorization": f"Bearer {token}"})
        page.goto(path, wait_until="commit")
        times.append(page.evaluate(APPEARS, [selector, ""])[0])
        downloaded = page.evaluate("performance.getEntries().reduce((sum, one) => sum + (one.transferSize ?? 0), 0)")
        page.context.close()
    return {**summary(times), "bytes": downloaded}


def event_on_screen(browser: Browser, cluster: Cluster, token: str) -> dict[str, int]:
    """From the event's stamp in the log to its row in the list of leases."""
    page = new_page(browser, cluster.nodes[0])
    sign_in(page, token)
    page.goto("/#/leases")
    times = []
    for index in range(REPEATS):
        time.sleep(1)
        name = f"new-{index}-lease"
        page.evaluate(f"names => {{ window.seen = ({APPEARS})(names); }}", ["main td", name])
        submit(cluster, token, [name])
        times.append(page.evaluate("window.seen")[1] - cluster.json("show", name)["requested_ms"])
    return summary(times)


def main() -> None:
    # The cluster prints its nodes' logs when it closes.
    with redirect_stdout(sys.stderr), Cluster() as cluster, chromium() as browser:
        token = fill(cluster)
        result = {
            "fleet": first_view(browser, cluster, token, "/#/fleet", "[role=grid] td"),
            "leases": first_view(browser, cluster, token, "/#/leases", "main td"),
            "event": event_on_screen(browser, cluster, token),
        }
    print(json.dumps(result))


if __name__ == "__main__":
    main()
