"""The console's type check and linter, with the types of a running node's OpenAPI document."""

import subprocess

from cluster import Cluster
from test_console import CONSOLE


def test_the_source_fits_the_api():
    with Cluster() as cluster:
        cluster.add("--simulate", "1xh100")
        document = cluster.root / "openapi.json"
        document.write_text(cluster.http("GET", "/openapi.json", token="")[1])
        subprocess.run(["npm", "run", "--silent", "types", "--", document], cwd=CONSOLE, check=True)
    subprocess.run(["npm", "run", "--silent", "check"], cwd=CONSOLE, check=True)
