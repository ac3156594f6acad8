"""Spellings of GPUs, durations, amounts and addresses."""

from datetime import timedelta
from decimal import Decimal, localcontext

import pytest

from holdfast import ConfigError, _credentials, _models, _order, _units


@pytest.mark.parametrize(
    ("text", "count", "models", "more"),
    [
        ("8xh100", 8, ["h100"], {}),
        (" 8 \u00d7 H100 ", 8, ["h100"], {}),
        ("H100:8", 8, ["h100"], {}),
        ("gpu:h100:8", 8, ["h100"], {}),
        ("gpu:2", 2, [], {}),
        ("2xANY", 2, [], {}),
        ("4090", 1, ["4090"], {}),
        ("1x7900xtx", 1, ["7900xtx"], {}),
        ("1xRTX 4090", 1, ["rtx-4090"], {}),
        ("2x(A100_40GB | L40S)", 2, ["a100-40gb", "l40s"], {}),
        ("4xa100,h100", 4, ["a100", "h100"], {}),
        ("a100:1g.10gb:2", 2, ["a100-1g-10gb"], {}),
        ("1xh100-pcie:1g.10gb+me", 1, ["h100-pcie-1g-10gb-me"], {}),
        ("2-8xh100", 2, ["h100"], {"devices_max": 8}),
        ("a100:12.5%", 1, ["a100"], {"share_milli": 125}),
    ],
)
def test_gpus(text, count, models, more):
    assert _units.gpus(text) == {"devices": count, "models": models, **more}


@pytest.mark.parametrize(
    "text",
    [
        *["", "8", "8h100", "0xh100", "1025xany", "xany", "-1xany", "8-2xh100", "2-2xh100", "4x(a100|h100", "8xa||b"],
        *["2xh100,2xt4", "h100:2,t4:2", "h100|H100", "2xa100:40%", "1xa100:0%", "1xa100:40", "2xany:1g.10gb"],
    ],
)
def test_invalid_gpus(text):
    with pytest.raises(ValueError, match="such as 8xh100"):
        _units.gpus(text)


@pytest.mark.parametrize(
    ("value", "seconds"),
    [
        *[("1h30m", 5400), ("1H30M", 5400), ("1.5h", 5400), ("90min", 5400), ("01:30:00", 5400), (" .5 h ", 1800)],
        *[("1 Day, 2 hours and 30 minutes", 95400), ("2-12", 216000), ("1-00:30", 88200), (timedelta(days=1), 86400)],
    ],
)
def test_durations(value, seconds):
    assert _units.duration_ms(value) == seconds * 1000


@pytest.mark.parametrize("value", ["", "90", 90, "30:00", "1,5h", "1M", "1 month", "12-26", "-1h", "1h,", "1h2"])
def test_invalid_durations(value):
    with pytest.raises(ValueError, match="1h30m"):
        _units.duration_ms(value)


def test_amounts_are_exact_in_any_decimal_context():
    with localcontext() as context:
        context.prec = 3
        for amount in ["1234.57", 1234.57, Decimal("1234.570")]:
            assert _order.build("h100", "1h", "true", {"cap": amount})["cap_micros"] == 1_234_570_000
        shown = [str(_models._amount(micros)) for micros in (2**63 - 1, -1, 2_900_000, 0)]
    assert shown == ["9223372036854.775807", "-0.000001", "2.90", "0.00"]


@pytest.mark.parametrize("cap", ["0.0000001", 0.1 + 0.2, -1, "1,000", "$5", float("nan"), True])
def test_invalid_amounts(cap):
    with pytest.raises(ValueError, match="invalid cap"):
        _order.build("h100", "1h", "true", {"cap": cap})


def test_options():
    options = {"secrets": "KEY", "inputs": ["s3://b/set/", "s3://b/12:00:in"], "outputs": ["a:s3://b/k"], "cap": None}
    request = _order.build("h100", "1h", "true", {**options, "memory": "16G", "gpu_memory": "80GB", "cpu": 0.5})
    assert request["job"] == {
        "split_output": True,
        "secrets": ["KEY"],
        "inputs": [{"url": "s3://b/set/", "path": "set"}, {"url": "s3://b/12:00", "path": "in"}],
        "outputs": [{"path": "a", "url": "s3://b/k"}],
    }
    sizes = request["memory_mib_per_device"], request["device_memory_mib_min"], request["cpu_milli_per_device"]
    assert sizes == (16384, 76293, 500)
    with pytest.raises(TypeError, match="unknown option 'imgae'"):
        _order.build("h100", "1h", "true", {"imgae": "x"})


@pytest.mark.parametrize(
    ("options", "members"),
    [
        ({"array": "0-99%8"}, {"array": "0-99%8"}),
        ({"array": range(20, -1, -5), "running_max": 2}, {"array": "0-20:5%2"}),
        ({"array": list(range(0, 200_000, 2))}, {"array": "0-199998:2"}),
        ({"array": [7, 1, 2, 3, 3]}, {"array": "1-3,7"}),
        ({"matrix": {"A": "x,y"}, "running_max": 8}, {"array": "%8", "matrix": [{"name": "A", "values": ["x,y"]}]}),
        ({"inputs": "lr:out/a/"}, {"lease_inputs": [{"lease": "lr", "path": "out/a/", "destination": "a"}]}),
    ],
)
def test_sweeps(options, members):
    assert _order.build("h100", "1h", "true", options) == _order.build("h100", "1h", "true", {}) | members


@pytest.mark.parametrize(
    "options",
    [
        *[{"array": array} for array in (100, [], range(0), range(10**30), [-1])],
        *[{"matrix": matrix} for matrix in ({}, "A=1,2", {"A": []}, {"A": range(10**30)})],
        *[{"running_max": 2}, {"array": "0-9%2", "running_max": 2}, {"inputs": "lr"}],
    ],
)
def test_invalid_sweeps(options):
    with pytest.raises((TypeError, ValueError), match=r"array|matrix|input"):
        _order.build("h100", "1h", "true", options)


def test_addresses():
    parsed = map(_credentials.parse_address, ["gpu1", " https://gpu1:1/", "::1", "[::1]:5"])
    assert list(parsed) == ["gpu1:7400", "gpu1:1", "[::1]:7400", "[::1]:5"]
    for text in ["http://gpu1", "gpu1:70000", "a@gpu1", "gpu1/v1", "1.2.3.999", f"hfa.{'1' * 16}.{'2' * 64}"]:
        with pytest.raises(ConfigError) as raised:
            _credentials.parse_address(text)
        assert "2222" not in str(raised.value)
