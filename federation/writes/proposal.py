"""A proposal is a commit in preparation. It collects local writes and the runs received from peers.

Reads go through an overlay on the committed state. The state itself changes only in `State.apply`, after the log has
the commit.

A driver opens a proposal and lets each waiting request write or receive through it. The driver takes a mark before each
request and reverts to the mark if the request is refused. Then it builds the bytes, appends them to the log and applies
the commit. If the append fails, it drops the proposal with its overlay.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from google.protobuf.message import DecodeError

from federation.errors import InvalidWrite, WrongState
from federation.events.aspects import AUDIT, AUTHORITY, DECLARED, GENESIS, KEY_SUCCESSION
from federation.events.causality import CausalContext, covers, has_seen
from federation.events.chain import KeyPair, Signer, build_sealed_runs, compute_key_id
from federation.events.clock import HybridClock
from federation.events.codec import (
    Term,
    Write,
    as_write,
    encode_event,
    stream_from_message,
    with_audit_stamp,
    with_context,
)
from federation.events.identifiers import (
    Aspect,
    B,
    Dot,
    Identity,
    Key,
    Lane,
    Origin,
    StreamId,
    as_key,
)
from federation.events.merge import Siblings, conflicting_writes, context_after, merge, pick_winner
from federation.rules.key_proofs import sign_endorsement
from federation.rules.streams import ReceivedRun, own_stream
from federation.state.deletions import deletion_context
from federation.state.state import FederationState
from federation.state.timestamp_caps import build_cap, can_cap_stream, cap_key
from federation.writes.domains import KnownStrategies
from federation.writes.receipt import Head, Receipt, check_received_run
from federation.writes.run_verification import RunVerification
from federation.writes.signing_blocked import blocked_reason, key_not_in_force
from souverix.internal.v1 import event_pb2, facts_pb2

#: Largest event, in bytes. An event, its run and its commit must fit into one etcd request.
MAX_EVENT_BYTES = 256 * 1024

#: A proposal takes no further request above this size. So the commit stays below the log's limit of 1 MiB, even after
#: one more run of the largest size.
FULL_BYTES = 448 * 1024

#: Facts after which a commit takes no further request, because the next decisions depend on them.
CLOSING_ASPECTS = frozenset(aspect for aspect in DECLARED if aspect.options.core.closes_commit)

#: Upper estimates of what a commit holds beside its events. Per event: tags and lengths. Per run: the stream's name,
#: numbers and the seal.
EVENT_OVERHEAD_BYTES = 8
RUN_OVERHEAD_BYTES = 384

#: Size of `Event.audit_stamp`, which is added when the commit is built.
AUDIT_STAMP_BYTES = 9


def is_preempted(state: FederationState, key: Key, origin: Origin) -> bool:
    """Returns whether a value of `key` has a forged context that supersedes the next write of `origin` in advance.

    That write would have no effect, so a reconciler would repeat it forever.
    """
    sequence = state.received(own_stream(key.domain, origin, key.aspect)) + 1
    return any(has_seen(each.context, origin, sequence) for each in state.siblings(key))


class Built(NamedTuple):
    """A finished proposal: the bytes for the log, the message, and the decoded runs for `State.apply`."""

    data: bytes
    commit: event_pb2.Commit
    prepared: dict[tuple[StreamId, int], ReceivedRun]


class Mark(NamedTuple):
    """A point to revert to."""

    drafts: int
    received: int
    refused: int
    size: int
    closed: bool
    repair: bytes = b""


class _Draft(NamedTuple):
    stream: StreamId
    write: Write
    key: Key
    #: The overlay's values of the key before this draft; None if there were none.
    before: Siblings | None
    #: True for the first draft of a request with an id. Repeats of the request are recognised by it.
    is_first: bool
    #: Where the request began whose audit entry, if any, covers this draft. None for reports, which are not audited,
    #: and for events that are appended again, which already name their entry.
    request: Mark | None = None


class _Received(NamedTuple):
    stream: StreamId
    run: event_pb2.Run
    #: Position of the stream in this proposal before this run; None for the first run, which follows the state.
    before: Head | None


class Proposal:
    """Drafts one commit on top of `state`.

    `wall_ms` is the time of this controller's clock, and `parent_ms` that of the linked parent's. Timestamps follow the
    earlier one. So the parent need not cap each commit of a controller whose clock is ahead.
    """

    def __init__(
        self,
        state: FederationState,
        identity: Identity,
        clock: HybridClock,
        signer: Signer,
        wall_ms: int,
        parent_ms: int | None = None,
    ) -> None:
        self.state = state
        self.identity = identity
        self.wall_ms = wall_ms
        self._clock_ms = wall_ms if parent_ms is None else min(wall_ms, parent_ms)
        #: Size of the commit in bytes, an upper estimate.
        self.size = 0
        self._origin = identity.origin
        self._clock = clock
        self._signer = signer
        self._overlay: dict[Key, Siblings] = {}
        self._drafts: list[_Draft] = []
        self._next: dict[StreamId, int] = {}
        self._received: list[_Received] = []
        self._refused: list[event_pb2.QuarantinedRun] = []
        self._prepared: dict[tuple[StreamId, int], ReceivedRun] = {}
        self._heads: dict[StreamId, Head] = {}
        self._requests: dict[tuple[str, str], bytes] = {}
        self._closed = False
        #: Where the running request began, if the driver tells it.
        self.request_mark: Mark | None = None
        #: Repairs the log after it was set back (see `federation.writes.repair`).
        self.repair = event_pb2.LogRepair()
        #: Why this controller may write nothing now; empty if it may write.
        self.signing_blocked = blocked_reason(
            state, identity.origin, identity.domain, signer.key_id
        )
        #: Terms that begin with authority records of this commit. Later writes of the commit have seen them.
        self._terms: dict[str, Term] = {}
        self._strategies = KnownStrategies(state)

    # Reading through the overlay.

    @property
    def empty(self) -> bool:
        """Tells whether there is nothing to append."""
        return not (self._drafts or self._received or self._refused or self.repair.ByteSize())

    @property
    def full(self) -> bool:
        """Tells whether further requests should wait for the next commit.

        This is so if the commit is large, or if it holds a grant or a truncation: later decisions depend on these, and
        reads through the overlay do not show them.
        """
        return self.size >= FULL_BYTES or self._closed or bool(self.repair.truncations)

    def close(self) -> None:
        """Makes the proposal `full`, because later decisions depend on what it has received."""
        self._closed = True

    def siblings(self, key: Key[B]) -> Siblings[B]:
        """Returns the concurrent values of a key, including this commit's local writes."""
        siblings = self._overlay.get(key)
        return siblings if siblings is not None else self.state.siblings(key)

    def winner(self, key: Key[B]) -> Write[B] | None:
        """Returns the winning write of a key, including this commit's local writes, or None."""
        siblings = self.siblings(key)
        if not siblings:
            return None
        return siblings[0] if len(siblings) == 1 else pick_winner(key, siblings, self.state.rank)

    def earlier_request(self, principal: str, request_id: str) -> bytes | None:
        """Returns the digest of the request with this id, from this commit or remembered, or None for a new one."""
        request = (principal, request_id)
        return self._requests.get(request, self.state.requests.earlier(request))

    def drafts_since(self, mark: Mark) -> list[tuple[StreamId, Write]]:
        """Returns the local writes drafted after a mark, in order."""
        return [(draft.stream, draft.write) for draft in self._drafts[mark.drafts :]]

    def replaced_since(self, mark: Mark) -> dict[Key, Siblings]:
        """Returns the keys that were written after a mark, in order, each with its values at the mark."""
        replaced: dict[Key, Siblings] = {}
        for each in self._drafts[mark.drafts :]:
            replaced.setdefault(each.key, each.before or self.state.siblings(each.key))
        return replaced

    # Local writes.

    def write(
        self,
        domain: str,
        subject: str,
        aspect: Aspect[B],
        body: B,
        *,
        principal: str,
        request_id: str = "",
        request_digest: bytes = b"",
        unconfirmed: bool = False,
        report: tuple[str, int, int] | None = None,
        moved_from: event_pb2.MovedFrom | None = None,
        stamp: int | None = None,
        context: CausalContext | None = None,
        last_write_wins: bool | None = None,
    ) -> Write[B]:
        """Drafts one event, which replaces all current values of its key unless grow-only, and returns the write.

        `report` is (source, number) of a node's report. An event moved from another domain keeps its `stamp`. It has
        seen nothing of the old domain; `context` says what it has seen in the new one. `last_write_wins` is given for
        an event that stands for an earlier one; others are marked by the domain's committed conflict strategy.

        Raises `KeyNotInForce` if this controller may sign nothing now, `WrongState` if the signing key changes with
        this commit, and `InvalidWrite` if the event is larger than `MAX_EVENT_BYTES` or nested too deeply.
        """
        if self.signing_blocked:
            raise key_not_in_force(self.signing_blocked)
        if self._changes_key and not (isinstance(body, facts_pb2.KeySuccession) and body.restated):
            raise WrongState(
                "the signing key changes with this commit, and nothing may follow in it; retry"
            )
        key = as_key((domain, subject, aspect))
        stream = own_stream(domain, self._origin, aspect)
        siblings: Siblings = self.siblings(key) if aspect != AUDIT else ()
        seen = context_after(() if aspect.grow_only else siblings) if context is None else context
        resolves = self._resolved(key, siblings, seen) if len(siblings) > 1 else ()
        sequence = self._next.get(stream) or self.state.received(stream) + 1
        term = self._terms.get(domain) or self.state.authority.term_of(domain)
        if stamp is None:
            stamp = self._clock.tick(self._clock_ms)
        if last_write_wins is None:
            last_write_wins = self._strategies.is_last_write_wins(domain, aspect)
        is_deletion = isinstance(body, facts_pb2.Existence) and not body.exists
        raw = encode_event(
            self._origin,
            subject,
            aspect,
            body,
            stamp=stamp,
            context=seen,
            term=term,
            request_id=request_id,
            principal=principal,
            unconfirmed=unconfirmed,
            resolves=resolves,
            report=report,
            moved_from=moved_from,
            request_digest=request_digest,
            deletes=deletion_context(self.siblings, domain, subject) if is_deletion else None,
            last_write_wins=last_write_wins,
            is_master=self.state.authority.is_decided_by(self._origin.controller, domain),
        )
        if len(raw) > MAX_EVENT_BYTES:
            raise InvalidWrite(
                f"the {aspect} of {subject} is {len(raw)} bytes as an event; at most {MAX_EVENT_BYTES} are allowed: "
                "keep blobs outside (content-addressed), or split them"
            )
        try:
            event_pb2.Event.FromString(raw)
        except DecodeError as error:
            # Protobuf limits the depth only when it parses. No replica could apply or replay this event.
            raise InvalidWrite(f"the {aspect} of {subject} is nested too deeply") from error
        write = as_write(
            (
                self._origin,
                sequence,
                stamp,
                subject,
                aspect,
                seen,
                term,
                request_id,
                principal,
                unconfirmed,
                resolves,
                raw,
                request_digest,
            )
        )
        request = self.request_mark if report is None else None
        self._put(
            _Draft(stream, write, key, self._overlay.get(key), self._is_first(write), request)
        )
        self._overlay[key] = merge(siblings, write) if siblings else (write,)
        if stream.lane is Lane.CONTROL:
            self._note_control(domain, aspect, body)
        return write

    def _is_first(self, write: Write) -> bool:
        """Tells whether a write is the first one of a request with an id."""
        request = (write.principal, write.request_id)
        return bool(write.request_id) and request not in self._requests

    def _put(self, draft: _Draft) -> None:
        """Adds a draft to its stream."""
        stream, write = draft.stream, draft.write
        if draft.is_first:
            self._requests[(write.principal, write.request_id)] = write.request_digest
        self.size += len(write.raw) + EVENT_OVERHEAD_BYTES
        if draft.request is not None:
            self.size += AUDIT_STAMP_BYTES
        if stream not in self._next:
            self.size += RUN_OVERHEAD_BYTES
        self._next[stream] = write.sequence + 1
        self._drafts.append(draft)

    def _note_control(self, domain: str, aspect: Aspect, body: Any) -> None:
        """Remembers facts that later decisions depend on, some of them in this same commit."""
        self._closed = self._closed or aspect in CLOSING_ASPECTS
        if aspect == AUTHORITY:
            self._terms[domain] = (*self.state.authority.term_of(body.parent), body.term)
        elif aspect == GENESIS:
            self._terms[domain] = (body.authority.term,)

    def endorse(self, controller: str, domain: str, public_key: bytes) -> facts_pb2.KeyEndorsement:
        """Returns this controller's signature over a new key for the `controller` that serves `domain`."""
        endorsement = facts_pb2.KeyEndorsement(
            controller=controller,
            domain=domain,
            public_key=public_key,
            signer=self.identity.controller,
            signer_domain=self.identity.domain,
        )
        sign_endorsement(endorsement, self._signer)
        return endorsement

    def succeed(self, public_key: bytes, *, principal: str) -> Write:
        """Drafts the change to another signing key, which is the last event of its commit, and returns the write. The
        new key signs from the next commit on, once the caller has replaced the signer.
        """
        return self._write_succession(public_key, principal)

    def restate_successions(self, successors: Sequence[KeyPair]) -> None:
        """Drafts the key rotations that a restore has lost, oldest first. The last key signs the commit.

        Nothing else may be in the commit. Raises `KeyNotInForce`.
        """
        principal = f"controller:{self.identity.controller}"
        for number, key in enumerate(successors, 1):
            remaining = len(successors) - number
            self._write_succession(key.public_key, principal, restated=True, remaining=remaining)
            self._signer = key

    def _write_succession(
        self, public_key: bytes, principal: str, *, restated: bool = False, remaining: int = 0
    ) -> Write:
        """Drafts a succession that `remaining` further ones follow."""
        origin, domain = self._origin, self.identity.domain
        own = own_stream(domain, origin, KEY_SUCCESSION)
        succession = facts_pb2.KeySuccession(
            controller=origin.controller,
            domain=domain,
            incarnation=origin.incarnation,
            old_key_id=self._signer.key_id,
            key_id=compute_key_id(public_key),
            public_key=public_key,
            endorsement=self.endorse(origin.controller, domain, public_key),
            restated=restated,
        )
        last = {
            s: stream_state.received
            for s, stream_state in self.state.streams.items()
            if s.origin == origin
        }
        last |= {stream: following - 1 for stream, following in self._next.items()}
        last[own] = last.get(own, 0) + 1 + remaining
        for stream, sequence in sorted(last.items()):
            if self.state.authority.is_within(stream.domain, domain):
                succession.ends.add(
                    domain=stream.domain,
                    incarnation=origin.incarnation,
                    lane=int(stream.lane),
                    last_sequence=sequence,
                )
        subject = f"controllers/{origin.controller}"
        return self.write(domain, subject, KEY_SUCCESSION, succession, principal=principal)

    def _resolved(self, key: Key, siblings: Siblings, seen: CausalContext) -> CausalContext:
        """Returns the conflicting writes that a write resolves: none unless it has seen all concurrent values."""
        if not all(covers(seen, sibling.dot) for sibling in siblings):
            return ()
        return tuple(sorted(w.dot for w in conflicting_writes(key, siblings, self.state.rank)))

    # Repair of a log that was set back.

    def head_of(self, stream: StreamId) -> Head:
        """Returns the position of a stream, including the runs that this commit received."""
        head = self._heads.get(stream)
        return head or Head(self.state.received(stream), self.state.chain_hash(stream))

    def reappend(
        self, stream: StreamId, lost: Write, common: int, *, follows_its_own: bool
    ) -> None:
        """Drafts an event again whose stream, one of this controller's, was truncated after event `common`.

        The event keeps its timestamp, term and request. Its context no longer includes the events after `common` in the
        old stream. With `follows_its_own`, it includes the events that were appended again before it instead. For this,
        all events must be appended again before anything else is written. Raises `KeyNotInForce`.
        """
        if self.signing_blocked:
            raise key_not_in_force(self.signing_blocked)
        key = as_key((stream.domain, lost.subject, lost.aspect))
        own = own_stream(stream.domain, self._origin, lost.aspect)
        siblings = self.siblings(key) if lost.aspect != AUDIT else ()
        seen = {d.origin: d.sequence for d in lost.context}
        if seen.get(lost.origin, 0) > common:
            seen[lost.origin] = common
            again = max((s.sequence for s in siblings if s.origin == self._origin), default=0)
            if again and follows_its_own:
                seen[self._origin] = again
        context = tuple(sorted(Dot(origin, last) for origin, last in seen.items() if last))
        sequence = self._next.get(own) or self.state.received(own) + 1
        resolves = self._resolved(key, siblings, context) if len(siblings) > 1 else ()
        raw = with_context(lost.raw, self._origin, context, resolves)
        write = lost._replace(
            origin=self._origin, sequence=sequence, context=context, resolves=resolves, raw=raw
        )
        self._put(_Draft(own, write, key, self._overlay.get(key), self._is_first(write)))
        self._overlay[key] = merge(siblings, write) if siblings else (write,)
        self._closed = self._closed or lost.aspect in CLOSING_ASPECTS

    def mark(self) -> Mark:
        """Returns a point to revert to if a request is refused after it drafted or received something."""
        return Mark(
            len(self._drafts),
            len(self._received),
            len(self._refused),
            self.size,
            self._closed,
            self.repair.SerializeToString(),
        )

    def revert(self, mark: Mark) -> None:
        """Drops everything drafted and received since the mark."""
        for stream, write, key, before, is_first, _ in reversed(self._drafts[mark.drafts :]):
            self._next[stream] = write.sequence
            if write.aspect in (AUTHORITY, GENESIS):
                self._terms.pop(key.domain, None)
            if is_first:
                del self._requests[(write.principal, write.request_id)]
            if before is None:
                del self._overlay[key]
            else:
                self._overlay[key] = before
        for stream, run, head in reversed(self._received[mark.received :]):
            del self._prepared[(stream, run.first_sequence)]
            if head is None:
                del self._heads[stream]
            else:
                self._heads[stream] = head
        del self._drafts[mark.drafts :]
        del self._received[mark.received :]
        del self._refused[mark.refused :]
        self.size = mark.size
        self._closed = mark.closed
        self.repair = event_pb2.LogRepair.FromString(mark.repair)

    # Receipt.

    def receive(
        self, peer: str, run: event_pb2.Run, verification: RunVerification | None = None
    ) -> Receipt:
        """Takes in what is new of a run from a peer, and returns the outcome. `verification` is an earlier verification
        of the run; it saves work if it still applies. Raises `InvalidWrite` if the run is malformed or too large.
        """
        stream = stream_from_message(run.stream)
        before, head = self._heads.get(stream), self.head_of(stream)
        receipt, run, reason, writes, verified = check_received_run(
            peer, self._origin, stream, run, head, self.state, verification
        )
        if receipt is Receipt.QUARANTINED:
            self._keep_evidence(peer, run, reason)
        if receipt is not Receipt.TAKEN:
            return receipt
        self._heads[stream] = Head(run.seal.sequence, run.seal.chain_hash)
        self._received.append(_Received(stream, run, before))
        self._prepared[(stream, run.first_sequence)] = ReceivedRun(run.seal, writes, verified)
        self.size += run.ByteSize() + EVENT_OVERHEAD_BYTES
        self._observe_stamps(stream, run, writes)
        return receipt

    def _keep_evidence(self, peer: str, run: event_pb2.Run, reason: str) -> None:
        evidence = event_pb2.QuarantinedRun(run=run, reason=reason, peer=peer)
        if self.state.evidence.wants(run) and evidence not in self._refused:
            self._refused.append(evidence)
            self.size += evidence.ByteSize() + EVENT_OVERHEAD_BYTES

    def _observe_stamps(
        self, stream: StreamId, run: event_pb2.Run, writes: Sequence[Write | None]
    ) -> None:
        """Advances the clock to plausible timestamps, and caps those from the future if the origin is below."""
        highest = max([w.stamp for w in writes if w is not None], default=0)
        if not self._clock.is_from_future(highest, self._clock_ms):
            self._clock.observe(highest, self._clock_ms)
            return
        served = self.state.keys.domain_of(stream.origin.controller)
        is_above = can_cap_stream(self.state.authority, self.identity.domain, served, stream)
        if not is_above or self.signing_blocked or self._changes_key:
            return
        ahead = [
            w.sequence
            for w in writes
            if w is not None and self._clock.is_from_future(w.stamp, self._clock_ms)
        ]
        record = build_cap(stream, ahead, run.seal.chain_hash, self._clock.tick(self._clock_ms))
        principal = f"controller:{self.identity.controller}"
        self.write(*cap_key(stream.domain, record), record, principal=principal)

    @property
    def _changes_key(self) -> bool:
        return bool(self._drafts) and self._drafts[-1].write.aspect == KEY_SUCCESSION

    # The commit.

    def _with_audit_stamps(self) -> Iterator[tuple[StreamId, Write]]:
        """Yields the drafts. Those of an audited request name its last entry, preferably one in their own domain."""
        entries: dict[Mark | None, dict[str, int]] = {}
        for draft in self._drafts:
            if draft.stream.lane is Lane.AUDIT and draft.request is not None:
                entries.setdefault(draft.request, {})[draft.stream.domain] = draft.write.stamp
        for draft in self._drafts:
            stream, write = draft.stream, draft.write
            if stream.lane is not Lane.AUDIT and (stamps := entries.get(draft.request)):
                write = with_audit_stamp(write, stamps.get(stream.domain) or max(stamps.values()))
            yield stream, write

    def build(self, commit_id: bytes, replica: str, fencing_token: int) -> Built:
        """Signs the drafts and builds the commit for `state.next_offset`."""
        by_stream: dict[StreamId, list[Write]] = {}
        for stream, write in self._with_audit_stamps():
            by_stream.setdefault(stream, []).append(write)
        prepared = dict(self._prepared)
        own_runs = []
        for stream, writes in sorted(by_stream.items(), key=lambda item: item[0].lane):
            for run, sealed in build_sealed_runs(
                self._signer, stream, self.state.chain_hash(stream), writes
            ):
                own_runs.append(run)
                prepared[(stream, run.first_sequence)] = ReceivedRun(
                    run.seal, sealed, verified=True
                )
        commit = event_pb2.Commit(
            commit_id=commit_id,
            offset=self.state.next_offset,
            time_ms=self.wall_ms,
            replica=replica,
            fencing_token=fencing_token,
            runs=[*(received.run for received in self._received), *own_runs],
            quarantined=self._refused,
            clock=self._clock.read(self._clock_ms),
            repair=self.repair if self.repair.ByteSize() else None,
        )
        return Built(commit.SerializeToString(), commit, prepared)
