"""Events of the node: what its programs send to the agent, and what the agent decides by itself.

Events wait in the backlog with the other reports. An event that was accepted always arrives. So when there are too
many, new ones are refused, and no old ones are dropped.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import NamedTuple

from souverix.agent.v1 import nodelink_pb2
from souverix.node.clock import Clock, timestamp
from souverix.node.errors import EventRefused, StateUnavailable
from souverix.node.logs import EventLog
from souverix.node.storage.backlog import Backlog
from souverix.trust.event_limits import MAX_NAME, MAX_TEXT, MAX_VALUE, MAX_VALUES
from souverix.v1 import observation_pb2

AGENT = "souverix-node"
"""The program of the agent's own events. No other program may use this name."""

INFO = observation_pb2.EVENT_SEVERITY_INFO
WARNING = observation_pb2.EVENT_SEVERITY_WARNING
ERROR = observation_pb2.EVENT_SEVERITY_ERROR

EVENT_COST_S = 60.0
"""Each event costs its program a minute. Controllers keep events for good, and people read them."""

MAX_DEBT_S = 3600.0
"""A program may send the events of this time at once, because a fault often causes many."""

MAX_PROGRAMS = 64
"""Most programs that may be in debt: more than send events on a node, unless one changes its name each time."""

OTHERS = "others"
"""In counts of refused events: all programs above `MAX_PROGRAMS`."""

MAX_WAITING = 1024
"""Most events in the backlog. A program may use half of the room that the others leave, so there is always some."""

LONG_OUTAGE_S = 300.0
"""Shorter outages are not reported: when a controller restarts, all its nodes are away for some time."""

_NAME = re.compile(rf"[A-Za-z0-9._-]{{1,{MAX_NAME}}}")


class _Outage(NamedTuple):
    """A time without a controller. `began_s` is monotonic. `dropped` is how many reports had been dropped before."""

    began_s: float
    began_us: int
    cause: str
    dropped: int


