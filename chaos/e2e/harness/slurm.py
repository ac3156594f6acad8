"""A private cluster of Debian's Slurm on loopback. Needs root, and `need_slurm` of lib/slurm.sh.

with Slurm(nodes=["n1", "n2"], gpus=4) as slurm:
    print(slurm.call("srun", "--nodes=2", "hostname"))
"""

import os
import shutil
import signal
import socket
import stat
import subprocess
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Self

from cluster import HOST, TIMEOUT, Arg, free_ports, processes, wait

MODEL = "h100"
LOGIN = "login"
# Seconds from a preemption's signal to the job's end.
GRACE_TIME = 20
EAGER = "batch_sched_delay=0,sched_min_interval=0,sched_interval=1,bf_interval=1,default_queue_depth=1000"
BOOT = """set -e
mount --bind "$1/hosts" /etc/hosts
hostname "$2"
# Snakemake unsets SLURM_CONF. Slurm then looks in these two places, which must not lead to the host's own cluster.
[[ ! -d /etc/slurm ]] || mount -t tmpfs tmpfs /etc/slurm
mount -t tmpfs tmpfs /run
mkdir /run/slurm
ln -s "$1" /run/slurm/conf
# Not the last command, so the shell stays as PID 1 and reaps orphans. Slurm takes a zombie for a running task.
"${@:3}"
exit
"""


