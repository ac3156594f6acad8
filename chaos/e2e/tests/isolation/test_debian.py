"""A sandboxed tenant administers a real Debian image."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest

from cluster import TIMEOUT, Cluster
from services import call
from tenancy import Tenant, await_sandboxes, configure

CONTROL = "Package: greeter\nVersion: 1\nArchitecture: all\nMaintainer: Test <test@example.com>\nDescription: greets\n"
SCRIPT = """
    rm -f /etc/apt/sources.list.d/*; cp -r repository /srv/
    echo 'deb [trusted=yes] file:/srv/repository ./' >/etc/apt/sources.list
    (apt-get update && apt-get install -y greeter) >&2
    greeter
    useradd -m -G sudo ada; echo '%sudo ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/all
    su ada -c 'id -un; cat /etc/shadow || echo denied; sudo id -un; echo mine >~/note'
    stat -c %U /home/ada/note /var/lib/greeter
"""


def publish_package(tmp_path, directory):
    files = {
        "DEBIAN/control": CONTROL,
        "DEBIAN/postinst": "#!/bin/sh -e\nuseradd --system greeter\ninstall -d -o greeter /var/lib/greeter\n",
        "usr/bin/greeter": "#!/bin/sh\necho hello\n",
    }
    for name, text in files.items():
        (path := tmp_path / "package" / name).parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        path.chmod(0o755)
    (repository := directory / "repository").mkdir()
    call("dpkg-deb", "--build", tmp_path / "package", repository)
    call("sh", "-c", f"cd {repository} && dpkg-scanpackages . >Packages")
    return repository


@pytest.mark.parametrize("idmapped", ["true", "false"])
def test_apt_useradd_and_sudo_work(tmp_path, debian, idmapped):
    with Cluster() as cluster:
        cluster.add(*configure(cluster, workloads=f"idmapped_mounts = {idmapped}"))
        await_sandboxes(cluster)
        tenant = Tenant(cluster, "stranger")
        publish_package(tmp_path, tenant.project)
        seen = tenant.run(f"set -e; {SCRIPT} ping -c1 127.0.0.1 >/dev/null", "--image", debian).split()
        assert seen == ["hello", "ada", "denied", "root", "ada", "greeter"]
        assert tenant.run("command -v greeter || echo gone", "--image", debian) == "gone\n"


def test_the_manuals_ssh_server_lets_root_in(tmp_path, debian):
    manual = (Path(__file__).parents[4] / "docs/ssh.md").read_text()
    [recipe] = re.findall(r"--name box --detach -- sh -c \\\n +'(.*?)'\n```", manual, re.DOTALL)
    with Cluster() as cluster:
        cluster.add(*configure(cluster))
        await_sandboxes(cluster)
        tenant = Tenant(cluster, "stranger")
        call("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key := tmp_path / "key")
        shutil.copy(f"{key}.pub", tenant.project / "authorized_keys")
        lease = tenant.start(recipe, "--image", debian)
        cluster.prints(lease, "Server listening")
        proxy = f"ProxyCommand={cluster.binary} port-forward %h 2222 --stdio"
        options = ["-Fnone", "-i", key, "-o", proxy, "-oStrictHostKeyChecking=no", "-oUserKnownHostsFile=/dev/null"]
        argv = ["ssh", "-tt", *options, f"root@{lease}", "id -un; test -t 0"]
        done = subprocess.run(argv, env=tenant.env, input=b"", capture_output=True, timeout=TIMEOUT, check=False)
        assert (done.returncode, done.stdout.split()) == (0, [b"root"]), done.stderr
