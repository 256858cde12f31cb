"""Applies received runs in the order of their stream, as far as they may take effect.

It also tracks the streams that wait for facts that are not known yet.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from federation.events.codec import Write
from federation.events.identifiers import Lane, StreamId
from federation.rules.acceptance import PENDING_REASONS, check_event, check_run, restating_key
from federation.rules.authority import AuthorityTable
from federation.rules.keys import KeyRing
from federation.rules.streams import ReceivedRun, StreamState
from federation.rules.validity import FINAL_REASONS, Validity
from federation.state.applied import Applied


class Merges(NamedTuple):
    """The two ways to merge events of a stream. Both record what they changed."""

    #: Merges the plain ones of some events, and yields the others (see `federation.state.plain_writes`).
    plain: Callable[[StreamId, Iterable[Write], Applied], Iterator[Write]]
    #: Merges any one event.
    single: Callable[[StreamId, Write, Applied], None]


@dataclass(slots=True)
class Progress:
    """Brings runs into effect.

    Streams of `controller` need no acceptance check, because their events were decided here. A method that may stop
    returns the reason, or an empty string.
    """

    controller: str
    keys: KeyRing
    authority: AuthorityTable
    validity: Validity
    #: Streams that are checked again whenever control facts change.
    blocked: set[StreamId] = field(default_factory=set)

    def advance(
        self, stream: StreamId, state: StreamState, applied: Applied, merges: Merges
    ) -> None:
        """Brings the waiting runs of a stream into effect, in order, as far as possible."""
        waiting = state.waiting
        if not waiting:
            return
        previous_reason, state.quarantine_reason = state.quarantine_reason, ""
        while waiting:
            reason = self._apply_run(stream, state, waiting[0], applied, merges)
            state.waiting_reason = reason
            if reason:
                break
            waiting.popleft()
        else:
            self.blocked.discard(stream)
            return
        self.blocked.add(stream)
        if reason not in PENDING_REASONS:
            state.quarantine_reason = reason
            if reason != previous_reason:
                applied.quarantined.append((stream, reason))
            if reason in FINAL_REASONS:
                waiting.clear()
                self.blocked.discard(stream)

    def _apply_run(
        self,
        stream: StreamId,
        state: StreamState,
        run: ReceivedRun,
        applied: Applied,
        merges: Merges,
    ) -> str:
        own = stream.origin.controller == self.controller
        last = run.seal.sequence
        before = last - len(run.writes)
        term_of = self.authority.term_of
        is_bounded = self.validity.bounds.concern(stream)
        while (done := state.applied - before) < len(run.writes):
            end, vouched = last, False
            if is_bounded:
                part = self.validity.next_part(stream, state, run)
                if part.reason:
                    return part.reason
                if part.skipped:
                    state.skip_to(part.last)
                    continue
                end, vouched = part.last, part.vouched
            if vouched:
                state.note_key("")
            elif not own and (reason := self._check_signer(stream, state, run, done)):
                key_id = restating_key(
                    stream, run.seal, run.writes[done:], self.keys, self.authority
                )
                if not key_id:
                    return reason
                state.note_key(key_id)
                end = state.applied + 1
            writes = filter(None, run.writes[done : end - before])
            for write in merges.plain(stream, writes, applied):
                state.applied = write.sequence - 1
                if not own and (stream.lane is Lane.CONTROL or write.term > term_of(stream.domain)):
                    reason = check_event(stream, write, run.seal, self.keys, self.authority)
                    if reason:
                        return reason
                state.applied += 1
                merges.single(stream, write, applied)
            state.applied = end
        return ""

    def _check_signer(
        self, stream: StreamId, state: StreamState, run: ReceivedRun, done: int
    ) -> str:
        """Checks the key that signed a run, from event `done` of the run on."""
        reason = check_run(
            stream,
            run.seal,
            run.writes[done],
            state.applied + 1,
            self.keys,
            self.authority,
            verified=run.verified,
        )
        if not reason:
            state.note_key(run.seal.key_id)
        return reason
