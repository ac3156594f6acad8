"""Polling with backoff."""

import time
from collections.abc import Iterator

from ._transport import RETRY_DELAY
from ._units import Duration, duration_ms

# A number is in seconds.
Timeout = float | Duration | None

# Seconds.
POLL_MAX = 2.0


def seconds(timeout: Timeout) -> float | None:
    return timeout if timeout is None or isinstance(timeout, int | float) else duration_ms(timeout) / 1_000


def polls(limit: float | None) -> Iterator[None]:
    """Yields at once, and then after each pause until `limit` seconds have passed."""
    deadline, pause = time.monotonic() + (float("inf") if limit is None else limit), RETRY_DELAY
    yield
    while (left := deadline - time.monotonic()) > 0:
        time.sleep(min(pause, left))
        pause = min(pause * 1.2, POLL_MAX)
        yield
