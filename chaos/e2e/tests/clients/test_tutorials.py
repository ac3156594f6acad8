"""Runs the tutorials' commands as written, and checks their output. docs/testing.md has the conventions."""

import os
import re
import signal
import subprocess
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from pathlib import Path

import pytest

from cluster import Cluster, Node, wait
from lab import lab

DOCS = Path(__file__).parents[4] / "docs"
# A paragraph, its commands, and optionally their output.
BLOCK = re.compile(r"((?:^[^\n]+\n)+)\n```sh\n(.*?)^```\n(?:\n```text\n(.*?)^```\n)?", re.DOTALL | re.MULTILINE)
# Seconds. Only a failing test waits this long.
TIMEOUT = 45


@dataclass
class Block:
    step: int
    commands: str
    expected: list[str]
    repeat: bool


def blocks(reader):
    page = (DOCS / f"tutorial-{reader}.md").read_text()
    found = []
    for match in BLOCK.finditer(page):
        paragraph, commands, output = match.groups("")
        step = int(re.findall(r"^## (\d+)\.", page[: match.start(2)], re.MULTILINE)[-1])
        found.append(Block(step, commands, output.splitlines(), "Repeat this until" in " ".join(paragraph.split())))
    assert sum(4 if block.expected else 2 for block in found) == page.count("```"), "a code block would not be tested"
    return found


def shows(output, expected):
    """Whether `output` has the expected lines in order. Spacing is ignored, and `…` matches any text."""
    lines = (" ".join(line.split()) for line in output.splitlines())
    patterns = (".*".join(re.escape(" ".join(part.split())) for part in line.split("…")) for line in expected)
    return all(any(re.fullmatch(pattern, line) for line in lines) for pattern in patterns)


class Shell:
    """The reader's Bash session, with an empty home directory."""

    def __init__(self, cluster):
        self.home = cluster.root
        (self.home / "bin").mkdir()
        (self.home / "bin/holdfast").symlink_to(cluster.binary)
        env = {**cluster.env, "PATH": f"{self.home}/bin:{cluster.env['PATH']}"}
        # pip runs `rustc --version`, for which rustup would create a directory in the empty home.
        env.setdefault("RUSTUP_HOME", str(Path.home() / ".rustup"))
        self.bash = subprocess.Popen(
            ["bash", "-o", "pipefail"], stdin=subprocess.PIPE, cwd=self.home, env=env, text=True, start_new_session=True
        )

    def attempt(self, block):
        """Runs a block once. Returns whether every command succeeded and the output is as shown."""
        status, output = self.home / "status", self.home / "output"
        status.write_text("")
        # Unlike `set -e`, the trap keeps the session alive for another attempt.
        script = f"code=0; trap 'code=$?' ERR\n{{\n{block.commands}}} </dev/null >{output} 2>&1; echo $code >{status}"
        print(script, file=self.bash.stdin, flush=True)
        try:
            code = int(wait(status.read_text, block.commands, TIMEOUT))
        finally:
            print(f"$ {block.commands}{output.read_text()}status: {status.read_text()}")
        return code == 0 and shows(output.read_text(), block.expected)

    def follow(self, blocks):
        for block in blocks:
            if block.repeat:
                wait(lambda block=block: self.attempt(block), str(block), TIMEOUT)
            else:
                assert self.attempt(block), str(block)

    def close(self):
        # The daemons are in the shell's process group.
        with suppress(ProcessLookupError):
            os.killpg(self.bash.pid, signal.SIGKILL)
        self.bash.communicate()
        for log in self.home.glob("holdfast-tutorial/*.log"):
            print(f"--- {log.name}", *log.read_text().splitlines()[-20:], sep="\n")


def follow(blocks, binary=None, services=None):
    """`services` is a context manager that starts within the namespace, and yields variables for the shell."""
    if os.geteuid():
        pytest.skip("a network namespace needs root")
    with lab(), services or nullcontext() as env, Cluster(binary, env) as cluster:
        # The tutorial starts these nodes. The cluster only kills their workloads after a failure.
        cluster.nodes = [Node(cluster, f"holdfast-tutorial/gpu{number}", {}) for number in (1, 2, 3)]
        shell = Shell(cluster)
        try:
            shell.follow(blocks)
            wait(lambda: not any(node.workload_pids() for node in cluster.nodes), "workloads to exit", TIMEOUT)
            assert {path.name for path in cluster.root.iterdir()} == {"bin", "output", "status"}
        finally:
            shell.close()


def test_the_operator_tutorial():
    follow(blocks("operator"))


def renter_session():
    operator = blocks("operator")
    set_up = [block for block in operator if block.step <= 2]
    clean_up = [block for block in operator if block.step == operator[-1].step]
    return set_up + blocks("renter") + clean_up


def test_the_renter_tutorial():
    # With the node's binary as the client. The `release` suite also installs the wheel.
    follow([block for block in renter_session() if "$RELEASE" not in block.commands])


@pytest.mark.parametrize(
    ("commands", "passes"),
    [
        ("echo ' a   1 b'; echo extra; echo c", True),
        ("false; echo a 1 b; echo c", False),
        ("false | cat; echo a 1 b; echo c", False),
        ("echo c; echo a 1 b", False),
        ("echo a 1 b; echo cd", False),
    ],
)
def test_a_failed_command_or_different_output_fails_a_block(commands, passes):
    with Cluster() as cluster:
        shell = Shell(cluster)
        try:
            assert shell.attempt(Block(1, commands + "\n", ["a … b", "c"], repeat=False)) == passes
        finally:
            shell.close()
