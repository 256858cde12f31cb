"""Node events, submitted by local programs or emitted by the agent.

Events are queued in the backlog with other reports. An accepted event is always delivered, so under overload new events
are rejected and old ones are never dropped.
"""

import re
from collections import Counter
from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import NamedTuple

from souverix.agent.v1 import nodelink_pb2
from souverix.node.clock import Clock, timestamp
from souverix.node.errors import EventRejected, StateUnavailable
from souverix.node.logs import EventLog
from souverix.node.storage.backlog import Backlog
from souverix.trust.event_limits import MAX_NAME_LENGTH, MAX_TEXT_LENGTH, MAX_VALUE_LENGTH, MAX_VALUES
from souverix.v1 import observation_pb2

AGENT = "souverix-node"
"""The program name that is reserved for the agent's own events."""

INFO = observation_pb2.EVENT_SEVERITY_INFO
WARNING = observation_pb2.EVENT_SEVERITY_WARNING
ERROR = observation_pb2.EVENT_SEVERITY_ERROR

EVENT_INTERVAL_S = 60.0
"""The sustained rate limit is one event per minute and program, because controllers retain events permanently."""

BURST_WINDOW_S = 3600.0
"""Allows a burst of one hour's worth of events, because a single failure often causes many."""

MAX_PROGRAMS = 64
"""Maximum number of programs tracked by the rate limiter. Normally reached only if a program keeps changing
its name.
"""

OTHER_PROGRAMS_KEY = "others"
"""The key under which rejected events are counted for programs beyond `MAX_PROGRAMS`."""

MAX_QUEUED_EVENTS = 1024
"""Maximum number of events in the backlog. A program may use half of the capacity left by others, so none starves."""

LONG_OUTAGE_S = 300.0
"""Shorter outages are not reported, because every controller restart briefly disconnects all of its nodes."""

_NAME = re.compile(rf"[A-Za-z0-9._-]{{1,{MAX_NAME_LENGTH}}}")


class _Outage(NamedTuple):
    """An outage's monotonic and wall-clock start times, its cause, and the dropped-report count at its start."""

    start_s: float
    start_us: int
    cause: str
    dropped: int


