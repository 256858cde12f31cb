"""The thief's host, which runs the product's sessions and bundle export from the stolen disk."""

from collections.abc import Iterable
from typing import Any

from federation.events.chain import PRUNED_EVENT, build_placeholder, is_pruned
from federation.events.clock import HybridClock
from federation.events.codec import stream_from_message
from federation.events.identifiers import Origin, StreamId
from federation.rules.restrictions import KnownInvalidations
from federation.state.applied import AppliedCommit
from federation.state.state import FederationState
from federation.sync.effects import Acknowledged, Close, Ingest, Send
from federation.sync.settings import PeerRole
from federation.writes.proposal import BuiltCommit, Proposal
from souverix.internal.v1 import event_pb2, sync_pb2
from tests.simulation.bundles import export_bundle, import_bundle
from tests.simulation.endpoint import Endpoint
from tests.simulation.fleet import Controller
from tests.simulation.keys import ROOT, VERIFIER, KeyedHashSigner
from tests.simulation.network import Connection, Link
from tests.simulation.observed_state import ObservedState
from tests.simulation.replica import Replica
from tests.simulation.theft.record import THIEF

#: How long the thief keeps a connection open. Halfway through, it pushes batches that the peer has not asked for.
VISIT_MS = 120


class StolenHost(Controller):
    """A copy of a controller's disk. The fleet does not count it as a member, and no fault or check applies to it."""

    def __init__(self, original: Controller) -> None:
        super().__init__(original.fleet, original.number, original.parent)
        self.fleet.history.forgetful.add(self.name)
        disk = self.fleet.backups.take(original)
        self.log.restore(disk.log)
        self.incarnation, self.build = disk.incarnation, original.build
        self.signers = original.signers[disk.signer :]
        #: The stolen key with which it signs.
        self.key = self.signers[0]
        self.credit_bytes, self.keep_open = 0, True
        self.process = _StolenReplica(self, 9)
        self.replicas = [self.process]
        self.process.become_leader()

    def origin(self, state: FederationState) -> Origin:
        """Returns the origin that the thief has chosen."""
        return Origin(self.name, self.incarnation)

    def signer_for(self, state: FederationState) -> KeyedHashSigner:
        """Returns the key that the thief has chosen."""
        return self.key

    def note_receipts(self, built: BuiltCommit) -> None:
        """Does nothing, because only the genuine root's receipts count."""

    def dial_soon(self) -> None:
        """Does nothing, because the thief decides when to connect."""

    def connect(self, peer: Replica, *, alters_batches: bool = False) -> None:
        """Dials the parent, or intercepts a child's call, and syncs for a while."""
        world, other = self.fleet.world, peer.controller
        world.trace(f"the thief connects to {other.name}")
        is_parent = other.number == self.parent
        connection = Connection(world, Link(self.number if is_parent else other.number, 2, 2))
        ends = [(_ThiefEnd, self.process, other), (_UntrustingEnd, peer, self)]
        for (end, replica, to), role in zip(
            ends if is_parent else ends[::-1], (PeerRole.PARENT, PeerRole.CHILD), strict=True
        ):
            end(replica, connection, role, {to.name: to.domain}, keep_open=True, batch_events=0)
        for replica in (peer, self.process):
            replica.endpoints[-1].start()
        own_end = self.process.endpoints[-1]
        assert isinstance(own_end, _ThiefEnd)
        if alters_batches:
            own_end.greeting = self._alter_missing_batches(peer)
        world.after(VISIT_MS // 2, lambda: own_end.push(self._list_own_missing_batches(peer)))
        world.after(VISIT_MS, connection.cut)

    def send_bundle(self, peer: Replica, *, alters_batches: bool = False) -> None:
        """Gets a bundle imported: an ordinary one, or one with only altered batches or only the thief's batches."""
        world = self.fleet.world
        bundle = export_bundle(self.process, peer.controller, {})
        if alters_batches and (batches := self._alter_missing_batches(peer)):
            bundle = bundle._replace(batches=batches)
        elif world.happens(0.5):
            bundle = bundle._replace(batches=self._list_own_missing_batches(peer))
            del bundle.manifest.held[:]
        import_bundle(peer, bundle, lambda error: world.trace(f"the thief's bundle at {peer.name}: {error}"))

    def _list_missing_batches(self, peer: Replica) -> list[tuple[StreamId, event_pb2.EventBatch]]:
        commits = self.process.commits(0, len(self.log.commits))
        batches = ((stream_from_message(batch.stream), batch) for commit in commits for batch in commit.batches)
        return [(at, batch) for at, batch in batches if batch.signature.sequence > peer.state.received(at)]

    def _list_own_missing_batches(self, peer: Replica) -> list[event_pb2.EventBatch]:
        """Returns batches with the stolen signature. Those outside the subtree come last, as they may end the
        session.
        """
        theft = self.fleet.history.theft
        batches = [batch for stream, batch in self._list_missing_batches(peer) if stream in theft.streams]
        return sorted(batches, key=lambda batch: batch.stream.domain not in theft.subtree)

    def _alter_missing_batches(self, peer: Replica) -> list[event_pb2.EventBatch]:
        """Returns other writers' batches whose last event is altered, and whose first event is presented as pruned."""
        batches: dict[StreamId, event_pb2.EventBatch] = {}
        for stream, batch in self._list_missing_batches(peer):
            if stream.origin.controller == self.name or stream in batches or is_pruned(batch.events[-1]):
                continue
            batches[stream] = altered = event_pb2.EventBatch.FromString(batch.SerializeToString())
            event = event_pb2.Event.FromString(batch.events[-1])
            event.principal = f"{THIEF}altered"
            placeholders = (PRUNED_EVENT, build_placeholder(batch.events[0]))
            altered.events[0] = self.fleet.world.rng.choice(placeholders)
            altered.events[-1] = event.SerializeToString()
        self.fleet.history.theft.altered_streams.update(batches)
        return list(batches.values())


class _UncheckedState(ObservedState):
    apply = FederationState.apply

    def _check_effect(self, *_: object) -> None:
        pass


class _StolenReplica(Replica):
    """Signs whatever the thief asks for, and does no background work."""

    def _fresh_state(self, known_invalidations: KnownInvalidations | None = None) -> ObservedState:
        name, history = self.controller.name, self.controller.fleet.history
        return _UncheckedState(name, VERIFIER, ROOT.public_key, history, known_invalidations)

    def become_leader(self) -> None:
        self.token, self.is_leader = self.controller.log.elect(), True
        self.follow()
        self.clock = HybridClock(self.state.clock)

    def proposal(self) -> Proposal:
        proposal = super().proposal()
        proposal.signing_blocked = ""
        return proposal

    def _note_commit(self, built: BuiltCommit, state: FederationState, origin: Origin) -> None:
        history = self.controller.fleet.history
        history.note_commit(state, origin, built)
        history.theft.streams.update(at for at, _ in built.prepared if at.origin == origin)

    def _tell(self, applied: AppliedCommit) -> None:
        for endpoint in list(self.endpoints):
            endpoint.advanced(tree_changed=applied.authority_changed)


class _UntrustingEnd(Endpoint):
    """An end of the thief's connection, on which rejections and protocol errors are expected."""

    def _may_be_refused(self, stream: StreamId, batch: event_pb2.EventBatch) -> bool:
        return True

    def _acknowledged(self, effect: Acknowledged) -> None:
        pass

    def _note_protocol_error(self, effect: Close) -> None:
        pass


class _ThiefEnd(_UntrustingEnd):
    """Never repairs a fork, and never stores a revocation."""

    #: Batches that it sends ahead of all others.
    greeting: Iterable[event_pb2.EventBatch] = ()

    def push(self, batches: Iterable[event_pb2.EventBatch]) -> None:
        """Sends batches regardless of the link's scope and the peer's positions."""
        if self.open:
            self._perform(Send(sync_pb2.Frame(batches=sync_pb2.EventBatches(batches=[batch]))) for batch in batches)

    def _read(self, effect: Any) -> Iterable[Any]:
        batches, self.greeting = self.greeting, ()
        self.push(batches)
        return super()._read(effect)

    def _compare(self, answer: Any) -> None:
        self._perform(self.session.on_compared(self._now(), self._clock()))

    def _ingest(self, effect: Ingest) -> None:
        if not self.replica.controller.fleet.history.theft.kept:
            super()._ingest(effect)
