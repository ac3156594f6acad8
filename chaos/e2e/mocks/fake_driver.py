"""Installs and controls the library in chaos/fake-nvml."""

import subprocess
from pathlib import Path


class FakeDriver:
    """The driver of one host with `count` H100s. Start the node with `env`."""

    def __init__(self, directory: Path, count: int, *compiler_flags: str) -> None:
        install = Path(__file__).resolve().parents[2] / "fake-nvml" / "install.sh"
        subprocess.run([install, directory, str(count), *compiler_flags], check=True)
        self.state = directory / "gpus.txt"
        self.env = {"LD_LIBRARY_PATH": str(directory)}

    def inject(self, *lines: str) -> None:
        with self.state.open("a") as state:
            state.write("".join(f"{line}\n" for line in lines))
