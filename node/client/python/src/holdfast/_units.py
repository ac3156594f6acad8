"""GPU requests, durations, sizes and amounts, spelled as for the CLI."""

import re
from datetime import timedelta
from decimal import Decimal
from fractions import Fraction
from typing import Any

Duration = str | timedelta
Amount = Decimal | int | float | str

GPUS_MAX = 1024
NUMBER = r"(?:[0-9]{1,20}(?:\.[0-9]{1,18})?|\.[0-9]{1,18})"
UNIT_MS = {
    name: ms
    for names, ms in [
        ("ms msec msecs millisecond milliseconds", 1),
        ("s sec secs second seconds", 1_000),
        ("m min mins minute minutes", 60_000),
        ("h hr hrs hour hours", 3_600_000),
        ("d day days", 86_400_000),
        ("w wk wks week weeks", 604_800_000),
    ]
    for name in names.split()
}
DURATION_PART = re.compile(rf"({NUMBER})\s*([a-zA-Z]+)(?:,?\s*(?:and )?(?=[0-9.]))?")
MIG_PROFILE = re.compile(r"[0-9]+g\.[0-9]+gb(\+[a-z.+]+)?")


def duration_ms(value: Duration) -> int:
    """Parses `2h`, `1h30m`, `1.5 hours`, or Slurm's `01:30:00` and `2-12`."""
    if isinstance(value, timedelta) and value >= timedelta(0):
        return value // timedelta(milliseconds=1)
    text = value.strip() if isinstance(value, str) else ""
    slurm = re.fullmatch(r"(\d+)-([01]?\d|2[0-3])(?::(\d+))?(?::(\d+))?", text, re.ASCII)
    if slurm := slurm or re.fullmatch(r"()(\d+):(\d+):(\d+)", text, re.ASCII):
        return sum(int(count or 0) * UNIT_MS[unit] for count, unit in zip(slurm.groups(), "dhms", strict=True))
    parts = DURATION_PART.findall(text)
    is_valid = parts and not DURATION_PART.sub("", text) and all(unit.lower() in UNIT_MS for _, unit in parts)
    # A lone M could be minutes or months.
    if not is_valid or [unit for _, unit in parts] == ["M"]:
        raise ValueError(f"invalid duration {value!r}; use a timedelta, or units (w, d, h, m, s, ms) as in '1h30m'")
    return sum(int(Fraction(number) * UNIT_MS[unit.lower()]) for number, unit in parts)


def scaled(value: Amount, unit: int, what: str) -> int:
    """Multiplies exactly. A float is taken as its decimal representation."""
    text = f"{Decimal(str(value)):f}" if isinstance(value, Decimal | float) else str(value).strip()
    if not re.fullmatch(NUMBER, text) or (product := Fraction(text) * unit).denominator != 1:
        raise ValueError(
            f"invalid {what} {value!r}; expected a plain number with at most {len(str(unit)) - 1} decimals"
        )
    return int(product)


def mebibytes(value: str, kilo: int) -> int:
    """Parses `16G` or `512MiB`. `kilo` is the base of units without an `i`."""
    if match := re.fullmatch(rf"({NUMBER})\s*([kmgt])(i?)b?", str(value).strip().lower()):
        size = int(Fraction(match[1]) * (1024 if match[3] else kilo) ** ("kmgt".index(match[2]) + 1)) >> 20
        if size > 0:
            return size
    raise ValueError(f"invalid size {value!r}; expected at least 1 MiB with a unit, such as '16G' or '512MiB'")


def gpus(value: str) -> dict[str, Any]:
    """Parses a GPU request into fields of a lease request."""
    try:
        return _gpus(str(value).strip().lower())
    except ValueError as error:
        examples = "8xh100, h100:8, 4x(a100|h100), 2xany, 2-8xh100 or 1xa100:40%"
        raise ValueError(f"invalid GPU request {value!r}: {error}; expected COUNTxMODEL, such as {examples}") from None


def _split_count(text: str) -> tuple[str, str]:
    if match := re.fullmatch(r"([0-9+ -]*)[x\u00d7*](.*)", text):
        return match[1].strip(), match[2].strip()
    count = None
    if match := re.fullmatch(r"(.*):([0-9+ -]*)", text):
        text, count = match[1].strip(), match[2].strip()
    # Slurm's gpu:h100:8 and gpu:8.
    text = "any" if text == "gpu" else text.removeprefix("gpu:")
    # Numbers too large for a count are models, such as 4090.
    if count is None and (match := re.match(r"[0-9]+", text)) and int(match[0]) <= GPUS_MAX:
        raise ValueError("missing x between count and model")
    return "1" if count is None else count, text


def _gpus(text: str) -> dict[str, Any]:
    if text == "none":
        return {"devices": 0}
    count, rest = _split_count(text)
    counts = [int(number) for number in count.split("-")] if re.fullmatch(r"[0-9]+(-[0-9]+)?", count) else [0]
    if not 1 <= counts[0] <= counts[-1] <= GPUS_MAX or len(set(counts)) < len(counts):
        raise ValueError(f"the count must be 1 to {GPUS_MAX}, or a rising range of such counts")
    fields: dict[str, Any] = dict(zip(["devices", "devices_max"], counts, strict=False))
    models, colon, part = rest.partition(":")
    profile = part if MIG_PROFILE.fullmatch(part) else ""
    if colon and not profile:
        if counts != [1] or not re.fullmatch(r"[0-9]{1,2}(\.[0-9])?%", part) or not Fraction(part[:-1]):
            raise ValueError("after the colon comes a MIG profile, or 0.1% to 99.9% of a single GPU")
        fields["share_milli"] = int(Fraction(part[:-1]) * 10)
    if models.startswith("(") and models.endswith(")"):
        models = models[1:-1]
    if models == "any" and profile:
        raise ValueError("a MIG profile requires a model")
    names = [] if models == "any" else [_model(word.strip(), profile) for word in re.split(r"[|,]", models)]
    if len(set(names)) < len(names):
        raise ValueError("a model is listed twice")
    return fields | {"models": names}


def _model(word: str, profile: str) -> str:
    if (match := re.match(r"([0-9]+)(-[0-9]+)? *x.", word)) and int(match[1]) <= GPUS_MAX:
        raise ValueError("a lease has one count; 2x(h100|t4) takes either model")
    name = "-".join(re.findall(r"[^ _.+]+", f"{word} {profile}"))
    if not word[:1].isalnum() or not re.fullmatch(r"[a-z0-9][a-z0-9-]{0,62}", name):
        raise ValueError("a model has 1 to 63 letters, digits, and spaces or hyphens between them")
    return name
