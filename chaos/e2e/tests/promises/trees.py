"""Generates trees that cost far more than their data. Also runs in a sandbox, so it imports only the standard library.

usage: trees.py DIRECTORY SEED SIZE IS_EXTREME SHAPE...
"""

import os
import random
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

SHAPES = ("deep", "wide", "empty", "linked", "sparse")
HOLE_BYTES_PER_ENTRY = 32 << 10


def generate(shape: str, seed: int, size: int, is_extreme: int) -> Iterator[tuple[tuple[str, ...], str, str, Any]]:
    """Yields about `size` entries, counting implied directories, as (directories, name, kind, argument).

    The paths of an extreme tree may be longer or deeper than the CLI can read.
    """
    rng = random.Random(f"{shape}{seed}")
    if shape == "deep":
        # Volumes hold 254 levels. One chain is enough to exceed that, within any quota.
        depth = min(size, rng.randint(255, 300) if is_extreme and seed % 2 else rng.randint(80, 250))
        for chain in range(1 if depth > 254 else size // depth):
            yield (str(chain), *"d" * (depth - 1)), "f", "file", 0
    elif shape == "wide":
        for number in range(size):
            yield (), str(number).ljust(rng.randint(100, 255), "w"), "file", 0
    elif shape == "empty":
        for number in range(size):
            yield (str(number // 50),), str(number), rng.choice(["file", "directory"]), 0
    elif shape == "linked":
        yield ("l" * 255,) * (250 if is_extreme else 3), "original", "file", 0
        for number in range(size):
            yield (), f"s{number}", "symlink", rng.randbytes(rng.randint(500, 2000)).hex()
        for number in range(2 * size):
            yield (), f"z{number}", "link", None
    elif shape == "sparse":
        for number in range(count := rng.randint(1, 4)):
            yield (), str(number), "file", size * HOLE_BYTES_PER_ENTRY // count


def descend(top: int, names: Sequence[str]) -> int:
    """Creates and opens a directory, whose path may exceed PATH_MAX."""
    directory = os.dup(top)
    for name in names:
        if not os.access(name, os.F_OK, dir_fd=directory):
            os.mkdir(name, dir_fd=directory)
        directory, parent = os.open(name, os.O_RDONLY, dir_fd=directory), directory
        os.close(parent)
    return directory


def create(path: Path, seed: int, size: int, is_extreme: int, shapes: Sequence[str]) -> None:
    path.mkdir(parents=True, exist_ok=True)
    top, rng, original = os.open(path, os.O_RDONLY), random.Random(seed), None
    for shape in shapes:
        for parents, name, kind, argument in generate(shape, seed, size, is_extreme):
            directory = descend(top, (shape, *parents))
            if kind == "directory":
                os.mkdir(name, dir_fd=directory)
            elif kind == "symlink":
                os.symlink(argument, name, dir_fd=directory)
            elif kind == "link":
                os.link("original", name, src_dir_fd=original, dst_dir_fd=directory)
            else:
                file = os.open(name, os.O_CREAT | os.O_WRONLY, 0o644, dir_fd=directory)
                os.ftruncate(file, argument)
                if argument:
                    os.pwrite(file, rng.randbytes(100), rng.randrange(argument - 100))
                os.close(file)
            if name == "original":
                original = directory
            else:
                os.close(directory)
    for directory in filter(None, (top, original)):
        os.close(directory)


if __name__ == "__main__":
    create(Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3]), int(sys.argv[4]), sys.argv[5:])
