"""Installs the library in chaos/fake-cuda."""

import subprocess
from pathlib import Path

from fake_driver import FakeDriver

INSTALL = Path(__file__).resolve().parents[2] / "fake-cuda" / "install.sh"


class FakeCuda(FakeDriver):
    """A driver with both NVML and CUDA."""

    def __init__(self, directory: Path, count: int) -> None:
        super().__init__(directory, count)
        subprocess.run([INSTALL, directory], check=True)
