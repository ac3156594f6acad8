"""Finds what breaks a script that was written against a release's docs/cli.md, from the current binary's help.

The current docs/cli.md would not do: a command, flag or value that is hidden keeps working, but is not listed there.
"""

import re
import subprocess
from collections.abc import Callable, Iterator
from dataclasses import dataclass

# Runs the current binary with these arguments.
Run = Callable[..., subprocess.CompletedProcess[str]]

# A flag or a positional argument, whose description continues on lines that are indented further.
ENTRY = re.compile(r"^(?:  (?=-|<|\[)| {6}(?=--))(\S+(?: \S+)*)(.*(?:\n {8,}.*)*)", re.MULTILINE)

# These are also nouns, whose help lists verbs. An argument selects the released command.
SELECTORS = {"holdfast lease": ["1xh100"], "holdfast invoice": ["--tenant=default"]}


@dataclass
class Argument:
    # Short and long names, then aliases. A positional argument has none.
    spellings: list[str]
    # As in the help: empty for a switch, in brackets if it may be omitted, and with dots if it may be repeated.
    value: str
    default: str | None
    values: list[str]


def annotation(text: str, label: str) -> str:
    found = re.search(rf"\[{label}: ([^]]*)]", text)
    return found[1] if found else ""


def arguments(page: str) -> list[Argument]:
    found = []
    for head, description in ENTRY.findall(page):
        text = " ".join(description.split())
        names, value = re.findall(r"((?:-[\w-]+(?:, )?)*) ?(.*)", head)[0]
        spellings = re.findall(r"-[\w-]+", f"{names} {annotation(text, '(?:short )?alias(?:es)?')}")
        values = annotation(text, "possible values").replace(",", "").split()
        found.append(Argument(spellings, value, annotation(text, "default") or None, values))
    return found


def required(page: str) -> set[str]:
    """Returns the flags, and the groups of alternatives, that the usage line demands."""
    usage = re.findall(r"^Usage: (.*)", page, re.MULTILINE)[0]
    groups = re.findall(r"<[^<>]*(?:<[^<>]*>[^<>]*)*>|--[\w-]+", re.sub(r"\[[^]]*]", "", usage))
    return {"|".join(re.findall(r"--[\w-]+", group)) for group in groups} - {""}


def same_default(old: str, new: str) -> bool:
    """A default that is described in words may be reworded, but keeps its numbers."""
    return old == new or (" " in old and " " in new and re.findall(r"\d+", old) == re.findall(r"\d+", new))


def changes(was: Argument, now: Argument, probe: Run, prefix: str = "") -> Iterator[str]:
    if was.default and not same_default(was.default, now.default or "none"):
        yield f"default changed from {was.default} to {now.default or 'none'}"
    lost_optional = was.value.startswith("[") and not now.value.startswith("[")
    lost_repetition = was.value.endswith("...") and not now.value.endswith("...")
    lost_value = bool(was.value) and not now.value
    # With `[=<X>]` a value needs the equals sign, and a switch takes no following word.
    takes_word = bool(now.value) and not now.value.startswith("[=")
    if lost_optional or lost_repetition or lost_value or takes_word != (was.value[:2] not in ("", "[=")):
        yield f"takes `{now.value}` instead of `{was.value}`"
    if now.values and was.value and not was.values:
        yield f"now takes only {', '.join(now.values)}"
    for value in was.values:
        if value not in now.values and probe(prefix + value).returncode:
            yield f"value {value} removed"


def command_breaks(words: list[str], old: str, new: str, run: Run) -> Iterator[str]:
    def probe(argument: str) -> subprocess.CompletedProcess[str]:
        # `--help` keeps the command from running.
        return run(*words, argument, "--help")

    before, after = arguments(old), arguments(new)
    flags = {spelling: one for one in after for spelling in one.spellings}
    for was in before:
        for name in was.spellings:
            if name in flags:
                yield from (f"{name}: {change}" for change in changes(was, flags[name], probe, f"{name}="))
            elif f"unexpected argument '{name}'" in probe(f"{name}=0" if was.value else name).stderr:
                yield f"{name}: removed"
    positionals = [one for one in after if not one.spellings]
    for was in (one for one in before if not one.spellings):
        if positionals:
            yield from (f"{was.value}: {change}" for change in changes(was, positionals.pop(0), probe))
        else:
            yield f"{was.value}: removed"
    yield from (f"{one.value}: now required" for one in positionals if one.value.startswith("<"))
    demanded = [set(group.split("|")) for group in required(old)]
    for group in sorted(required(new)):
        if not any(one <= set(group.split("|")) for one in demanded):
            yield f"{group}: now required"


def unnamed_help(command: str, run: Run) -> str:
    return re.sub(r"Usage: holdfast \S+", "Usage:", run(command, "-h").stdout)


def breaks(reference: str, run: Run) -> Iterator[str]:
    pages = re.findall(r"^```text\n(.*?)^```", reference, re.MULTILINE | re.DOTALL)
    for old in pages:
        command = re.findall(r"^Usage: (holdfast(?: [a-z][\w-]*)*)", old, re.MULTILINE)[0]
        words = command.split()[1:]
        result = run(*words, *SELECTORS.get(command, []), "-h") if words else run("help", "--all")
        # It passes every argument on to another program, which need not be installed.
        if words == ["chaos"] and "unrecognized subcommand" not in result.stderr:
            continue
        if result.returncode:
            yield f"{command}: removed"
        else:
            yield from (f"{command} {one}" for one in command_breaks(words, old, result.stdout, run))
    for command, aliases in re.findall(r"^  (\S+) .*\(also: (.*)\)$", pages[0], re.MULTILINE):
        for alias in aliases.split(", "):
            if unnamed_help(alias, run) != unnamed_help(command, run):
                yield f"holdfast {alias}: no longer an alias of {command}"
    listed = re.compile(r"^ +(\d+|HOLDFAST_\w+)  ", re.MULTILINE)
    for name in sorted(set(listed.findall(pages[0])) - set(listed.findall(run("help", "--all").stdout))):
        yield f"exit code or variable {name}: removed"