class Slurm:
    """munged, slurmctld, a slurmd for each node, and with `accounting` also slurmdbd and MariaDB.

    Each daemon has its own hostname and PID namespace, so the nodes' names resolve and no job outlives its node.
    `settings` replace those of slurm.conf.
    """

    def __init__(
        self,
        nodes: Sequence[str] = ("n1", "n2"),
        gpus: int = 4,
        cpus: int = 16,
        memory_mb: int = 64000,
        accounting: bool = True,
        settings: Mapping[str, Arg] | None = None,
    ) -> None:
        self.nodes, self.gpus, self.cpus, self.memory_mb = nodes, gpus, cpus, memory_mb
        self.accounting, self.settings = accounting, settings or {}
        self.cleanup = ExitStack()
        self.ports = free_ports()
        self.daemons: dict[str, subprocess.Popen[bytes]] = {}

    def __enter__(self) -> Self:
        with ExitStack() as self.cleanup:
            self.root = Path(self.cleanup.enter_context(tempfile.TemporaryDirectory(prefix="slurm-")))
            self.env = {
                "PATH": f"{os.environ['REAL_SLURM_PATH']}:{os.environ['PATH']}",
                "SLURM_CONF": str(self.root / "slurm.conf"),
            }
            self.boot()
            self.cleanup = self.cleanup.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self.cleanup.close()

    def boot(self) -> None:
        root, controller_port, accounting_port = self.root, next(self.ports), next(self.ports)
        (root / "hosts").write_text(f"{HOST} localhost {LOGIN} {' '.join(self.nodes)}\n")
        self.configure(controller_port, accounting_port)
        (root / "munge.key").touch(0o600)
        (root / "munge.key").write_bytes(os.urandom(128))
        files = [f"--{kind}-file={root}/munge.{kind}" for kind in ("key", "pid", "seed")]
        self.start("munged", "munged", "--foreground", "--force", f"--socket={root}/munge", *files)
        self.await_socket("munged", root / "munge")
        if self.accounting:
            self.start_accounting(accounting_port)
        self.start("slurmctld", "slurmctld", "-D")
        self.await_socket("slurmctld", controller_port)
        for node in self.nodes:
            self.start_node(node)
        wait(lambda: self.call("sinfo", "-hN", "-o%T").split() == ["idle"] * len(self.nodes), "Slurm's nodes")

    def common_settings(self) -> dict[str, Arg]:
        return {
            "SlurmUser": "root",
            "AuthType": "auth/munge",
            # A requeued job waits until its credentials have expired, and Slurm accepts no less than 5 s.
            "AuthInfo": f"socket={self.root}/munge,cred_expire=5",
            # Listen on the hostname's address.
            "CommunicationParameters": "NoInAddrAny,NoCtldInAddrAny",
        }

    def configure(self, controller_port: int, accounting_port: int) -> None:
        root = self.root
        for name in ("state", "dev"):
            (root / name).mkdir()
        for index in range(self.gpus):
            os.mknod(root / f"dev/gpu{index}", stat.S_IFCHR, os.makedev(1, 3))
        (root / "gres.conf").write_text(f"Name=gpu Type={MODEL} File={root}/dev/gpu[0-{self.gpus - 1}]\n")
        settings = self.common_settings() | {
            "ClusterName": "real",
            "SlurmctldHost": f"{LOGIN}({HOST})",
            "SlurmctldPort": controller_port,
            "SlurmctldPidFile": root / "slurmctld.pid",
            "SlurmctldParameters": "preempt_send_user_signal",
            "StateSaveLocation": root / "state",
            "SlurmdPidFile": root / "%n.pid",
            "SlurmdSpoolDir": root / "spool-%n",
            "SlurmdParameters": "config_overrides",
            "ProctrackType": "proctrack/pgid",
            "TaskPlugin": "task/none",
            "MpiDefault": "none",
            "MailProg": "/bin/true",
            "GresTypes": "gpu",
            "SelectType": "select/cons_tres",
            "SelectTypeParameters": "CR_CPU_Memory",
            # Otherwise a job takes all of its node's memory.
            "DefMemPerCPU": 1000,
            "SchedulerParameters": EAGER,
            "PreemptType": "preempt/partition_prio",
            "PreemptMode": "REQUEUE",
            "KillWait": 5,
            "ReturnToService": 2,
        }
        if self.accounting:
            settings |= {
                "AccountingStorageType": "accounting_storage/slurmdbd",
                "AccountingStorageHost": HOST,
                "AccountingStoragePort": accounting_port,
                "AccountingStoragePass": root / "munge",
                "AccountingStorageTRES": "gres/gpu",
            }
        lines = [f"{key}={value}" for key, value in {**settings, **self.settings}.items()]
        resources = f"CPUs={self.cpus} RealMemory={self.memory_mb} Gres=gpu:{MODEL}:{self.gpus}"
        lines += [f"NodeName={node} NodeAddr={HOST} Port={next(self.ports)} {resources}" for node in self.nodes]
        lines += [f"PartitionName={MODEL} Nodes=ALL Default=YES GraceTime={GRACE_TIME}"]
        (root / "slurm.conf").write_text("\n".join(lines) + "\n")

    def start_accounting(self, port: int) -> None:
        root = self.root
        (root / "database").mkdir()
        # Only root reaches the socket, so the server needs no users, and starts on an empty directory.
        flags = ["--no-defaults", "--user=root", "--skip-grant-tables", "--skip-networking"]
        flags += [f"--datadir={root}/database", f"--socket={root}/mariadb", f"--pid-file={root}/mariadb.pid"]
        flags += ["--innodb-flush-log-at-trx-commit=0", "--innodb-log-file-size=8M", "--innodb-file-per-table=0"]
        self.start("mariadbd", "mariadbd", *flags)
        self.await_socket("mariadbd", root / "mariadb")
        settings = self.common_settings() | {
            "DbdHost": LOGIN,
            "DbdPort": port,
            "PidFile": root / "slurmdbd.pid",
            "StorageType": "accounting_storage/mysql",
            "StorageHost": "localhost",
            "StorageUser": "root",
        }
        (root / "slurmdbd.conf").touch(0o600)
        (root / "slurmdbd.conf").write_text("".join(f"{key}={value}\n" for key, value in settings.items()))
        self.start("slurmdbd", "env", f"MYSQL_UNIX_PORT={root}/mariadb", "slurmdbd", "-D")
        self.await_socket("slurmdbd", port)

    def start_node(self, node: str) -> None:
        stepd = shutil.which("slurmstepd", path=self.env["PATH"])
        self.start(node, "slurmd", "-D", "-c", "-N", node, "-d", str(stepd), hostname=node)

    def enter(self, hostname: str = LOGIN) -> list[str]:
        """Returns the command prefix that runs a program on a new machine. Its other processes end with it."""
        unshare = ["unshare", "--uts", "--pid", "--mount-proc", "--kill-child"]
        return [*unshare, "bash", "-c", BOOT, "boot", str(self.root), hostname]

    def start(self, name: str, *argv: str, hostname: str = LOGIN) -> None:
        with (self.root / f"{name}.log").open("a") as log:
            self.daemons[name] = subprocess.Popen(
                [*self.enter(hostname), *argv],
                cwd=self.root,
                env=self.env,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        self.cleanup.callback(self.stop, name)

    def stop(self, name: str) -> None:
        """Kills a daemon and everything that it started, and waits until they are gone."""
        daemon = self.daemons[name]
        if daemon.poll() is None:
            for pid in [pid for pid, (parent, _) in processes().items() if parent == daemon.pid] or [daemon.pid]:
                os.kill(pid, signal.SIGKILL)
            daemon.wait()

    def await_socket(self, name: str, address: Path | int) -> None:
        """Waits until a daemon listens on a Unix socket or a port."""

        def listens() -> bool:
            if self.daemons[name].poll() is not None:
                raise RuntimeError(f"{name} exited:\n{(self.root / f'{name}.log').read_text()}")
            if isinstance(address, Path):
                return address.exists()
            with socket.socket() as probe:
                return probe.connect_ex((HOST, address)) == 0

        wait(listens, name)

    def call(self, *args: Arg, timeout: float = TIMEOUT) -> str:
        """Runs one of Slurm's commands, which must succeed, and returns its output."""
        argv = list(map(str, args))
        done = subprocess.run(argv, env=self.env, capture_output=True, text=True, timeout=timeout, check=False)
        if done.returncode:
            raise RuntimeError(f"{argv} exited with {done.returncode}: {done.stderr}")
        return done.stdout

    def preempt(self, job: str) -> None:
        """Takes a running job's nodes for a job of a higher tier, and returns when that one has ended."""
        nodes = self.call("squeue", "-h", "-j", job, "-o%N").strip()
        self.call("scontrol", "create", "PartitionName=urgent", "Nodes=ALL", "PriorityTier=2")
        self.call("sbatch", "-purgent", "--exclusive", "-w", nodes, "-o", os.devnull, "--wait", "--wrap=true")
        wait(lambda: not self.call("squeue", "-h", "-purgent"), "the urgent job to leave")
        self.call("scontrol", "delete", "PartitionName=urgent")

    def lose_node(self, node: str) -> None:
        """Kills a node with its jobs, which Slurm requeues, and then starts it again."""
        self.stop(node)
        self.call("scontrol", "update", f"NodeName={node}", "State=DOWN", "Reason=lost")
        self.start_node(node)
        wait(lambda: not self.call("sinfo", "-h", "-n", node, "-tdown", "-o%N").strip(), f"{node} to return")
