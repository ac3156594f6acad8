import os
import shutil
from pathlib import Path

import pytest

from cluster import Cluster
from services import call
from tenancy import await_sandboxes

BUILT = {
    "root/.cache/huggingface/hub/model": "weights\n",
    "root/nltk_data/words": "words\n",
    "tmp/built": "left by the build\n",
    "probe.py": (Path(__file__).parents[2] / "jobs/container_probe.py").read_text(),
}


@pytest.fixture(scope="session")
def cluster():
    """Two nodes, in zones a and b, with the default disk limits."""
    with Cluster() as cluster:
        (config := cluster.root / "holdfast.toml").write_text("devices = { cpu_milli = 64000, memory_mib = 512000 }")
        for _ in range(2):
            cluster.add("--config", config, "--simulate", "8xh100")
        await_sandboxes(cluster)
        yield cluster


@pytest.fixture(scope="session")
def miniforge(tmp_path_factory):
    """An archive of Debian with OpenSSH's server, Miniforge and debuggers, and with data in root's home."""
    directory = tmp_path_factory.mktemp("miniforge")
    layout, root = f"{directory}/layout:1", directory / "root"
    for name, text in BUILT.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    (root / "root").chmod(0o700)
    (root / "tmp").chmod(0o1777)
    (root / "usr/local/bin").mkdir(parents=True)
    shutil.copy(shutil.which("py-spy"), root / "usr/local/bin")
    call("umoci", "init", "--layout", directory / "layout")
    call("umoci", "new", "--image", layout)
    call("umoci", "raw", "add-layer", "--image", layout, os.environ["DEBIAN_ROOT"])
    call("umoci", "insert", "--image", layout, os.environ["MINIFORGE"], "/opt/conda")
    call("umoci", "insert", "--image", layout, root, "/")
    path = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
    command = ["--config.cmd=python3", "--config.cmd=/probe.py"]
    call("umoci", "config", "--image", layout, f"--config.env={path}", "--config.env=FROM_IMAGE=yes", *command)
    call("skopeo", "copy", "--quiet", f"oci:{layout}", f"oci-archive:{directory}/image.tar")
    return directory / "image.tar"