class LocalEvents:
    """The events of one node. `on_append` is called after each event that was stored."""

    def __init__(
        self, node: str, backlog: Backlog, clock: Clock, on_append: Callable[[], None]
    ) -> None:
        self._backlog = backlog
        self._clock = clock
        self._on_stored = on_append
        self._log = EventLog(node)
        #: When the events of each program that is in debt will be paid for, in monotonic seconds.
        self._paid_at_s: dict[str, float] = {}
        self._refused: Counter[str] = Counter()
        self._outage: _Outage | None = None

    def submit(self, event: observation_pb2.LocalEvent) -> None:
        """Store an event of a program; durable on return. Raises EventRefused, StateUnavailable."""
        _check(event)
        self._store(event, event.program)

    def emit(
        self,
        event_type: str,
        text: str = "",
        values: Mapping[str, object] = MappingProxyType({}),
        severity: observation_pb2.EventSeverity = INFO,
    ) -> None:
        """Report what the agent decided or noticed. Long texts are cut.

        If the event cannot be stored, it is only logged.
        """
        event = observation_pb2.LocalEvent(
            program=AGENT,
            severity=severity,
            type=event_type,
            text=_line(text, MAX_TEXT),
            values={name: _line(str(value), MAX_VALUE) for name, value in values.items()},
        )
        try:
            # Each type is limited on its own, so that one that repeats does not keep out the others.
            self._store(event, f"{AGENT} {event_type}")
        except (EventRefused, StateUnavailable) as error:
            self._log.warning("event_write_failed", type=event_type, text=text, cause=error)

    def report_refused(self) -> None:
        """Report which programs sent too many events since the last call, and how many were refused."""
        if self._refused:
            refused, self._refused = self._refused, Counter()
            text = f"{refused.total()} events were refused, because there were too many"
            self.emit("events_refused", text, dict(refused.most_common(MAX_VALUES)), WARNING)

    def outage_began(self, cause: str) -> None:
        """Note that the link to the controller was lost. Does nothing until the outage has ended."""
        if self._outage is None:
            now_s, now_us = self._clock.monotonic_s(), self._clock.wall_us()
            self._outage = _Outage(now_s, now_us, cause, self._backlog.superseded)

    def outage_ended(self) -> bool:
        """Report an outage that has ended, if it was long. Returns whether it was."""
        outage, self._outage = self._outage, None
        if outage is None or self._clock.monotonic_s() - outage.began_s < LONG_OUTAGE_S:
            return False
        values = {"since": timestamp(outage.began_us).ToJsonString()}
        if dropped := self._backlog.superseded - outage.dropped:
            values["dropped_reports"] = str(dropped)
        text = f"the node ran without a controller: {outage.cause}"
        self.emit("absence_ended", text, values, WARNING)
        return True

    def _store(self, event: observation_pb2.LocalEvent, rate_key: str) -> None:
        problem = self._charge(rate_key) or self._backlog_full_reason(event.program)
        if problem:
            is_counted = event.program in self._refused or len(self._refused) < MAX_PROGRAMS
            self._refused[event.program if is_counted else OTHERS] += 1
            raise EventRefused(problem)
        now = timestamp(self._clock.wall_us())
        event.event_time.CopyFrom(now)
        self._backlog.append(nodelink_pb2.Report(time=now, local_event=event), {})
        self._on_stored()

    def _charge(self, rate_key: str) -> str:
        """Charges a program for an event. Returns why it may not send any now, or an empty text."""
        now_s = self._clock.monotonic_s()
        self._paid_at_s = {name: at_s for name, at_s in self._paid_at_s.items() if at_s > now_s}
        is_new = rate_key not in self._paid_at_s and not rate_key.startswith(f"{AGENT} ")
        if is_new and len(self._paid_at_s) >= MAX_PROGRAMS:
            return f"{MAX_PROGRAMS} programs sent events recently; no more are allowed"
        paid_at_s = self._paid_at_s.get(rate_key, now_s) + EVENT_COST_S
        if paid_at_s > now_s + MAX_DEBT_S:
            return (
                f"too many events of {rate_key}: {MAX_DEBT_S / EVENT_COST_S:.0f} are allowed at once, "
                f"and then one every {EVENT_COST_S:.0f} seconds"
            )
        self._paid_at_s[rate_key] = paid_at_s
        return ""

    def _backlog_full_reason(self, program: str) -> str:
        """Returns why no event of a program can wait now, or an empty text."""
        waiting = self._backlog.events_waiting()
        if waiting[program] < MAX_WAITING - waiting.total():
            return ""
        return f"{waiting[program]} events of {program} wait for a controller already"


def _check(event: observation_pb2.LocalEvent) -> None:
    """Raises EventRefused if a program may not send this event."""
    for what, name in (("program", event.program), ("type", event.type)):
        if not _NAME.fullmatch(name):
            raise EventRefused(f"{what} must be 1 to 64 letters, digits, '.', '_' or '-'")
    if event.program == AGENT:
        raise EventRefused(f"{AGENT} is the agent itself; use another name for the program")
    if len(event.values) > MAX_VALUES:
        raise EventRefused(f"an event has at most {MAX_VALUES} values")
    _check_line("text", event.text, MAX_TEXT)
    for name, value in event.values.items():
        if not _NAME.fullmatch(name):
            raise EventRefused(
                "the name of a value must be 1 to 64 letters, digits, '.', '_' or '-'"
            )
        _check_line(f"value {name}", value, MAX_VALUE)


def _check_line(what: str, line: str, limit: int) -> None:
    if line != _line(line, limit):
        raise EventRefused(f"{what} must be one line of at most {limit} printable characters")


def _line(text: str, limit: int) -> str:
    """The text as one line that a terminal can show, with at most `limit` characters."""
    return "".join(letter if letter.isprintable() else " " for letter in text[:limit])
