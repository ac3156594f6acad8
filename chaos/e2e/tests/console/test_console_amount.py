"""The console reads and shows amounts as the CLI does. Runs web/amount.ts and web/format.ts in Node.js."""

import json
import re
import subprocess
from pathlib import Path

CONSOLE = Path(__file__).parents[4] / "node/console"
PROTO = Path(__file__).parents[4] / "proto"
# The parts of a browser that the translations read.
BROWSER = """
const localStorage = { getItem() {} }, navigator = { language: "en" }, matchMedia = () => ({});
const document = { documentElement: { setAttribute() {} } };
"""
ACCEPTED = {
    "60": 60_000_000,
    "0": 0,
    "0.000001": 1,
    "1.000": 1_000_000,
    "1.0000000": 1_000_000,
    ".5": 500_000,
    "4.35": 4_350_000,
    " $2.90 ": 2_900_000,
    "usd2.90": 2_900_000,
    "$1,000.50 USD": 1_000_500_000,
    "999999999.999999": 999_999_999_999_999,
    "1,000,000,000": 10**15,
}
REJECTED = {
    "comma": ["2,90", "1,000", "1.000,50", "€2,90", "1,00.5", ",500.5"],
    "such as": ["", ".", "1.", "1.2.3", "٣", "NaN", "$"],
    "beside the number": ["+1", "1e3", "1_000", "5k", "1 000"],
    "negative": ["-1", "$-1", "-$1"],
    "six decimals": ["0.0000001"],
    "at most 1000000000": ["1000000000.000001", "18446744073709551616"],
    "USD is needed": ["2.90 EUR", "$2.90 CAD", "20元"],
}


def evaluate(expression, items):
    """Returns the expression's value, or its error, for each `item`."""
    source = f"""
        import {{ amountText, parseAmount }} from "./web/amount";
        import {{ money }} from "./web/format";
        const run = (item) => {{ try {{ return {expression}; }} catch (error) {{ return error.message; }} }};
        console.log(JSON.stringify({json.dumps(items)}.map(run)));
    """
    esbuild = [CONSOLE / "node_modules/.bin/esbuild", "--bundle"]
    bundle = subprocess.check_output(esbuild, input=source, cwd=CONSOLE, text=True)
    return json.loads(subprocess.check_output(["node"], input=f"{{{BROWSER}{bundle}}}", text=True))


def test_amounts_are_exact_to_the_micro_unit():
    assert evaluate('parseAmount(item, "USD")', list(ACCEPTED)) == list(ACCEPTED.values())


def test_a_rejected_amount_names_its_cause():
    cases = [(cause, text) for cause, texts in REJECTED.items() for text in texts]
    errors = evaluate('parseAmount(item, "USD")', [text for _, text in cases])
    assert [case for case, error in zip(cases, errors, strict=True) if case[0] not in str(error)] == []


def test_an_amount_in_a_form_is_read_back_unchanged():
    amounts = list(ACCEPTED.values())
    assert evaluate("parseAmount(amountText(item))", amounts) == amounts


def test_amounts_are_shown_as_in_the_cli():
    cases = [line.split() for line in (PROTO / "tests/amounts.txt").read_text().splitlines()[1:]]
    for codes, places in re.findall(r'((?:"[A-Z]{3}"[\s|]*)+)=> (\d)', (PROTO / "src/billing/money.rs").read_text()):
        cases += [["1000000", code, *[f"{1:.{places}f}"] * 2] for code in re.findall(r"\w+", codes)]
    assert ["1000000", "XPF", "1", "1"] in cases
    shown = evaluate("[false, true].map((exact) => money(Number(item[0]), item[1], exact))", cases)
    assert [[re.sub(r"[^-\d.]", "", text) for text in pair] for pair in shown] == [case[2:] for case in cases]
