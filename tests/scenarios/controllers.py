"""In-memory controllers and links, which print the events that they write and receive, and their effects."""

import re
import textwrap
from collections.abc import Callable, Collection, Sequence
from functools import partial

from controller.fleet.audit.entries import write_audit
from controller.fleet.pending_audit import PendingAudit
from controller.pki.signing import Ed25519Signer
from federation.events.codec import stream_to_message
from federation.events.identifiers import Identity, StreamId
from federation.sync.effects import Ingest
from federation.sync.fork_search import plan_parent_truncations
from federation.sync.settings import PeerRole
from federation.writes.lost_changes import write_deletion_conflicts
from federation.writes.pending_records import write_confirmations
from federation.writes.placement import copy_late_writes
from federation.writes.proposal import Proposal
from federation.writes.repair import reappend_masked, truncate
from souverix.internal.v1 import sync_pb2
from tests.scenarios import words
from tests.simulation.duties import write_caps, write_conflicts, write_drops, write_transfers
from tests.support.fakes.memory_controller import MemoryController, continue_fork_search
from tests.unit.federation.session_wire import SessionEnd, exchange_frames

#: Maximum number of consecutive sessions on a link. More mean that the two sides never agree.
MAX_SESSIONS = 12

WIDTH = 120


class Output:
    """The output, line by line."""

    def __init__(self) -> None:
        self.lines: list[str] = []
        self._records: set[str] = set()
        self._numbers: dict[str, str] = {}

    def clear(self) -> None:
        """Deletes the output."""
        self.lines.clear()
        self._records.clear()

    def tell(self, who: str, what: str) -> None:
        """Adds an action. Incarnations are random, so they are numbered from 2 in order of appearance."""
        what = re.sub(
            r"(?:(?<=\.)|(?<=incarnation ))(?:\w+-)?[0-9a-f]{16}\b",
            lambda match: self._numbers.setdefault(match[0], str(len(self._numbers) + 2)),
            what,
        )
        self.lines += textwrap.wrap(f"{who:<20} {what}", WIDTH, subsequent_indent=" " * 23, break_on_hyphens=False)

    def tell_records(self, records: Collection[str]) -> None:
        """Adds what changed at a controller, without repeating the same change at another one."""
        for record in records:
            if record not in self._records:
                self.tell("", record)
        if not self._records.isdisjoint(records):
            self.tell("", "the same as above")
        self._records.update(records)


class Controller(MemoryController):
    """A controller that prints what it does. `label` is its name in scripts."""

    def __init__(self, name: str, root_signer: Ed25519Signer, output: Output) -> None:
        super().__init__(name, name, root_signer)
        self.label = name
        self.output = output
        #: The last events known to be durable at each ancestor domain.
        self.durable_above: dict[str, dict[StreamId, int]] = {}
        self._records: dict[object, tuple[str, object]] = {}
        self._pending_audit = PendingAudit(self.state)

    def tell(self, what: str) -> None:
        """Prints an action of this controller."""
        self.output.tell(self.label, what)

    def submit[T](self, decide: Callable[[Proposal], T]) -> T:
        """Commits what `decide` drafts, and prints the effects."""
        end, before = len(self.commits), self.state
        value = super().submit(decide)
        if len(self.commits) == end:
            return value
        me = self.identity.origin
        own = [r for r in self.commits[end].batches if (r.stream.controller, r.stream.incarnation) == me]
        if own:
            self.tell(f"writes {words.events_in(own)}")
        if self.state is not before:
            self.tell("replays its log, because a new record concerns events that are in effect")
            self._pending_audit = PendingAudit(self.state)
        elif self.last_applied is not None:
            self._pending_audit.record_commit(self.last_applied)
        self.tell_records()
        if self.state.get_own_incarnation() > self.identity.incarnation:
            self.continue_after_incarnation(self.identity.incarnation)
        return value

    def tell_records(self) -> None:
        """Prints what has changed since the last call."""
        before, self._records = self._records, dict(words.records(self.state))
        news = [record[0] for name, record in self._records.items() if before.get(name) != record]
        gone = [f"gone: {record[0]}" for name, record in before.items() if name not in self._records]
        self.output.tell_records(news + gone)

    def set_back(self, end: int) -> None:
        """Restores an earlier copy of the log, with the commits before `end`."""
        super().set_back(end)
        self.identity = Identity(self.name, self.identity.domain, self.state.get_own_incarnation())
        self._pending_audit = PendingAudit(self.state)
        self.tell("starts with an earlier copy of its log")
        self.tell_records()

    def start_incarnation(self, incarnation: str) -> None:
        """Continues with the given incarnation."""
        self.tell(f"goes on as {self.name}.{incarnation}")
        super().start_incarnation(incarnation)

    def reconcile(self, latest_ms: int) -> None:
        """Performs a leader's background writes. `latest_ms` is the latest time of any clock."""
        if self.submit(lambda proposal: proposal.signing_blocked):
            return
        for write in (
            write_transfers,
            partial(write_caps, latest_ms=latest_ms),
            reappend_masked,
            write_drops,
            write_conflicts,
            write_deletion_conflicts,
            write_confirmations,
            self._carry_late_writes,
            self._audit_observed,
        ):
            self.submit(write)

    def _carry_late_writes(self, proposal: Proposal) -> None:
        for node in sorted({node for _, node in self.state.iter_subjects_in_all_domains("nodes")}):
            copy_late_writes(proposal, node)

    def _audit_observed(self, proposal: Proposal) -> None:
        for record in self._pending_audit.records(20):
            write_audit(proposal, record, domain=record.details["domain"])


