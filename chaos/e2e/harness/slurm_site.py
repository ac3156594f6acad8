"""A cluster as a user of Slurm's commands sees it, whichever scheduler is behind them."""

import shlex
import subprocess
import sys
import uuid
from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import contextmanager

from cluster import TIMEOUT, Result
from slurm import Slurm


class Site(ABC):
    """Two nodes, n1 and n2, with 4 H100 each in the default partition `h100`, and a directory that all share."""

    # The interpreter that has the suite's packages, on the login node and in jobs.
    python: str

    @abstractmethod
    def login(self, script: str, timeout: float) -> Result:
        """Runs a Bash script in the shared directory, with Slurm's commands on PATH and no input. Thread-safe."""

    @abstractmethod
    def preempt(self, job_id: str) -> None:
        """Preempts a running job, with its warning signal and a grace period, and then frees its nodes again."""

    @abstractmethod
    def lose_node(self, name: str) -> None:
        """Kills a node without warning. It returns empty, so that a job that needs both nodes can continue."""

    def sh(self, script: str, timeout: float = TIMEOUT, directory: str | None = None) -> Result:
        """Runs a Bash script in a subdirectory of the shared directory, by default a fresh one."""
        name = shlex.quote(directory or uuid.uuid4().hex)
        return self.login(f"mkdir -p {name} && cd {name} || exit\n{script}", timeout)

    def read(self, path: str) -> str:
        """Returns a file's text, or nothing if it does not exist yet. The path is relative to the shared directory."""
        return self.login(f"cat {shlex.quote(path)}", TIMEOUT).stdout


class RealSite(Site):
    python = sys.executable

    def __init__(self, slurm: Slurm) -> None:
        self.slurm, self.shared = slurm, slurm.root / "shared"
        self.shared.mkdir()

    def login(self, script: str, timeout: float) -> Result:
        return subprocess.run(
            [*self.slurm.enter(), "env", "--default-signal", "bash", "-c", script],
            cwd=self.shared,
            env={**self.slurm.env, "HOME": str(self.shared), "USER": "root", "LANG": "C.UTF-8"},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=timeout,
            check=False,
        )

    def preempt(self, job_id: str) -> None:
        self.slurm.preempt(job_id)

    def lose_node(self, name: str) -> None:
        self.slurm.lose_node(name)


@contextmanager
def real_site(first_job_id: int = 1) -> Iterator[Site]:
    with Slurm(settings={"FirstJobId": first_job_id}) as slurm:
        yield RealSite(slurm)
