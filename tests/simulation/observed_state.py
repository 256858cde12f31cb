"""Checks invariants I4, I5, I9, I45 and I46 whenever an event takes effect."""

from collections.abc import Iterable, Iterator

from federation.events.chain import Verifier, is_pruned
from federation.events.codec import Term, Write
from federation.events.identifiers import StreamId
from federation.rules.restrictions import KnownInvalidations
from federation.rules.streams import ReceivedBatch
from federation.state.applied import AppliedCommit
from federation.state.state import FederationState
from federation.writes.transfers import authority_key
from souverix.internal.v1 import event_pb2
from tests.simulation.fields.checks import check_commit
from tests.simulation.history import SHARED_IDS, History
from tests.simulation.theft.record import TheftObserver
from tests.simulation.world import InvariantViolated, count_examination


def has_joined(state: FederationState, domain: str) -> bool:
    """Returns whether a domain is active, and has a controller."""
    return domain in state.authority.records and state.authority.has_controller(domain)


class ObservedState(FederationState):
    """A `FederationState` that checks the order and the conditions of each effect."""

    def __init__(
        self,
        controller: str,
        verifier: Verifier,
        root_key: bytes,
        history: History,
        known_invalidations: KnownInvalidations | None = None,
    ) -> None:
        super().__init__(controller, verifier, root_key, known_invalidations)
        self._history = history
        self.theft = TheftObserver(controller, history.theft)
        self._effects: dict[StreamId, int] = {}
        self._removed: set[tuple[StreamId, int]] = set()
        self._granted: set[str] = set()
        #: The domains whose joins have been applied.
        self._joined: set[str] = set()
        self._terms: dict[str, int] = {}
        #: The IDs of the requests whose writes have been applied.
        self.executed: set[str] = set()
        #: By domain: the offset of the commit with which its first retirement took effect.
        self.retired_at: dict[str, int] = {}

    def apply(
        self,
        offset: int,
        commit: event_pb2.Commit,
        prepared_batches: dict[tuple[StreamId, int], ReceivedBatch] | None = None,
    ) -> AppliedCommit:
        """Applies a commit, and checks the resulting digests and values."""
        applied = super().apply(offset, commit, prepared_batches)
        self._history.digests.check_commit(self, applied, self._removed)
        check_commit(self._history, self, applied)
        for domain in sorted(self._joined) if applied.authority_changed else ():
            if (record := self.authority.get_record(domain)) is not None and record.awaits_controller:
                raise InvariantViolated("I45", f"{self.controller} has the join of {domain}, but still waits for it")
        return applied

    def _append_batch(
        self,
        stream: StreamId,
        batch: event_pb2.EventBatch,
        decoded: ReceivedBatch,
        commit: event_pb2.Commit,
        applied: AppliedCommit,
    ) -> None:
        self._removed.update(
            (stream, number) for number, event in enumerate(batch.events, batch.first_sequence) if is_pruned(event)
        )
        self.theft.note_stored(decoded.writes)
        super()._append_batch(stream, batch, decoded, commit, applied)

    def _merge_fast_path(self, stream: StreamId, writes: Iterable[Write], applied: AppliedCommit) -> Iterator[Write]:
        writes = list(writes)
        unchecked = iter(writes)
        for write in super()._merge_fast_path(stream, writes, applied):
            while (merged := next(unchecked)) is not write:
                self._check_effect(stream, merged)
            yield write
        for merged in unchecked:
            self._check_effect(stream, merged)

    def _merge(self, stream: StreamId, write: Write, applied: AppliedCommit) -> None:
        self._check_effect(stream, write)
        super()._merge(stream, write, applied)
        if write.aspect == "retirement":
            self.retired_at.setdefault(stream.domain, applied.offset)

    def _check_effect(self, stream: StreamId, write: Write) -> None:
        self.theft.check_effect(stream, write)
        expected = self._effects.get(stream, 0) + 1
        if write.sequence < expected:
            raise InvariantViolated("I9", f"{self.controller} applies {stream} {write.sequence} again")
        if any((stream, n) not in self._removed for n in range(expected, write.sequence)):
            raise InvariantViolated("I4", f"{self.controller} applies {stream} {write.sequence} before {expected}")
        self._effects[stream] = write.sequence
        if not self._history.wrote((stream, write.sequence), write.raw):
            raise InvariantViolated(
                "I10",
                f"{self.controller} applies {stream} {write.sequence}, which {stream.origin.controller} never wrote",
            )
        self.executed.add(write.request_id)
        writer = stream.origin.controller
        if write.aspect in ("key_grant", "genesis", "authority"):
            self._grant(stream, write)
        if writer != self.controller:
            self._check_grounds(stream, write, writer)

    def _grant(self, stream: StreamId, write: Write) -> None:
        body = write.body()
        if write.aspect == "key_grant":
            self._granted.add(body.controller)
            return
        record = body.authority if write.aspect == "genesis" else body
        if write.aspect == "genesis":
            self._granted.add(body.key.controller)
        self._terms[stream.domain] = max(self._terms.get(stream.domain, 0), record.term)
        if stream.domain in SHARED_IDS:
            return
        if record.controller:
            self._joined.add(stream.domain)
        known = self._history.masters.setdefault((stream.domain, tuple(record.since)), record.master_of_record)
        if known == record.master_of_record:
            return
        # A transfer that was lost or voided cannot reserve its term.
        self._history.reissued_terms.add(stream.domain)
        upstream = {stream.origin.controller, *self.authority.controllers_on_path(record.parent)}
        if upstream.isdisjoint(self._history.forgetful) and not self._has_rival_declarations(record.parent):
            raise InvariantViolated(
                "I5",
                f"{stream.domain} has two masters since {tuple(record.since)}: {known} and {record.master_of_record}",
            )

    def _has_rival_declarations(self, domain: str) -> bool:
        """Returns whether a waiting domain on this path was declared on both sides of a partition.

        Each declaration names its writer as the master-of-record in the first term, so both can create subdomains.
        """
        for ancestor in self.authority.get_path(domain) or ():
            declarations = (write for write in self._history.by_key.get(authority_key(ancestor), ()) if not write.term)
            if len({write.origin.controller for write in declarations if write.body().awaits_controller}) > 1:
                return True
        return False

    def _check_grounds(self, stream: StreamId, write: Write, writer: str) -> None:
        # An upstream controller can also vouch for events, by their chain hash.
        is_certified = [key_id for _, key_id in self.streams[stream].keys[-1:]] == [""]
        count_examination("I4")
        if writer not in self._granted and not is_certified:
            raise InvariantViolated(
                "I4", f"{self.controller} applies {stream} {write.sequence} before its writer's key"
            )
        term = self.authority.get_term(stream.domain)
        if not term and write.aspect not in ("authority", "genesis"):
            raise InvariantViolated("I4", f"{self.controller} applies {stream} {write.sequence} before its domain")
        # Its writer may have known a record that lost against a concurrent one.
        latest = tuple(self._terms.get(at, 0) for at in self.authority.get_path(stream.domain) or ())
        must_wait = write.aspect in ("authority", "key_grant") and stream.domain not in self.authority.retired
        if must_wait and write.term > max(term, latest, *self._list_later_terms(stream, write, latest[:-1])):
            raise InvariantViolated(
                "I4", f"{self.controller} applies {stream} {write.sequence} of term {write.term} under {term}"
            )

    def _list_later_terms(self, stream: StreamId, write: Write, parent_term: Term) -> list[Term]:
        """Returns the terms that a write's successors in its stream start, and for which it therefore cannot wait."""
        waiting = (later for batch in self.streams[stream].waiting for later in batch.writes if later)
        records = (later.body() for later in waiting if later.aspect == "authority" and later.sequence > write.sequence)
        return [(*parent_term, record.term) for record in records]