class End(SessionEnd):
    """One end of a link."""

    commits_a_reading = 1000

    def __init__(self, owner: Controller, peer: Controller, role: PeerRole) -> None:
        super().__init__(owner, peer, role)
        self.owner = owner
        self._peer = peer
        self._link = f"{peer.label} -> {owner.label}"
        self._began_with = owner.state
        self.execute_effects(self.session.on_open(self.now_ms, self.clock))

    def ingest(self, effect: Ingest) -> None:
        """Receives batches, and prints them."""
        self.owner.output.tell(self._link, f"batches {words.events_in(effect.batches)}")
        super().ingest(effect)

    def needs_new_session(self) -> bool:
        """Acts on the result of comparing positions. Returns whether another session is needed."""
        comparison, peer = self.comparison, self.session.peer
        if comparison is not None and comparison.lost_incarnation:
            self.owner.tell(f"finds that {peer} has more of its events than its own log")
            self.owner.continue_after_incarnation(comparison.lost_incarnation)
        elif comparison is not None and comparison.local_truncations:
            self.owner.tell(f"finds that {peer} has other events under the same numbers")
            self.owner.submit(lambda p: truncate(p, comparison.local_truncations, peer, comparison.adopted_offset))
        elif comparison is not None:
            self.owner.tell(f"has {peer} drop its version of a stream")
            truncate_frame = sync_pb2.Truncate()
            for stream, last in comparison.peer_truncations.items():
                truncate_frame.streams.add(stream=stream_to_message(stream), sequence=last)
            ends = continue_fork_search(plan_parent_truncations(self._peer.state, truncate_frame), self._peer.read)
            self._peer.submit(lambda p: truncate(p, ends, self.owner.name))
        is_over = self.closed is not None or self._began_with is not self.owner.state
        return is_over or comparison is not None


Link = tuple[Controller, Controller]


def connect(links: Sequence[Link]) -> None:
    """Exchanges events between children and parents until all are in sync."""
    for _ in range(MAX_SESSIONS):
        if _hold_sessions(links):
            return
    raise AssertionError(f"{MAX_SESSIONS} sessions were not enough")


def _hold_sessions(links: Sequence[Link]) -> bool:
    """Runs one session on each link. Returns False if one of them ended early."""
    sessions = [(End(child, parent, PeerRole.PARENT), End(parent, child, PeerRole.CHILD)) for child, parent in links]
    ends = [end for session in sessions for end in session]
    while any(end.outgoing for end in ends):
        for below, above in reversed(sessions):
            exchange_frames(below, above)
        for below, above in sessions:
            _pass_on_acknowledgements(below, above)
        if any(end.needs_new_session() for end in ends):
            return False
        latest_ms = max(end.now_ms for end in ends)
        for controller in dict.fromkeys(end.owner for end in ends):
            controller.reconcile(latest_ms)
        if any(end.needs_new_session() for end in ends):
            return False
        for end in ends:
            end.wake()
    return True


def _pass_on_acknowledgements(below: End, above: End) -> None:
    """Sends a child its parent's acknowledgements, including those from further upstream."""
    durable_positions, state = below.owner.durable_above, below.owner.state
    for acknowledged in below.acknowledged:
        known = durable_positions.setdefault(acknowledged.domain, {})
        for stream, last in acknowledged.positions.items():
            known[stream] = max(last, known.get(stream, 0))
    below.acknowledged.clear()
    for domain, positions in above.owner.durable_above.items():
        known = durable_positions.get(domain, {})
        news = {s: n for s, n in positions.items() if min(n, state.received(s)) > known.get(s, 0)}
        above.execute_effects(above.session.forward_upstream_ack(domain, news, above.now_ms))
