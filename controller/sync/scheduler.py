"""Schedules the work of a replica's sync sessions, so that an idle child costs only its heartbeats.

A commit wakes only the sessions that replicate one of its domains. One timer serves all sessions, so their heartbeats
are sent together. When many sessions have work at once, for example after a failover, they take turns, and the event
loop stays free to renew the leader lease.
"""

import asyncio
import contextlib
import time
from collections.abc import Container, Iterable, Iterator
from typing import Protocol

from controller.readmodel.changes import Changes
from controller.scheduling.turns import Turns
from federation.events.identifiers import StreamId
from federation.rules.authority import AuthorityTable
from federation.state.applied import AppliedCommit
from federation.state.digests import MERGED_LANES
from federation.state.state import FederationState
from souverix.tasks import spawn

#: Interval at which a session checks its timers and sends batched events.
TICK_S = 1.0

#: Frames, log pages and wake-ups per iteration of the event loop. The largest take about 10 ms each.
TURNS_PER_ITERATION = 8

#: Ticks per iteration of the event loop. A lease renewal takes several iterations, so all of them must be short.
TICKS_PER_ITERATION = 32

#: Maximum number of frames from children that wait in the journal, whose queue they share with API writes. Further
#: frames wait undecoded, within each child's flow-control credit.
MAX_INGESTING_FRAMES = 128

#: One child's share of those frames, so that its siblings do not queue behind its whole backlog.
MAX_INGESTING_FRAMES_PER_CHILD = 32


class ScheduledSession(Protocol):
    """The scheduler's view of a `SessionDriver`."""

    #: The monotonic time before which the session needs no tick.
    next_tick_ms: int

    def on_commit(self, applied_commit: AppliedCommit) -> None:
        """Handles a commit that may concern the peer."""

    def start_tick(self) -> None:
        """Starts a task that runs the session's timers once."""


class SessionScheduler:
    """Delivers commits and ticks to the open sessions. Dictionaries without values serve as ordered sets."""

    def __init__(self, state: FederationState, changes: Changes) -> None:
        self.turns = Turns(TURNS_PER_ITERATION)
        self.ingest_slots = asyncio.Semaphore(MAX_INGESTING_FRAMES)
        self._state = state
        self._changes = changes
        #: All sessions, each with the child's domain, or with "" if the session receives every commit.
        self._sessions: dict[ScheduledSession, str] = {}
        self._by_domain: dict[str, dict[ScheduledSession, None]] = {}
        self._background = contextlib.ExitStack()

    @contextlib.contextmanager
    def schedule(self, session: ScheduledSession) -> Iterator[None]:
        """Delivers ticks and all commits to `session` until the block exits."""
        if not self._sessions:
            self._background.enter_context(self._changes.listen(self._on_commit))
            self._background.callback(spawn(self._run_timer(), on_failure=None).cancel)
        self._add(session, "")
        try:
            yield
        finally:
            self._remove(session)
            if not self._sessions:
                self._background.close()

    def narrow(self, session: ScheduledSession, child_domain: str) -> None:
        """Limits a scheduled session to the commits that concern the child in `child_domain`."""
        self._remove(session)
        self._add(session, child_domain)

    def _add(self, session: ScheduledSession, domain: str) -> None:
        self._sessions[session] = domain
        self._by_domain.setdefault(domain, {})[session] = None

    def _remove(self, session: ScheduledSession) -> None:
        domain = self._sessions.pop(session)
        del self._by_domain[domain][session]
        if not self._by_domain[domain]:
            del self._by_domain[domain]

    def _on_commit(self, applied_commit: AppliedCommit) -> None:
        domains: Iterable[str] = self._by_domain
        if not (applied_commit.authority_changed or applied_commit.holds_changed):
            children = find_affected_children(self._state.authority, applied_commit.streams, self._by_domain)
            domains = ["", *sorted(children)]
        for domain in domains:
            for session in self._by_domain.get(domain, ()):
                session.on_commit(applied_commit)

    async def _run_timer(self) -> None:
        while True:
            await asyncio.sleep(TICK_S)
            now_ms = time.monotonic_ns() // 1_000_000
            due = [session for session in self._sessions if session.next_tick_ms <= now_ms]
            for start in range(0, len(due), TICKS_PER_ITERATION):
                for session in due[start : start + TICKS_PER_ITERATION]:
                    if session in self._sessions:
                        session.start_tick()
                # Yield after the last ticks too, so that a timer that they start does not narrowly miss a later tick.
                await asyncio.sleep(0)


def find_affected_children(
    tree: AuthorityTable, streams: Iterable[StreamId], child_domains: Container[str]
) -> set[str]:
    """Returns the domains among `child_domains` whose links may replicate one of `streams`."""
    affected: set[str] = set()
    for stream in streams:
        path = tree.get_path(stream.domain) or (stream.domain,)
        children = [domain for domain in path if domain in child_domains]
        # Children receive the streams of their ancestors too, except for audit and local streams.
        if not children and stream.lane in MERGED_LANES:
            children = [domain for domain in tree.get_branch(stream.domain) if domain in child_domains]
        affected.update(children)
    return affected
