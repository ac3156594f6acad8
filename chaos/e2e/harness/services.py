"""Third-party servers for the containers suite, on loopback: a registry with small images, and an S3 server."""

import json
import shutil
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from cluster import HOST, Arg, free_ports, wait

LOGIN = "reader:open sesame"
S3_KEY, S3_SECRET = "tenant", "made-up-s3-secret"


def call(*args: Arg) -> str:
    return subprocess.run(list(map(str, args)), check=True, stdout=subprocess.PIPE, text=True).stdout


def listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((HOST, port)) == 0


@contextmanager
def server(log: Path, port: int, *args: Arg) -> Iterator[None]:
    with log.open("w") as output:
        process = subprocess.Popen(list(map(str, args)), stdout=output, stderr=output, cwd=log.parent)
    try:
        wait(lambda: listens(port), f"{args[0]} to listen")
        yield
    finally:
        process.kill()
        process.wait()


@dataclass
class Registry:
    address: str
    storage: Path

    def push(self, layout: str, name: str, *flags: str) -> str:
        """Copies an image from an OCI layout, and returns its reference."""
        reference = f"{self.address}/{name}"
        target = ["--dest-tls-verify=false", f"--dest-creds={LOGIN}", f"oci:{layout}", f"docker://{reference}"]
        call("skopeo", "copy", "--quiet", *flags, *target)
        return reference


@contextmanager
def registry(
    directory: Path, private: bool, tls: tuple[Path, Path] | None = None, port: int = 0, bind: str = HOST
) -> Iterator[Registry]:
    """With a certificate and its key, it serves HTTPS."""
    # The port is reserved only while the iterator lives.
    ports = free_ports()
    port = port or next(ports)
    config: dict[str, object] = {
        "version": "0.1",
        "storage": {"filesystem": {"rootdirectory": str(directory / "storage")}},
        "http": {"addr": f"{bind}:{port}", "tls": tls and {"certificate": str(tls[0]), "key": str(tls[1])}},
    }
    if private:
        (directory / "htpasswd").write_text(call("htpasswd", "-Bbn", *LOGIN.split(":")))
        config["auth"] = {"htpasswd": {"realm": "test", "path": str(directory / "htpasswd")}}
    (directory / "config.yml").write_text(json.dumps(config))
    with server(directory / "log", port, "docker-registry", "serve", directory / "config.yml"):
        yield Registry(f"{HOST}:{port}", directory / "storage")


def build_image(directory: Path, marker: str, architecture: str | None = None) -> str:
    """Builds a BusyBox image whose /marker says `marker`, and returns its layout and tag.

    Its `torchrun` and `bash` stand in for the real ones, and run their arguments with `sh`.
    """
    root, image = directory / f"root-{marker}", f"{directory}/layout-{marker}:1"
    (root / "bin").mkdir(parents=True)
    shutil.copy("/bin/busybox", root / "bin")
    for applet in set(call("busybox", "--list").split()) - {"busybox"}:
        (root / "bin" / applet).symlink_to("busybox")
    for name in ("torchrun", "bash"):
        (root / "bin" / name).write_text('#!/bin/sh\nexec sh "$@"\n')
        (root / "bin" / name).chmod(0o755)
    (root / "marker").write_text(marker)
    call("umoci", "init", "--layout", image.removesuffix(":1"))
    call("umoci", "new", "--image", image)
    call("umoci", "insert", "--image", image, root, "/")
    flags = ["--architecture", architecture] if architecture else []
    call("umoci", "config", "--image", image, "--config.env", "FROM_IMAGE=yes", "--config.env", "PATH=/bin", *flags)
    return image


@contextmanager
def s3(directory: Path) -> Iterator[str]:
    """Yields the endpoint of a SeaweedFS that accepts only S3_KEY."""
    ports = free_ports()
    credentials = [{"accessKey": S3_KEY, "secretKey": S3_SECRET}]
    identity = {"name": "tenant", "credentials": credentials, "actions": ["Admin", "Read", "Write", "List"]}
    (directory / "s3.json").write_text(json.dumps({"identities": [identity]}))
    port = next(ports)
    flags = [f"-{part}.port{kind}={next(ports)}" for part in ("master", "volume", "filer") for kind in ("", ".grpc")]
    flags += [f"-s3.port={port}", f"-s3.port.grpc={next(ports)}", "-s3.port.iceberg=0", "-s3.config=s3.json"]
    flags += ["-master.telemetry=false", "-master.volumeSizeLimitMB=64", "-volume.max=100"]
    with server(directory / "log", port, "weed", "server", "-dir=.", f"-ip={HOST}", f"-ip.bind={HOST}", "-s3", *flags):
        yield f"http://{HOST}:{port}"
