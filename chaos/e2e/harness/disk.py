"""A node's own disk, which loses unflushed writes in a power cut. Killing processes would keep them. Needs root."""

import fcntl
import os
import random
import struct
import subprocess
import time
import uuid
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

EXT4_IOC_SHUTDOWN = 0x8004587D
EXT4_GOING_FLAGS_NOLOGFLUSH = 2
# Seconds. Only a failing test waits this long.
TIMEOUT = 60


def run(*command: str | Path) -> str:
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout.strip()


def poll(condition: Callable[[], bool], what: str) -> None:
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"timed out waiting for {what}")
        time.sleep(0.01)


class Disk:
    """An ext4 file system on a loop device, mounted at `path`.

    Each boot is a mount namespace with a boot ID of its own, on the machine that the command prefix `machine` enters.
    """

    def __init__(self, path: Path, mib: int, machine: Sequence[str] = ()) -> None:
        self.path, self.machine = path, machine
        self.image = path.with_name(f"{path.name}.img")
        with self.image.open("wb") as image:
            image.truncate(mib << 20)
        run("mkfs.ext4", "-q", "-b4096", "-m0", "-E", "lazy_itable_init,lazy_journal_init,nodiscard", self.image)
        self.mount()
        (path / "lost+found").rmdir()
        path.chmod(0o700)
        run("sync", "--file-system", path)

    @property
    def enter(self) -> tuple[str, ...]:
        """The command prefix that runs a program in the present boot."""
        return (*self.machine, "nsenter", f"--target={self.boot.pid}", "--mount")

    def mount(self) -> None:
        self.path.mkdir(exist_ok=True)
        run("mount", "-o", "loop,noinit_itable", self.image, self.path)
        self.device = Path(run("findmnt", "--noheadings", "--output=SOURCE", self.path))
        (boot_id := self.image.with_suffix(".boot_id")).write_text(f"{uuid.uuid4()}\n")
        # A machine with its own mount namespace does not see the mount above.
        script = f"""mountpoint -q {self.path} || mount {self.device} {self.path}
            mount --bind {boot_id} /proc/sys/kernel/random/boot_id; exec sleep infinity"""
        self.boot = subprocess.Popen([*self.machine, "unshare", "--mount", "sh", "-ec", script])
        poll(lambda: Path(f"/proc/{self.boot.pid}/comm").read_text() == "sleep\n", "the boot")

    def has_process(self, pid: int) -> bool:
        """Whether a process runs in the present boot's mount namespace."""
        with suppress(OSError):
            return Path(f"/proc/{pid}/ns/mnt").samefile(f"/proc/{self.boot.pid}/ns/mnt")
        return False

    def cut(self) -> None:
        """Shuts the file system down without flushing its journal or any data."""
        # Any fsync commits the journal, and with it the names of files whose data is still in memory. Half of the
        # cuts follow one and leave empty files. The others lose recent names and renames too.
        if follows_commit := random.random() < 0.5:
            unnamed = os.open(self.path, os.O_TMPFILE | os.O_WRONLY)
            os.fsync(unnamed)
            os.close(unnamed)
        top = os.open(self.path, os.O_RDONLY)
        fcntl.ioctl(top, EXT4_IOC_SHUTDOWN, struct.pack("I", EXT4_GOING_FLAGS_NOLOGFLUSH))
        os.close(top)
        print(f"{time.time():.3f} power cut of {self.path.name}{', after a journal commit' * follows_commit}")

    def unmount(self) -> None:
        self.boot.kill()
        self.boot.wait()
        run("umount", "--lazy", self.path)
        # Newer mount namespaces, also those of other clusters, have copies of the mount. This detaches them.
        self.path.rmdir()

    def reboot(self) -> None:
        """Mounts the file system again, with a new boot ID. The processes that used it must have been killed."""

        def is_released() -> bool:
            with suppress(OSError):
                return Path("/sys/block", self.device.name, "loop/backing_file").read_text() != f"{self.image}\n"
            return True

        self.unmount()
        # Until then, a mount would get the same file system, with its page cache.
        poll(is_released, f"the release of {self.device}")
        self.mount()
