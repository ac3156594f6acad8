"""Lets a test decide how far a job gets. The jobs themselves know nothing about Holdfast."""

import os
import time
from pathlib import Path

STEPS = 12
SAVE_EVERY = 3


def begin_step(done: int) -> None:
    """Blocks while the file STEP_LIMIT allows no further step."""
    print(f"after step {done}.")
    while done >= int(Path(os.environ["STEP_LIMIT"]).read_text() or 0):
        time.sleep(0.1)
