"""Masks what may differ between two sites: job IDs, the directory, the user's name and timestamps."""

import re
from itertools import zip_longest

# No other number in a transcript is this large.
FIRST_REAL_JOB_ID = 7_000_001
NUMBER = re.compile(r"\d+")
PADDED = re.compile(r"(?: *\S*<(?:job\d+|user)>\S*)+ *")


def unpad(columns: re.Match[str]) -> str:
    """Leaves one space between a masked column and the next, because its padding depends on what was masked."""
    before, after = columns.start() > 0, columns.end() < len(columns.string)
    return " " * before + " ".join(columns[0].split()) + " " * after


def mask_site(output: str) -> list[str]:
    """Masks the user and the directory that the first line names, and timestamps."""
    header, *lines = output.splitlines()
    user, directory = header.split(" ", 1)
    text = "\n".join(lines).replace(directory, "<dir>")
    text = re.sub(rf"(?<![A-Za-z0-9]){re.escape(user)}(?![A-Za-z0-9])", "<user>", text)
    return re.sub(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d", "<time>", text).splitlines()


def mask_jobs(lines: list[str], real: list[str]) -> list[str]:
    """Numbers the job IDs in order of appearance.

    An ID such as 2 looks like a count, so a number is an ID if real Slurm printed one in its place.
    """
    jobs: dict[int, str] = {}
    masked = []
    for line, model in zip_longest(lines, real[: len(lines)], fillvalue=""):
        pieces = re.split(r"(\d+)", line)
        for at, theirs in zip(range(1, len(pieces), 2), NUMBER.findall(model), strict=False):
            if int(theirs) >= FIRST_REAL_JOB_ID:
                pieces[at] = jobs.setdefault(int(pieces[at]), f"<job{len(jobs) + 1}>")
        masked.append(PADDED.sub(unpad, "".join(pieces)))
    return masked


def normalise(real_output: str, our_output: str) -> tuple[list[str], list[str]]:
    real, ours = mask_site(real_output), mask_site(our_output)
    return mask_jobs(real, real), mask_jobs(ours, real)