class LocalEvents:
    """One node's events. `on_append` is called after each event is stored."""

    def __init__(self, node: str, backlog: Backlog, clock: Clock, on_append: Callable[[], None]) -> None:
        self._backlog = backlog
        self._clock = clock
        self._on_stored = on_append
        self._log = EventLog(node)
        #: The monotonic time at which each program's burst allowance is fully replenished.
        self._refill_times_s: dict[str, float] = {}
        self._rejected_counts: Counter[str] = Counter()
        self._outage: _Outage | None = None

    def submit(self, event: observation_pb2.LocalEvent) -> None:
        """Durably stores an event from a local program. Raises EventRejected or StateUnavailable."""
        _validate_event(event)
        self._store(event, event.program)

    def emit(
        self,
        event_type: str,
        text: str = "",
        values: Mapping[str, object] = MappingProxyType({}),
        severity: observation_pb2.EventSeverity = INFO,
    ) -> None:
        """Emits an event from the agent itself. If the event cannot be stored, it is only logged.

        Args:
            event_type: The machine-readable type, such as "configuration_applied".
            text: The human-readable message, truncated to `MAX_TEXT_LENGTH` characters.
            values: Named details, converted to strings and truncated to `MAX_VALUE_LENGTH` characters.
            severity: `INFO`, `WARNING` or `ERROR`.
        """
        event = observation_pb2.LocalEvent(
            program=AGENT,
            severity=severity,
            type=event_type,
            text=_sanitize_line(text, MAX_TEXT_LENGTH),
            values={name: _sanitize_line(str(value), MAX_VALUE_LENGTH) for name, value in values.items()},
        )
        try:
            # Rate-limit each type separately, so that a noisy type cannot starve the others.
            self._store(event, f"{AGENT} {event_type}")
        except (EventRejected, StateUnavailable) as error:
            self._log.warning("event_write_failed", type=event_type, text=text, cause=error)

    def report_rejected(self) -> None:
        """Emits an event with the number of rejected events per program since the last call."""
        if self._rejected_counts:
            rejected_counts, self._rejected_counts = self._rejected_counts, Counter()
            text = f"{rejected_counts.total()} events were rejected by the rate or backlog limit"
            self.emit("events_refused", text, dict(rejected_counts.most_common(MAX_VALUES)), WARNING)

    def start_outage(self, cause: str) -> None:
        """Records that the controller connection was lost. Does nothing if an outage is already in progress."""
        if self._outage is None:
            now_s, now_us = self._clock.monotonic_s(), self._clock.wall_us()
            self._outage = _Outage(now_s, now_us, cause, self._backlog.superseded)

    def end_outage(self) -> bool:
        """Ends the current outage, and emits an event if it was long. Returns whether it was long."""
        outage, self._outage = self._outage, None
        if outage is None or self._clock.monotonic_s() - outage.start_s < LONG_OUTAGE_S:
            return False
        values = {"since": timestamp(outage.start_us).ToJsonString()}
        if dropped_count := self._backlog.superseded - outage.dropped:
            values["dropped_reports"] = str(dropped_count)
        text = f"the node was disconnected from its controller: {outage.cause}"
        self.emit("absence_ended", text, values, WARNING)
        return True

    def _store(self, event: observation_pb2.LocalEvent, rate_key: str) -> None:
        problem = self._apply_rate_limit(rate_key) or self._get_backlog_full_reason(event.program)
        if problem:
            is_counted = event.program in self._rejected_counts or len(self._rejected_counts) < MAX_PROGRAMS
            self._rejected_counts[event.program if is_counted else OTHER_PROGRAMS_KEY] += 1
            raise EventRejected(problem)
        now = timestamp(self._clock.wall_us())
        event.event_time.CopyFrom(now)
        self._backlog.append(nodelink_pb2.Report(time=now, local_event=event), {})
        self._on_stored()

    def _apply_rate_limit(self, rate_key: str) -> str:
        """Counts an event against its rate limit. Returns a rejection reason, or an empty string if it is allowed."""
        now_s = self._clock.monotonic_s()
        self._refill_times_s = {name: at_s for name, at_s in self._refill_times_s.items() if at_s > now_s}
        is_new = rate_key not in self._refill_times_s and not rate_key.startswith(f"{AGENT} ")
        if is_new and len(self._refill_times_s) >= MAX_PROGRAMS:
            return f"too many different programs sent events recently (limit {MAX_PROGRAMS})"
        refill_time_s = self._refill_times_s.get(rate_key, now_s) + EVENT_INTERVAL_S
        if refill_time_s > now_s + BURST_WINDOW_S:
            return (
                f"too many events from {rate_key}: the limit is a burst of "
                f"{BURST_WINDOW_S / EVENT_INTERVAL_S:.0f}, then one every {EVENT_INTERVAL_S:.0f} seconds"
            )
        self._refill_times_s[rate_key] = refill_time_s
        return ""

    def _get_backlog_full_reason(self, program: str) -> str:
        """Returns why the backlog cannot accept another event from `program`, or an empty string if it can."""
        queued_counts = self._backlog.count_pending_events()
        if queued_counts[program] < MAX_QUEUED_EVENTS - queued_counts.total():
            return ""
        return (
            f"the backlog is full: {queued_counts[program]} events from {program} are waiting to be sent to a "
            "controller"
        )


def _validate_event(event: observation_pb2.LocalEvent) -> None:
    """Validates an event from a local program. Raises EventRejected."""
    for field, name in (("program", event.program), ("type", event.type)):
        if not _NAME.fullmatch(name):
            raise EventRejected(f"{field} must be 1 to 64 letters, digits, '.', '_' or '-'")
    if event.program == AGENT:
        raise EventRejected(f"program name {AGENT} is reserved for the agent")
    if len(event.values) > MAX_VALUES:
        raise EventRejected(f"an event must not have more than {MAX_VALUES} values")
    _check_line("text", event.text, MAX_TEXT_LENGTH)
    for name, value in event.values.items():
        if not _NAME.fullmatch(name):
            raise EventRejected("value names must be 1 to 64 letters, digits, '.', '_' or '-'")
        _check_line(f"value {name}", value, MAX_VALUE_LENGTH)


def _check_line(field: str, line: str, limit: int) -> None:
    if line != _sanitize_line(line, limit):
        raise EventRejected(f"{field} must be one line of at most {limit} printable characters")


def _sanitize_line(text: str, limit: int) -> str:
    """Truncates text to `limit` characters and replaces non-printable characters with spaces."""
    return "".join(character if character.isprintable() else " " for character in text[:limit])
