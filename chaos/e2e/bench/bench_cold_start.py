"""Serves an image of 2 GiB and a model on loopback, and runs `holdfast bench cold-start` against them. Needs root.

usage: HOLDFAST=target/release/holdfast MODEL=small.gguf \\
    chaos/e2e/python.sh chaos/e2e/bench/bench_cold_start.py DIRECTORY [FLAG...]

Requires podman, and llama-server from conda-forge and docker-registry, which the `serving` and `containers` suites
install. The image is built once, into a registry in DIRECTORY. The flags go to the benchmark.
"""

import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Iterator
from pathlib import Path

from origins import serve
from services import Registry, call, registry

IMAGE_BYTES = 2 << 30
# As in an engine's real image: a small base, one large layer, and several of libraries.
FILLER_LAYERS = 4
NAME = "bench/llama:1"


def files(*roots: Path) -> Iterator[Path]:
    return (path for root in roots for path in sorted(root.rglob("*")) if path.is_file() and not path.is_symlink())


def build(directory: Path, target: Registry) -> None:
    """Layers: a shell with its libraries, llama.cpp's conda environment, and this machine's libraries as filler."""
    image, archive = f"{directory}/layout:1", directory / "layer.tar"
    call("umoci", "init", "--layout", directory / "layout")
    call("umoci", "new", "--image", image)

    def add(members: dict[Path, str], dereference: bool = False) -> int:
        with tarfile.open(archive, "w", dereference=dereference) as layer:
            for path, name in members.items():
                layer.add(path, name)
        call("umoci", "raw", "add-layer", "--image", image, archive)
        return archive.stat().st_size

    server = Path(shutil.which("llama-server") or sys.exit("llama-server is not on PATH")).resolve()
    programs, conda = [Path("/bin/sh"), Path("/bin/date")], server.parents[1]
    libraries = {Path(word) for word in call("ldd", server, *programs).split() if word.startswith("/lib")}
    size = add({path: str(path) for path in [*programs, *sorted(libraries)]}, dereference=True)
    size += add({conda: "opt/llama"})
    filler = files(Path("/usr/lib"), Path("/usr/share"))
    for left in range(FILLER_LAYERS, 0, -1):
        members, wanted = {}, (IMAGE_BYTES - size) // left
        while wanted > 0:
            path = next(filler)
            members[path] = f"opt/libraries{path}"
            wanted -= path.stat().st_size + 1024
        size += add(members)
    call("umoci", "config", "--image", image, "--config.env=PATH=/opt/llama/bin:/bin")
    target.push(image, NAME)
    packed = sum(path.stat().st_size for path in files(target.storage))
    print(f"image: {size >> 20} MiB, {packed >> 20} MiB compressed", flush=True)


def main() -> None:
    directory, flags = Path(sys.argv[1]).resolve(), sys.argv[2:]
    directory.mkdir(exist_ok=True)
    with registry(directory, private=False) as images, serve() as hub:
        if not any(images.storage.rglob("tags")):
            with tempfile.TemporaryDirectory(dir=directory) as scratch:
                build(Path(scratch), images)
        # Under this name, earlier releases download it too.
        hub.commit({"config.json": b"{}", "model.bin": Path(os.environ["MODEL"]).read_bytes()}, hub)
        origins = [f"--image={images.address}/{NAME}", f"--hub={hub.url}", "--model=lab/tiny", "--file=model.bin"]
        done = subprocess.run([os.environ["HOLDFAST"], "bench", "cold-start", *origins, *flags], check=False)
        sys.exit(done.returncode)


if __name__ == "__main__":
    main()
