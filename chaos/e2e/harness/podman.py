"""Podman with Docker's defaults, as the reference for what a container and its SSH server do. Needs root."""

import resource
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from cluster import Arg, wait
from services import call

# Docker's capabilities beyond Podman's, and the one that GPU users add.
CAPABILITIES = "AUDIT_WRITE,MKNOD,NET_RAW,SYS_PTRACE"
# An account beside root's, for which sshd ignores `signal` requests.
USER = "renter"


@dataclass
class Podman:
    """Keeps its images in `root`. Use it in a network namespace of your own, where it makes its bridge."""

    root: Path

    def argv(self, *args: Arg) -> list[str]:
        directories = [f"--{name}={self.root / name}" for name in ("root", "runroot", "tmpdir", "network-config-dir")]
        backends = ["--runtime=runc", "--cgroup-manager=cgroupfs", "--events-backend=none"]
        backends += ["--storage-driver=overlay", "--storage-opt=overlay.skip_mount_home=true"]
        return ["podman", *directories, *backends, *map(str, args)]

    def load(self, archive: Path) -> str:
        return call(*self.argv("pull", "--quiet", f"oci-archive:{archive}")).strip()

    def run_argv(self, *args: Arg) -> list[str]:
        # Podman's defaults may exceed the hard limits, which root in a container cannot raise.
        flags = [f"--ulimit=nofile={resource.getrlimit(resource.RLIMIT_NOFILE)[1]}", "--ulimit=nproc=4096"]
        flags += ["--rm", "--http-proxy=false", "--cgroupns=private", f"--cap-add={CAPABILITIES}"]
        return self.argv("run", *flags, *args)

    @contextmanager
    def sshd(self, image: str, *flags: Arg) -> Iterator[Path]:
        """Runs the image's SSH server, and yields a client configuration in which it is called `box`."""
        call("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key := self.root / "key")
        script = f"""
            mkdir -p /run/sshd
            useradd --create-home --password '*' {USER}
            echo '{key.with_suffix(".pub").read_text()}' >/etc/ssh/keys
            exec /usr/sbin/sshd -D -o AuthorizedKeysFile=/etc/ssh/keys
        """
        container = call(*self.run_argv("--detach", *flags, image, "sh", "-ec", script)).strip()
        try:
            address = call(*self.argv("inspect", "--format={{.NetworkSettings.IPAddress}}", container)).strip()
            (config := self.root / "config").write_text(
                f"Host box\nHostName {address}\nUser root\nIdentityFile {key}\n"
                f"UserKnownHostsFile {self.root}/known_hosts\nStrictHostKeyChecking accept-new\n"
            )
            login = ["ssh", "-F", str(config), "box", "true"]
            wait(lambda: subprocess.run(login, capture_output=True, check=False).returncode == 0, "sshd")
            yield config
        finally:
            call(*self.argv("rm", "--force", "--time=0", container))
