"""Fails a skipped test when HOLDFAST_NO_SKIP is set, unless it only lacks the optional data sets."""

import os

import pytest


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    report = yield
    if report.skipped and "HOLDFAST_NO_SKIP" in os.environ:
        reason = str(report.longrepr)
        if "HOLDFAST_DATA" in os.environ or "HOLDFAST_DATA" not in reason:
            report.outcome, report.longrepr = "failed", reason
    return report
