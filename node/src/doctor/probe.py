"""Prints what is installed of one library as a line of JSON, or null. Runs in the user's Python, 3.7 or newer."""

from __future__ import annotations

import ctypes
import json
import sys
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path


def pytorch() -> dict[str, object] | None:
    if not find_spec("torch"):
        return None
    torch = import_module("torch")
    return {"version": torch.__version__, "cuda": torch.version.cuda, "sees_gpu": torch.cuda.is_available()}


def tensorflow() -> dict[str, object] | None:
    if not find_spec("tensorflow"):
        return None
    tf = import_module("tensorflow")
    cuda = tf.sysconfig.get_build_info().get("cuda_version")
    return {"version": tf.__version__, "cuda": cuda, "sees_gpu": bool(tf.config.list_physical_devices("GPU"))}


def cudnn() -> dict[str, object] | None:
    # Frameworks prefer the copy in their environment to the system's.
    directories = [Path(entry, package, "lib") for entry in sys.path for package in ("nvidia/cudnn", "torch")]
    directories.append(Path(sys.prefix, "lib"))
    bundled = [str(path) for directory in directories for path in directory.glob("libcudnn.so.*")]
    for name in [*bundled, "libcudnn.so.9", "libcudnn.so.8", "libcudnn.so.7", "libcudnn.so"]:
        try:
            number = ctypes.CDLL(name).cudnnGetVersion()
        except OSError:
            if name in bundled:
                raise
            continue
        # 8.9.7 is 8907, but 9.1.0 is 90100.
        major, rest = divmod(number, 10000 if number >= 90000 else 1000)
        return {"version": f"{major}.{rest // 100}.{rest % 100}"}
    return None


if __name__ == "__main__":
    probe = {"pytorch": pytorch, "tensorflow": tensorflow, "cudnn": cudnn}[sys.argv[1]]
    # The prefix sets the result apart from whatever the library prints.
    print("\nholdfast-probe", json.dumps(probe()))
