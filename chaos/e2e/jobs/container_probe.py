"""Prints what a program finds in its container, as one JSON object of facts. Run it as root in a Debian image."""

import getpass
import grp
import io
import json
import os
import pwd
import re
import resource
import signal
import socket
import stat
import subprocess
import sys
import tarfile
import tempfile
import termios
from collections.abc import Callable, Iterator
from pathlib import Path

Facts = Iterator[tuple[str, object]]
# Their values differ between any two containers or sessions.
UNIQUE_VARIABLES = {"HOSTNAME", "SSH_AUTH_SOCK", "SSH_CLIENT", "SSH_CONNECTION", "SSH_TTY", "_"}
DIRECTORIES = ["/", "/tmp", "/var/tmp", "/run", "/dev", "/dev/shm", "/dev/pts", "/dev/mqueue", "/proc", "/sys"]
LIMIT_FILES = ["memory.max", "memory/memory.limit_in_bytes", "cpu.max", "cpu/cpu.cfs_quota_us", "cpu/cpu.cfs_period_us"]
COMMANDS = {
    "umask": "umask",
    "nproc": "OMP_NUM_THREADS= nproc",
    "memory": "grep MemTotal /proc/meminfo",
    "cgroup": "cut -d: -f3 /proc/self/cgroup | sort -u",
    "cgroup is read-only": "mkdir /sys/fs/cgroup/memory/child",
    "useradd": "useradd -m guest; su - guest -c 'id -un; pwd'; userdel -r guest",
    "sudo": "sudo -u nobody id -un; sudo -i sh -c 'test $HOME = ~root && echo one home'",
    "setuid in /tmp": "cp /usr/bin/id /tmp/id; chmod u+s /tmp/id; sudo -u nobody /tmp/id -u; rm /tmp/id",
    "/var/tmp is not /tmp": "test ! /tmp -ef /var/tmp",
    "image's /tmp": "cat /tmp/built",
    "image's start-up files": "cat ~/.profile ~/.bashrc | sha256sum",
    "image's cache": 'cat "${XDG_CACHE_HOME:-$HOME/.cache}/huggingface/hub/model" ~/.cache/huggingface/hub/model',
    "image's cache is writable": 'touch "${XDG_CACHE_HOME:-$HOME/.cache}/huggingface/hub/lock"',
    "image's data": "cat ~/nltk_data/words /root/nltk_data/words",
    "conda": "/opt/conda/bin/conda --version",
    "mknod": "mknod /tmp/zero c 1 5 && rm /tmp/zero",
    "sparse file": "truncate -s 1T ~/sparse && fallocate --punch-hole -l 1T ~/sparse && rm ~/sparse",
    "fallocate": "fallocate -l 1M ~/allocated && rm ~/allocated",
    "mount": "mount -t tmpfs none /mnt",
    "unshare": "unshare --user true",
    "raw socket": "python3 -c 'import socket; socket.socket(socket.AF_INET, socket.SOCK_RAW, 1)'",
    "low port": "python3 -c 'import socket; socket.socket().bind((\"\", 80))'",
    "pty": "script -qec 'test -c $(tty)' /dev/null </dev/null",
    "process substitution": "bash -c 'cat <(echo read)'",
    "reopened stdout": "echo text >/dev/stdout",
    "mtab": "grep -c ' /proc proc' /etc/mtab",
    "df": "df / /tmp ~ >/dev/null",
    "ps": "ps -o comm= -p $$",
    "pid 1": "test -r /proc/1/status",
    "oom score": "cat /proc/self/oom_score_adj",
    "/etc/hostname": 'test "$(cat /etc/hostname)" = "$(hostname)"',
    "hostname -i": 'test "$(hostname -i)" = "$(hostname -I | cut -d " " -f 1)"',
    "hostname -f": 'test "$(hostname -f)" = "$(hostname)"',
    "interfaces": "ip -o -4 address | awk '{ print $2 }'",
    "default route": "ip route show default | grep -o 'dev [a-z0-9]*'",
    "hosts is writable": "test -w /etc/hosts -a -w /etc/resolv.conf",
}


def shell(script: str) -> str:
    done = subprocess.run(["sh", "-c", script], capture_output=True, text=True, check=False)
    return done.stdout.strip() + (" (fails)" if done.returncode else "")


def attempt(read: Callable[[], object]) -> object:
    try:
        return read()
    except (OSError, termios.error) as error:
        return type(error).__name__


def variables() -> Facts:
    for name, value in os.environ.items():
        yield name, "set" if name in UNIQUE_VARIABLES else value


