"""A sandboxed tenant administers a real Debian image."""

import os

import pytest

from cluster import Cluster
from services import call
from tenancy import Tenant, await_sandboxes, configure

CONTROL = "Package: greeter\nVersion: 1\nArchitecture: all\nMaintainer: Test <test@example.com>\nDescription: greets\n"
SCRIPT = """
    rm /etc/apt/sources.list; cp -r repository /srv/
    echo 'deb [trusted=yes] file:/srv/repository ./' >/etc/apt/sources.list
    (apt-get update && apt-get install -y greeter) >&2
    greeter
    useradd -m -G sudo ada; echo '%sudo ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/all
    su ada -c 'id -un; cat /etc/shadow || echo denied; sudo id -un; echo mine >~/note'
    stat -c %U /home/ada/note /var/lib/greeter
    ping -c1 127.0.0.1 >/dev/null
"""


@pytest.mark.parametrize("idmapped", ["true", "false"])
def test_apt_useradd_and_sudo_work(tmp_path, idmapped):
    layout = f"{tmp_path}/layout:1"
    call("umoci", "init", "--layout", tmp_path / "layout")
    call("umoci", "new", "--image", layout)
    call("umoci", "raw", "add-layer", "--image", layout, os.environ["DEBIAN_ROOT"])
    call("skopeo", "copy", "--quiet", f"oci:{layout}", f"oci-archive:{tmp_path}/debian.tar")
    files = {
        "DEBIAN/control": CONTROL,
        "DEBIAN/postinst": "#!/bin/sh -e\nuseradd --system greeter\ninstall -d -o greeter /var/lib/greeter\n",
        "usr/bin/greeter": "#!/bin/sh\necho hello\n",
    }
    for name, text in files.items():
        (path := tmp_path / "package" / name).parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        path.chmod(0o755)
    with Cluster() as cluster:
        cluster.add(*configure(cluster, workloads=f"idmapped_mounts = {idmapped}"))
        await_sandboxes(cluster)
        tenant = Tenant(cluster, "stranger")
        (repository := tenant.project / "repository").mkdir()
        call("dpkg-deb", "--build", tmp_path / "package", repository)
        call("sh", "-c", f"cd {repository} && dpkg-scanpackages . >Packages")
        seen = tenant.run(f"set -e; {SCRIPT}", "--image", tmp_path / "debian.tar").split()
        assert seen == ["hello", "ada", "denied", "root", "ada", "greeter"]
        assert tenant.run("command -v greeter || echo gone", "--image", tmp_path / "debian.tar") == "gone\n"
