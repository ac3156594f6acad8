"""Does to a directory what a test orders, and journals each result outside the cluster.

usage: filer.py RECORDS DIRECTORY

Each start has a file of one name in RECORDS/orders and RECORDS/journal. Line N of the journal follows order N.
"""

import hashlib
import json
import mmap
import os
import random
import shutil
import stat
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

Line = dict[str, Any]


def digest(path: Path) -> str:
    data = path.read_bytes()
    return f"{hashlib.sha256(data).hexdigest()[:16]}, {data.count(bytes(4096))} pages of zeros"


def describe(path: Path, reads: bool) -> Line:
    """Opens the file only if it `reads`."""
    found = path.lstat()
    if stat.S_ISLNK(found.st_mode):
        return {"target": str(path.readlink()), "mtime": found.st_mtime_ns}
    attributes = {name: os.getxattr(path, name).decode() for name in os.listxattr(path) if name.startswith("user.")}
    described = {"mode": stat.S_IMODE(found.st_mode), "mtime": found.st_mtime_ns, "attributes": attributes}
    if stat.S_ISREG(found.st_mode):
        described |= {"size": found.st_size, "links": found.st_nlink} | ({"content": digest(path)} if reads else {})
    return described


def scan(top: Path, reads: bool) -> dict[str, Line]:
    paths = (Path(parent, name) for parent, directories, files in os.walk(top) for name in directories + files)
    return {str(path.relative_to(top)): describe(path, reads) for path in paths}


def use_descriptor(order: Line, path: Path) -> str | None:
    flags = {"create": os.O_CREAT | os.O_EXCL, "empty": os.O_TRUNC, "append": os.O_APPEND}.get(order["op"], 0)
    access = os.O_RDONLY if order["op"] in ("map", "fsync") else os.O_RDWR
    content = order.get("content", [0, 0])
    data = Path(content).read_bytes() if isinstance(content, str) else random.Random(content[0]).randbytes(content[1])
    file = os.open(path, flags | access, 0o644)
    try:
        match order["op"]:
            case "append":
                os.write(file, data)
            case "write":
                os.pwrite(file, data, order["offset"])
            case "store":
                with mmap.mmap(file, 0) as mapped:
                    mapped[order["offset"] : order["offset"] + len(data)] = data
            case "map":
                with mmap.mmap(file, 0, prot=mmap.PROT_READ) as mapped:
                    return hashlib.sha256(mapped).hexdigest()[:16]
            case "fsync":
                os.fsync(file)
    finally:
        os.close(file)
    return None


def perform(order: Line, records: Path) -> object:
    path = Path(order.get("path", ""))
    match order["op"]:
        case "scan":
            return scan(Path(), order["reads"])
        case "read":
            return digest(path)
        case "copy":
            shutil.copyfile(path, records / "copies" / order["name"])
        case "exec":
            return subprocess.check_output(["echo", "ran"], executable=path.absolute(), text=True)
        case "commit":
            # On ext4, any fsync of a changed file commits all earlier names and modes, but no other file's data.
            with Path("../commits").open("ab", buffering=0) as file:
                file.write(b".")
                os.fsync(file)
        case "mkdir":
            path.mkdir()
        case "symlink":
            path.symlink_to(order["target"])
        case "link":
            os.link(path, order["to"])
        case "rename":
            path.rename(order["to"])
        case "remove":
            path.unlink()
        case "truncate":
            os.truncate(path, order["size"])
        case "chmod":
            path.chmod(order["mode"])
        case "touch":
            os.utime(path, ns=(order["mtime"], order["mtime"]))
        case "label":
            os.setxattr(path, order["name"], order["value"].encode())
        case "exit":
            sys.exit()
        case _:
            return use_descriptor(order, path)
    return None


def main(records: Path, top: Path) -> None:
    os.umask(0o022)
    top.mkdir(parents=True, exist_ok=True)
    os.chdir(top)
    name = str(time.time_ns())
    with (records / "orders" / name).open("a+") as orders, (records / "journal" / name).open("w", 1) as journal:
        print(json.dumps({"name": name}), file=journal)
        while True:
            line = orders.readline()
            while not line.endswith("\n"):
                time.sleep(0.02)
                line += orders.readline()
            order, began = json.loads(line), time.time_ns()
            try:
                result = {"result": perform(order, records)}
                # The model knows which times must change, but not to what.
                result["mtimes"] = [os.lstat(path).st_mtime_ns for path in order.get("stamps", [])]
            except (OSError, ValueError, subprocess.CalledProcessError) as error:
                result = {"error": str(error)}
            print(json.dumps({"began": began, "ended": time.time_ns(), **result}), file=journal)


if __name__ == "__main__":
    main(Path(sys.argv[1]), Path(sys.argv[2]))
