"""The state of one controller, built by replaying its event log.

The state changes only in `State.apply`, commit by commit. The same log always gives the same state.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Iterable, Iterator, Sequence

from federation.errors import CorruptLog
from federation.events.aspects import (
    ADMISSION,
    AUDIT,
    AUTHORITY,
    CONFIRMATION,
    CONFLICT,
    DECLARED,
    EXISTENCE,
    GENESIS,
    KEY_GRANT,
    NAME_COLLISION,
    PLACEMENT,
    RETIREMENT,
    ROOT_SUCCESSION,
    RUN_DECISION,
)
from federation.events.chain import Verifier, chain_start
from federation.events.codec import EventDecoder, Write, stream_from_message
from federation.events.identifiers import B, Dot, Key, Lane, StreamId, as_key
from federation.events.merge import (
    Precedence,
    Siblings,
    Weight,
    concurrent_writes,
    merge,
    weight_of,
    winner_of,
)
from federation.rules.acceptance import BATCH_DECISION_ASPECTS, adopt_genesis, check_decision
from federation.rules.authority import AuthorityTable
from federation.rules.bounds import BOUNDING_FACTS, KnownInvalidations, Limit, decided_stream
from federation.rules.evidence import Evidence
from federation.rules.keys import KeyRing
from federation.rules.streams import ReceivedRun, StreamState, decode_run
from federation.rules.truncation import Reappending, truncations_of
from federation.rules.validity import Validity
from federation.state.applied import TRANSITION_ASPECTS, RecentAudits, as_audit_item
from federation.state.applied import Applied as Applied
from federation.state.applied import AuditItem as AuditItem
from federation.state.confirmations import Confirmations
from federation.state.conflicts import ConflictLedger
from federation.state.deletions import lost_values
from federation.state.dropped_events import DroppedEvents
from federation.state.plain_writes import merge_plain
from federation.state.progress import Merges, Progress
from federation.state.requests import RememberedRequests
from federation.state.table import Aspects, Table
from federation.state.timestamp_caps import TimestampCaps
from souverix.internal.v1 import event_pb2
from souverix.v1 import controller_pb2, signing_key_pb2

#: Facts that stay valid after a later write has replaced them. For example, the lowest timestamp cap counts, and a
#: granted key keeps its signatures valid.
ACCUMULATING_ASPECTS = frozenset(aspect for aspect in DECLARED if aspect.options.core.accumulates)


class State:
    """The state built from the log of `controller`.

    The controller's own streams need no acceptance check, because their events were decided here. `root_chain` leads
    from `root_key` to the root that signed the genesis, if that is a different root. Raises `RootChainRefused`.

    A new fact can make events invalid that are already in effect. Then the state must be rebuilt from the log (see
    `federation.rules.validity`).
    """

    def __init__(
        self,
        controller: str,
        verifier: Verifier,
        root_key: bytes,
        known_invalidations: KnownInvalidations | None = None,
        root_chain: Sequence[signing_key_pb2.RootSuccession] = (),
    ) -> None:
        self.controller = controller
        self.streams: dict[StreamId, StreamState] = {}
        self.table = Table()
        #: Returns the writes of a key that no other write has seen; empty if the key was never written.
        self.siblings = self.table.siblings
        self.authority = AuthorityTable()
        self.keys = KeyRing(verifier, root_key, root_chain)
        self.timestamp_caps = TimestampCaps()
        self.conflicts = ConflictLedger()
        self.confirmations = Confirmations()
        #: (domain, subject) of each deleted subject with a value that no deletion had seen. See
        #: `federation.state.deletions`.
        self.lost_changes: set[tuple[str, str]] = set()
        self.requests = RememberedRequests()
        #: subject -> domains that hold a write about it.
        self.domains_of_subject = self.table.domains_of_subject
        self.audits: deque[AuditItem] = RecentAudits()
        #: Number of audit entries that ever took effect.
        self.audits_seen = 0
        self.decoder = EventDecoder()
        self.next_offset = 0
        #: Hybrid clock of the log's last writer. The next writer continues from it. Peers' timestamps can move it
        #: forward only within a bound (`clock.MAX_AHEAD_MS`).
        self.clock = 0
        #: Offsets of commits that hold runs of the control lane, in order.
        self.control_offsets = array("Q")
        self.evidence = Evidence()
        #: Own events that only this log held, in streams that were truncated. They must be appended again.
        self.reappending = Reappending()
        self.dropped = DroppedEvents()
        #: domain -> timestamp of the authority record with which the unbroken tenure of the current master began.
        self.term_start_stamps: dict[str, int] = {}
        #: True if a control fact took effect that blocked streams may have waited for.
        self._recheck = False
        #: Decides whether events are still valid, apart from signing keys and authority.
        self.validity = Validity(controller, self.keys, self.authority, self.streams)
        self._progress = Progress(controller, self.keys, self.authority, self.validity)
        #: Streams that are checked again whenever control facts change.
        self.blocked = self._progress.blocked
        if known_invalidations is not None:
            self.validity.preload(known_invalidations)

    # Reading.

    def winner(self, key: Key[B]) -> Write[B] | None:
        """Returns the winning write of a key, or None if the key was never written."""
        siblings = self.siblings(key)
        if not siblings:
            return None
        return siblings[0] if len(siblings) == 1 else winner_of(key, siblings, self.rank)

    def rank(self, key: Key, write: Write) -> Precedence:
        """Returns the precedence of a write among the concurrent values of its key."""
        if write.aspect == EXISTENCE and write.body_as(EXISTENCE).yields:
            return Precedence((), Weight.YIELDS, self.effective_stamp(key, write))
        if write.aspect == AUTHORITY:
            # Two authority records can follow the same record. The one with the later term wins, because others may
            # have seen it.
            term = (*write.term, write.body_as(AUTHORITY).term)
        else:
            term = self.authority.rank_term(key.domain, write)
        weight = weight_of(unconfirmed=write.unconfirmed, last_write_wins=write.last_write_wins)
        return Precedence(term, weight, self.effective_stamp(key, write))

    def effective_stamp(self, key: Key, write: Write) -> int:
        """Returns the write's timestamp, limited by the timestamp caps that cover it."""
        return self.timestamp_caps.effective_stamp(key.domain, write.aspect.lane, write)

    def received(self, stream: StreamId) -> int:
        """Returns the number of the last event held of a stream, or 0."""
        stream_state = self.streams.get(stream)
        return stream_state.received if stream_state else 0

    def chain_hash(self, stream: StreamId) -> bytes:
        """Returns the stream's chain hash after its last received event."""
        stream_state = self.streams.get(stream)
        return stream_state.chain_hash if stream_state else chain_start(stream)

    def positions_at(self, stream: StreamId, offset: int) -> tuple[tuple[StreamId, int], ...]:
        """Returns the last event numbers that the commit at `offset` brought, by stream.

        Covers the streams of the same domain and origin in all lanes except audit.
        """
        found = []
        for lane in (Lane.CONTROL, Lane.STATE, Lane.TELEMETRY):
            sibling = StreamId(stream.domain, stream.origin, lane)
            stream_state = self.streams.get(sibling)
            last = stream_state.index.last_at(offset) if stream_state is not None else None
            if last is not None:
                found.append((sibling, last))
        return tuple(found)

    def limit(self, stream: StreamId) -> Limit | None:
        """Returns up to which event a stream counts, or None if it has no limit."""
        return self.validity.limit(stream)

    def ended_incarnation(self) -> int:
        """Returns the highest incarnation under which this controller may no longer write, or 0.

        An incarnation ends when a controller above revokes its streams, or when they are truncated here.
        """
        truncated = [
            each.incarnation
            for each in self.validity.discovered.truncations
            if each.stream.origin.controller == self.controller
        ]
        return max([self.validity.bounds.sealed_incarnation(self.controller), *truncated])

    def own_incarnation(self) -> int:
        """Returns the lowest incarnation under which this controller may write, according to its log."""
        wrote = [
            s.origin.incarnation for s in self.streams if s.origin.controller == self.controller
        ]
        return max([self.ended_incarnation() + 1, *wrote])

    def own_streams(self) -> dict[StreamId, StreamState]:
        """Returns the streams of this controller, except those of the audit lane, whose events are not merged."""
        return {
            stream: stream_state
            for stream, stream_state in self.streams.items()
            if stream.origin.controller == self.controller and stream.lane is not Lane.AUDIT
        }

    def control_offsets_within(self, first: int, last: int) -> frozenset[int]:
        """Returns the offsets from `first` to `last` whose commits hold events of the control lane."""
        offsets = self.control_offsets
        return frozenset(offsets[bisect_left(offsets, first) : bisect_right(offsets, last)])

    def subjects_of(self, domain: str, kind: str) -> Iterator[str]:
        """Returns the subjects of one kind ("nodes", "policies", …) that were ever written in a domain."""
        return iter(self.table.subjects.get((domain, kind), ()))

    def subjects_everywhere(self, kind: str) -> Iterator[tuple[str, str]]:
        """Returns (domain, subject) for each subject of one kind, in all domains."""
        for (domain, its_kind), subjects in list(self.table.subjects.items()):
            if its_kind == kind:
                for subject in subjects:
                    yield domain, subject

    def take_over(self, other: State) -> None:
        """Replaces this state by another state of the same controller. Do not use `other` afterwards."""
        vars(self).update(vars(other))

    # Replaying the log.

    def apply(
        self,
        offset: int,
        commit: event_pb2.Commit,
        prepared: dict[tuple[StreamId, int], ReceivedRun] | None = None,
    ) -> Applied:
        """Applies the commit at `offset` and returns what changed. `prepared` holds runs that are decoded already, by
        (stream, first event number). Raises `CorruptLog` if offsets or event numbers have gaps.
        """
        if offset != self.next_offset:
            raise CorruptLog(f"commit {offset} follows {self.next_offset - 1}")
        applied = Applied(offset)
        if commit.clock < self.clock:
            self.timestamp_caps.note_clock_set_back(self.own_streams(), commit)
        self.clock = commit.clock
        truncations, truncated_late = self.validity.truncations, self.validity.truncated_late
        for run, dropped_by in truncations.runs(commit):
            stream = stream_from_message(run.stream)
            if stream in truncated_late:
                continue
            if dropped_by is not None:
                if stream.origin.controller == self.controller:
                    self.reappending.dropped(offset, dropped_by)
                else:
                    self.dropped.add(stream.domain, decode_run(self.decoder, stream, run).writes)
                continue
            decoded = prepared.get((stream, run.first_sequence)) if prepared else None
            if decoded is None:
                decoded = decode_run(self.decoder, stream, run)
            self._append_run(stream, run, decoded, commit, applied)
        for refused in commit.quarantined:
            stream = stream_from_message(refused.run.stream)
            decisions = self.validity.bounds.decisions(stream)
            self.evidence.keep(stream, refused, offset, commit.time_ms, decisions)
            applied.quarantined.append((stream, refused.reason))
        if commit.HasField("repair"):
            self._repair(commit, applied)
        applied.keys = list(dict.fromkeys(applied.keys))
        self.next_offset = offset + 1
        return applied

    def _repair(self, commit: event_pb2.Commit, applied: Applied) -> None:
        repair = commit.repair
        if repair.truncations:
            self.validity.truncate(truncations_of(commit))
            self.reappending.truncated(commit.offset)
            applied.authority_changed = True
        if repair.HasField("reappended"):
            self.reappending.done(repair.reappended.offset, repair.reappended.events)
            applied.authority_changed |= not self.reappending

    def _append_run(
        self,
        stream: StreamId,
        run: event_pb2.Run,
        decoded: ReceivedRun,
        commit: event_pb2.Commit,
        applied: Applied,
    ) -> None:
        offset = applied.offset
        state = self.streams.get(stream)
        if state is None:
            state = self.streams[stream] = StreamState(0, chain_start(stream))
        if run.first_sequence != state.received + 1:
            raise CorruptLog(f"run of {stream} at {run.first_sequence} follows {state.received}")
        follows = state.chain_hash
        state.received = run.seal.sequence
        state.chain_hash = run.seal.chain_hash
        last = decoded.writes[-1]
        stamp = last.stamp if last is not None else run.removed_stamp
        state.index.add(state.received, offset, commit.time_ms, decoded.kinds(), stamp)
        if self.validity.bounds.concern(stream):
            decoded = decoded.with_events(run.events, follows)
        state.waiting.append(decoded)
        if stream.origin.controller == self.controller:
            self.timestamp_caps.note_copies(stream, run.seal.chain_hash, decoded.writes, commit)
        else:
            self.timestamp_caps.note_ahead(
                stream, run.seal.chain_hash, decoded.writes, commit.time_ms, commit.clock
            )
            self.dropped.record_applied(stream.domain, decoded.writes)
        applied.streams.add(stream)
        control = self.control_offsets
        if stream.lane is Lane.CONTROL and not (control and control[-1] == offset):
            control.append(offset)
        merges = Merges(self._merge_plain, self._merge)
        self._progress.advance(stream, state, applied, merges)
        if state.waiting and state.waiting[-1] is decoded:
            state.waiting[-1] = decoded.with_events(run.events, follows)
        while self._recheck:
            self._recheck = False
            for blocked in sorted(self.blocked, key=lambda s: (s.lane, s)):
                self._progress.advance(blocked, self.streams[blocked], applied, merges)

    def _merge_plain(
        self, stream: StreamId, writes: Iterable[Write], applied: Applied
    ) -> Iterator[Write]:
        return merge_plain(self, stream, writes, applied)

    def _merge(self, stream: StreamId, write: Write, applied: Applied) -> None:
        domain, subject, aspect = stream.domain, write.subject, write.aspect
        if aspect == AUDIT:
            item = as_audit_item((stream, write.sequence, write.raw))
            self.audits.append(item)
            self.audits_seen += 1
            applied.audits.append(item)
            return
        key = as_key((domain, subject, aspect))
        if aspect in TRANSITION_ASPECTS:
            applied.transitions.append((key, write))
        if write.unconfirmed:
            # Include superseded writes: a controller that has such a write but not its successor waits for the
            # confirmation.
            self.confirmations.record_unconfirmed(stream, key, write)
        aspects = self.table.aspects_to_change(domain, subject)
        previous = aspects.get(aspect)
        if self.validity.truncations and write.origin.controller == self.controller:
            self.reappending.record_applied(key, write)
        if previous is None:
            aspects[aspect] = (write,)
        else:
            siblings = merge(previous, write)
            if self.validity.truncations:
                for masked in self.validity.masked(stream, (*previous, write), siblings):
                    self.reappending.masked[key] = masked
            if siblings is previous:
                self._note_covered(stream, key, write, previous, applied)
                return
            aspects[aspect] = siblings
            if len(previous) > 1 or len(siblings) > 1:
                self.conflicts.record_concurrent(key, concurrent_writes(key, siblings, self.rank))
        if write.resolves:
            self.conflicts.record_resolution(key, write, previous or (), self._is_applied)
        applied.keys.append(key)
        if write.request_id:
            self.requests.note(stream, write, applied.offset)
        if aspect.contested:
            if write.term < self.authority.term_of(domain):
                self._note_superseded(key, write, applied)
            # A writer has seen its own deletions.
            existence = aspects.get(EXISTENCE, ())
            by_other = len(existence) > 1 or (existence and existence[0].origin != write.origin)
            if by_other or aspect == EXISTENCE:
                self._note_lost_changes(key, aspects)
        if stream.lane is Lane.CONTROL:
            self._control(stream, key, write, applied)
        elif aspect == CONFLICT:
            self.conflicts.take_record(write)
        elif aspect == CONFIRMATION:
            applied.keys += self.confirmations.record_confirmation(stream.domain, write.body())

    def _note_covered(
        self, stream: StreamId, key: Key, write: Write, siblings: Siblings, applied: Applied
    ) -> None:
        """Handles a write that arrives after a write that had seen it.

        The value is superseded. Its request id and conflict resolutions still count.
        """
        self.conflicts.record_superseded(key, write)
        if write.resolves:
            self.conflicts.record_resolution(key, write, siblings, self._is_applied)
        if write.request_id:
            self.requests.note(stream, write, applied.offset)
        if write.aspect in ACCUMULATING_ASPECTS:
            self._control(stream, key, write, applied)

    def _note_superseded(self, key: Key, write: Write, applied: Applied) -> None:
        """Records a late write of a former master.

        A write is late if it was made after the successor's tenure began. Earlier writes may arrive at any time.
        """
        if write.unconfirmed or key.aspect == AUTHORITY:
            return
        term = self.authority.term_of(key.domain)
        is_outranked = self.authority.rank_term(key.domain, write) < term
        if is_outranked and write.stamp > self.term_start_stamps.get(key.domain, 0):
            applied.superseded.append((key, write))

    def _note_lost_changes(self, key: Key, aspects: Aspects) -> None:
        if lost_values(aspects):
            self.lost_changes.add((key.domain, key.subject))
        else:
            self.lost_changes.discard((key.domain, key.subject))

    def _is_applied(self, key: Key, dot: Dot) -> bool:
        lane = key.aspect.lane
        stream = self.streams.get(StreamId(key.domain, dot.origin, lane))
        return stream is not None and dot.sequence <= stream.applied

    def _control(self, stream: StreamId, key: Key, write: Write, applied: Applied) -> None:
        """Applies a control fact that other decisions depend on. Blocked streams are checked again only after the
        current run, because one of them may be the stream of this fact.
        """
        aspect = write.aspect
        if aspect == ADMISSION:
            capped = self.timestamp_caps.put(stream.domain, write.body())
            self._recheck_winners(capped, applied)
            return
        if aspect == NAME_COLLISION:
            # The id of a node may mean another node from now on (see `federation.state.names`).
            placement = Key(key.domain, key.subject.partition("/")[2], PLACEMENT)
            if self.siblings(placement):
                applied.keys.append(placement)
            return
        if aspect == AUTHORITY:
            self._put_authority(key, applied)
        elif aspect == RETIREMENT:
            # A retired controller is cut off, and no more: its own domain still counts for it.
            own = self.authority.domain_served_by(self.controller) or ""
            if not self.authority.is_within(own, key.domain):
                self.authority.retire(key.domain)
        elif aspect == KEY_GRANT:
            self.keys.put(write.body())
        elif aspect == GENESIS:
            adopt_genesis(write, stream, self.keys, self.authority)
        elif aspect == ROOT_SUCCESSION:
            self.keys.roots.take(write.body())
        elif aspect in BOUNDING_FACTS:
            self._bound(stream, write)
        else:
            return
        applied.authority_changed = True
        self._recheck = True

    def _bound(self, stream: StreamId, write: Write) -> None:
        """Applies a fact of `BOUNDING_FACTS`.

        A decision that its author was not entitled to make is ignored, even if this controller wrote it.
        """
        aspect, body = write.aspect, write.body()
        # After a repair, the log can declare a domain later than this controller's own decisions about it. These were
        # checked when they were written, and must stay in effect.
        precedes_domain = (
            stream.origin.controller == self.controller
            and self.authority.path_of(stream.domain) is None
        )
        needs_check = aspect in BATCH_DECISION_ASPECTS and not precedes_domain
        if needs_check and check_decision(stream, write, self.keys, self.authority):
            return
        self.validity.take(aspect, body)
        if aspect == RUN_DECISION and body.decision == controller_pb2.BATCH_DECISION_DISCARD:
            self.evidence.discard(decided_stream(body), body.chain_hash)

    def _put_authority(self, key: Key, applied: Applied) -> None:
        for write in self.siblings(key):
            self.authority.note_term(write.body())
        winner = self.winner(key)
        if winner is None:
            return
        record = winner.body_as(AUTHORITY)
        before = self.authority.record_of(record.domain)
        if before is None or before.since != record.since:
            self.term_start_stamps[record.domain] = self.effective_stamp(key, winner)
        self.authority.put(record)
        for open_key in self.conflicts.open_keys:
            if self.authority.is_within(open_key.domain, record.domain):
                applied.keys.append(open_key)

    def _recheck_winners(self, capped: StreamId, applied: Applied) -> None:
        """Handles a new cap, which may change the winner among concurrent values, also of authority records."""
        for key in self.conflicts.open_keys:
            if key.domain == capped.domain and key.aspect.lane is capped.lane:
                applied.keys.append(key)
        authority = Key(capped.domain, f"domains/{capped.domain}", AUTHORITY)
        record = self.winner(authority)
        if record is not None and record.stamp == self.term_start_stamps.get(capped.domain):
            self.term_start_stamps[capped.domain] = self.effective_stamp(authority, record)
            applied.authority_changed = True
        if authority in self.conflicts.open_keys and capped.lane is Lane.CONTROL:
            self._put_authority(authority, applied)
            applied.authority_changed = True
            self._recheck = True
