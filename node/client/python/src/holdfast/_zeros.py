"""Keeps the holes of sparse files off the network and the disk."""

import os
import struct
from collections.abc import Iterator
from typing import IO

# A body in this content coding is a sequence of frames: the number of zeros, the number of data bytes, and that data.
CODING = "holdfast-zeros"
HEADER = struct.Struct("<II")
BLOCK_BYTES = 64 << 10


def is_hole(data: bytes) -> bool:
    return data[:1] == b"\0" and data == bytes(len(data))


def decode(body: IO[bytes]) -> Iterator[bytes]:
    while len(header := body.read(HEADER.size)) == HEADER.size:
        zeros, data = HEADER.unpack(header)
        for start in range(0, zeros, BLOCK_BYTES):
            yield bytes(min(BLOCK_BYTES, zeros - start))
        yield body.read(data)


def copy_sparse(source: IO[bytes], target: IO[bytes]) -> None:
    while block := source.read(BLOCK_BYTES):
        if is_hole(block):
            target.seek(len(block), os.SEEK_CUR)
        else:
            target.write(block)
    target.truncate()
