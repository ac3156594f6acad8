"""The event stream. After a break it resumes on any node, strictly after the last position."""

import time
from collections.abc import Generator, Iterator
from contextlib import closing, suppress

import httpx

from ._errors import CompactedError
from ._models import Event
from ._transport import RETRY_DELAY, Params, Transport

U32_MAX = 2**32 - 1


def _sort_key(position: str) -> tuple[int, int]:
    """Parses `INDEX.SUB`, a Raft log index and an event of that entry. A bare `INDEX` follows all its events."""
    index, _, sub = position.partition(".")
    return int(index), int(sub or U32_MAX)


class EventStream(Iterator[Event]):
    """An endless iterator of events in log order. After an exception, iterating again continues from `position`."""

    position: str
    """Every matching event up to here has been returned. Pass it as `after` to resume later."""

    def __init__(self, transport: Transport, filters: Params, after: str) -> None:
        self._transport = transport
        # Event data stays a dictionary, so this client can read every version's events.
        self._filters = {**filters, "version": U32_MAX}
        self._events: Generator[Event, None, None] | None = None
        self.position = after
        if after == "now":
            # Fixed at once, so that nothing is missed between this call and the first iteration.
            self.position = transport.call("GET", "/v1/events", {**self._filters, "from": "now", "limit": 1})["next"]

    def __next__(self) -> Event:
        events, self._events = self._events or self._read(), None
        event = next(events)
        self._events = events
        return event

    def __enter__(self) -> "EventStream":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Closes the connection."""
        if self._events:
            self._events.close()
            self._events = None

    def _advance(self, position: str) -> bool:
        """Advances `position`, and returns whether it did. A lagging node cannot move it backwards."""
        is_new = self.position == "start" or _sort_key(position) > _sort_key(self.position)
        if is_new:
            self.position = position
        return is_new

    def _read(self) -> Generator[Event, None, None]:
        resets = 0
        while True:
            records = self._transport.records("/v1/events", {**self._filters, "from": self.position})
            with suppress(httpx.RequestError), closing(records):
                for record in records:
                    note = record.get("note")
                    if note is None and self._advance(record["id"]):
                        resets = 0
                        yield Event.from_json(record)
                    elif note == "bookmark" and self._advance(record["next"]):
                        resets = 0
                    elif note == "reset" and resets < len(self._transport.addresses):
                        # This node skipped the events by installing a Raft snapshot; another may have them.
                        resets += 1
                        self._transport.rotate()
                        break
                    elif note in ("compacted", "reset"):
                        raise self._compacted(record["next"])
            time.sleep(RETRY_DELAY)

    def _compacted(self, position: str) -> CompactedError:
        error = CompactedError(
            f"the events after {self.position} up to {position} are no longer retained; "
            f"read the current state again, then resume with after={position!r}"
        )
        error.position = position
        return error
