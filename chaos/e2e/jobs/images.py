"""A batch job: writes a PNG file for each number, and skips those that exist.

usage: images.py RECORDS

It lists each finished image in RECORDS/written. It ends after the number in RECORDS/count, once that file exists.
"""

import itertools
import os
import random
import struct
import sys
import time
import zlib
from pathlib import Path

SIDE = 96


def render(number: int) -> bytes:
    def chunk(kind: bytes, data: bytes) -> bytes:
        return struct.pack(">I", len(data)) + kind + data + struct.pack(">I", zlib.crc32(kind + data))

    rng = random.Random(number)
    rows = b"".join(b"\0" + rng.randbytes(3 * SIDE) for _ in range(SIDE))
    header = struct.pack(">IIBBBBB", SIDE, SIDE, 8, 2, 0, 0, 0)
    return b"\x89PNG\r\n\x1a\n" + chunk(b"IHDR", header) + chunk(b"IDAT", zlib.compress(rows)) + chunk(b"IEND", b"")


def main(records: Path) -> None:
    attempt = f"{os.environ['HOLDFAST_EPOCH']} {os.environ['HOLDFAST_ATTEMPT']}"
    with (records / "written").open("a", buffering=1) as written:
        for number in itertools.count():
            if (records / "count").exists() and number >= int((records / "count").read_text()):
                return
            if not (path := Path(f"out/{number:05}.png")).exists():
                path.write_bytes(render(number))
                written.write(f"{attempt} {number} {time.time()}\n")
                time.sleep(0.1)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
