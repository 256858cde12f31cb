"""Events of the node: what its programs tell the agent, and what the agent decides by itself.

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
"""A program may tell the events of this time at once, because a fault often causes many."""

MAX_PROGRAMS = 64
"""Most programs that may be in debt: more than tell events on a node, unless one changes its name each time."""

OTHERS = "others"
"""In counts of refused events: all programs above `MAX_PROGRAMS`."""

MAX_WAITING = 1024
"""Most events in the backlog. A program may use half of the room that the others leave, so there is always some."""

LONG_ABSENCE_S = 300.0
"""Shorter absences are not told: when a controller restarts, all its nodes are away for some time."""

_NAME = re.compile(rf"[A-Za-z0-9._-]{{1,{MAX_NAME}}}")


class _Absence(NamedTuple):
    """A time without a controller. `began_s` is monotonic. `dropped` is how many reports had been dropped before."""

    began_s: float
    began_us: int
    cause: str
    dropped: int


class LocalEvents:
    """The events of one node. `made` is called after each event that was stored."""

    def __init__(self, node: str, backlog: Backlog, clock: Clock, made: Callable[[], None]) -> None:
        self._backlog = backlog
        self._clock = clock
        self._made = made
        self._log = EventLog(node)
        #: When the events of each program that is in debt will be paid for, in monotonic seconds.
        self._paid_at_s: dict[str, float] = {}
        self._refused: Counter[str] = Counter()
        self._absence: _Absence | None = None

    def take(self, event: observation_pb2.LocalEvent) -> None:
        """Store an event of a program; durable on return. Raises EventRefused, StateUnavailable."""
        _check(event)
        self._keep(event, event.program)

    def decided(
        self,
        event_type: str,
        text: str = "",
        values: Mapping[str, object] = MappingProxyType({}),
        severity: observation_pb2.EventSeverity = INFO,
    ) -> None:
        """Tell operators what the agent decided or noticed. Long texts are cut.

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
            self._keep(event, f"{AGENT} {event_type}")
        except (EventRefused, StateUnavailable) as error:
            self._log.warning("event_not_kept", type=event_type, text=text, cause=error)

    def report_refused(self) -> None:
        """Tell operators which programs told too many events since the last call, and how many were refused."""
        if self._refused:
            refused, self._refused = self._refused, Counter()
            text = f"{refused.total()} events were refused, because there were too many"
            self.decided("events_refused", text, dict(refused.most_common(MAX_VALUES)), WARNING)

    def absence_began(self, cause: str) -> None:
        """Note that the link to the controller was lost. Does nothing until the absence has ended."""
        if self._absence is None:
            now_s, now_us = self._clock.monotonic_s(), self._clock.wall_us()
            self._absence = _Absence(now_s, now_us, cause, self._backlog.superseded)

    def absence_ended(self) -> bool:
        """Tell operators about an absence that has ended, if it was long. Returns whether it was."""
        absence, self._absence = self._absence, None
        if absence is None or self._clock.monotonic_s() - absence.began_s < LONG_ABSENCE_S:
            return False
        values = {"since": timestamp(absence.began_us).ToJsonString()}
        if dropped := self._backlog.superseded - absence.dropped:
            values["dropped_reports"] = str(dropped)
        text = f"the node ran without a controller: {absence.cause}"
        self.decided("absence_ended", text, values, WARNING)
        return True

    def _keep(self, event: observation_pb2.LocalEvent, payer: str) -> None:
        problem = self._charge(payer) or self._lack_of_room(event.program)
        if problem:
            is_counted = event.program in self._refused or len(self._refused) < MAX_PROGRAMS
            self._refused[event.program if is_counted else OTHERS] += 1
            raise EventRefused(problem)
        now = timestamp(self._clock.wall_us())
        event.event_time.CopyFrom(now)
        self._backlog.append(nodelink_pb2.Report(time=now, local_event=event), {})
        self._made()

    def _charge(self, payer: str) -> str:
        """Charges a program for an event. Returns why it may not tell any now, or an empty text."""
        now_s = self._clock.monotonic_s()
        self._paid_at_s = {name: at_s for name, at_s in self._paid_at_s.items() if at_s > now_s}
        is_new = payer not in self._paid_at_s and not payer.startswith(f"{AGENT} ")
        if is_new and len(self._paid_at_s) >= MAX_PROGRAMS:
            return f"{MAX_PROGRAMS} programs told events lately, more are not allowed"
        paid_at_s = self._paid_at_s.get(payer, now_s) + EVENT_COST_S
        if paid_at_s > now_s + MAX_DEBT_S:
            return (
                f"too many events of {payer}: {MAX_DEBT_S / EVENT_COST_S:.0f} are allowed at once, "
                f"and then one every {EVENT_COST_S:.0f} seconds"
            )
        self._paid_at_s[payer] = paid_at_s
        return ""

    def _lack_of_room(self, program: str) -> str:
        """Returns why no event of a program can wait now, or an empty text."""
        waiting = self._backlog.events_waiting()
        if waiting[program] < MAX_WAITING - waiting.total():
            return ""
        return f"{waiting[program]} events of {program} wait for a controller already"


def _check(event: observation_pb2.LocalEvent) -> None:
    """Raises EventRefused if a program may not tell this event."""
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


def _check_line(what: str, line: str, most: int) -> None:
    if line != _line(line, most):
        raise EventRefused(f"{what} must be one line of at most {most} printable characters")


def _line(text: str, most: int) -> str:
    """The text as one line that a terminal can show, with at most `most` characters."""
    return "".join(letter if letter.isprintable() else " " for letter in text[:most])