def user() -> Facts:
    account = pwd.getpwuid(os.getuid())
    yield "name", (getpass.getuser(), account.pw_name, account.pw_shell)
    yield "groups", sorted({grp.getgrgid(gid).gr_name for gid in [os.getgid(), *os.getgroups()]})
    yield "one home", account.pw_dir == os.environ["HOME"]
    yield "owns its home", Path.home().stat().st_uid == os.getuid()


def mounts() -> Facts:
    flags = {"ro": os.ST_RDONLY, "nosuid": os.ST_NOSUID, "noexec": os.ST_NOEXEC}
    for path in DIRECTORIES:
        yield f"{path} mode", oct(stat.S_IMODE(Path(path).stat().st_mode))
        yield f"{path} flags", [name for name, flag in flags.items() if os.statvfs(path).f_flag & flag]
    yield "/dev/shm size", os.statvfs("/dev/shm").f_blocks


def devices() -> Facts:
    for path in Path("/dev").iterdir():
        yield path.name, stat.filemode(path.lstat().st_mode)


def cgroup() -> Facts:
    for name in LIMIT_FILES:
        yield name, attempt(Path("/sys/fs/cgroup", name).read_text)


def limits() -> Facts:
    for name in dir(resource):
        if name.startswith("RLIMIT_"):
            yield name.removeprefix("RLIMIT_"), resource.getrlimit(getattr(resource, name))


def status() -> Facts:
    # A child, because Python changes its own signals.
    lines = subprocess.check_output(["cat", "/proc/self/status"], text=True)
    yield from re.findall(r"^(Cap\w+|NoNewPrivs|Seccomp):\s+(\w+)", lines, re.MULTILINE)
    for name, mask in re.findall(r"^(SigBlk|SigIgn):\s+(\w+)", lines, re.MULTILINE):
        yield name, [number.name for number in signal.Signals if int(mask, 16) >> (number - 1) & 1]


def names() -> Facts:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp:
        # This sends nothing.
        udp.connect(("192.0.2.1", 9))
        own = udp.getsockname()[0]
    yield "own address", socket.gethostbyname(socket.gethostname()) == own
    yield "reverse lookup", attempt(lambda: socket.gethostbyaddr(own)[0] == socket.gethostname())
    yield "localhost", socket.gethostbyname("localhost")


def terminal() -> Facts:
    yield "streams", [os.isatty(fd) for fd in range(3)]
    if os.isatty(0):
        yield "name", re.sub(r"\d+", "N", os.ttyname(0))
        yield "SSH_TTY", os.environ.get("SSH_TTY") == os.ttyname(0)
        yield "is in the foreground", attempt(lambda: os.tcgetpgrp(0) == os.getpgrp())
        yield "/dev/tty", attempt(lambda: os.close(os.open("/dev/tty", os.O_RDWR)))


def debuggers() -> Facts:
    # Another user's process needs the same capability as a sibling under Yama.
    program = "import time\ndef train():\n print(flush=True)\n time.sleep(60)\ntrain()"
    with subprocess.Popen([sys.executable, "-c", program], user="nobody", stdout=subprocess.PIPE) as target:
        assert target.stdout and target.stdout.readline()
        yield "py-spy", shell(f"py-spy dump --pid {target.pid} | grep -o train\\ ")
        yield "gdb", shell(f"gdb -batch -p {target.pid} -ex 'info inferiors' | grep -c '[*] 1.*process {target.pid}'")
        target.kill()


def owners() -> Facts:
    for uid, gid in [(1000, 100), (65536, 0), (1_234_567_890, 1_234_500_513), (2**31, 2**32 - 2)]:
        packed = io.BytesIO()
        with tarfile.open(fileobj=packed, mode="w") as archive:
            for name, kind in [("d", tarfile.DIRTYPE), ("d/file", tarfile.REGTYPE), ("d/link", tarfile.SYMTYPE)]:
                member = tarfile.TarInfo(name)
                member.type, member.uid, member.gid, member.linkname = kind, uid, gid, "file"
                archive.addfile(member)
        with tempfile.TemporaryDirectory() as directory:
            done = subprocess.run(["tar", "x", "-C", directory], input=packed.getvalue(), check=False)
            yield f"tar x of {uid}", done.returncode
            yield f"owner {uid}", Path(directory, "d/file").stat().st_uid


def commands() -> Facts:
    for name, script in COMMANDS.items():
        yield name, shell(script)


if __name__ == "__main__":
    groups = [variables, user, mounts, devices, cgroup, limits, status, names, terminal, debuggers, owners, commands]
    print("FACTS", json.dumps({f"{group.__name__}: {name}": fact for group in groups for name, fact in group()}))
