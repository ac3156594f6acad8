"""A Hydra application that writes a square, and the array task that computed it."""

import os
from pathlib import Path
from typing import Any

import hydra


def square(config: Any) -> None:
    Path(f"{config.x}.square").write_text(f"{config.x**2} {os.environ['SLURM_ARRAY_TASK_ID']}\n")


if __name__ == "__main__":
    hydra.main(version_base=None)(square)()
