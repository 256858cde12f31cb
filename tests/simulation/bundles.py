"""Carries bundles between two controllers, with the product's selection, checks and ledger but without the files.

An import takes the steps of `controller.sync.bundle.importer`.
"""

from collections.abc import Callable, Generator, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from controller.sync.bundle.ledger import BundleLedger
from federation.errors import PeerError
from federation.events.aspects import KEY_GRANT
from federation.events.codec import stream_from_message
from federation.events.identifiers import Key, StreamId
from federation.sync.bundle_forks import BundleForkDetector, plan_bundle_truncations
from federation.sync.bundles import BatchStatus, BundleChecker, BundleSelection, clamp_peer_positions, stream_positions
from federation.sync.link_scope import LinkScope
from federation.sync.name_claims import receive_on_link
from federation.sync.settings import PeerRole
from federation.writes.receive import ReceiveResult
from federation.writes.repair import adopt, truncate
from souverix.internal.v1 import bundle_pb2, event_pb2
from tests.simulation.network import DOWN, UP
from tests.simulation.world import InvariantViolated

if TYPE_CHECKING:
    from tests.simulation.fleet import Controller
    from tests.simulation.replica import Decide, Replica

#: Share of bundles that are exported with `--full` without a reason.
FULL = 0.05

#: Share of bundles that are imported once more during the faults, and the longest delay of that import.
REPEATED, LATE_MS = 0.1, 1_500

#: The error of an import that has started a repair, and must be repeated.
REPAIRING = "the log is being repaired"


class MemoryLedger(BundleLedger):
    """A bundle ledger whose file is `data`."""

    def __init__(self, data: bytes = b"") -> None:
        super().__init__(Path())
        self.data = data

    def _read(self) -> dict[str, bundle_pb2.LedgerPeer]:
        return {peer.controller: peer for peer in bundle_pb2.Ledger.FromString(self.data).peers}

    def _save(self) -> None:
        self.data = bundle_pb2.Ledger(peers=self._load_peers().values()).SerializeToString()


class Bundle(NamedTuple):
    """One export."""

    sender: Controller
    key_id: str
    manifest: bundle_pb2.Manifest
    batches: list[event_pb2.EventBatch]


@dataclass(slots=True)
class _Direction:
    sender: Controller
    receiver: Controller
    #: Why the last import failed.
    error: str = ""
    #: What the last completed import depended on. Until that changes, another bundle would have the same result.
    inputs: object = None


class Courier:
    """Exchanges bundles between an air-gapped controller and its parent."""

    def __init__(self, child: Controller, parent: Controller) -> None:
        self._child, self._parent, self._fleet = child, parent, child.fleet
        self._directions = {UP: _Direction(child, parent), DOWN: _Direction(parent, child)}

    @property
    def error(self) -> str:
        """Why the last import in either direction failed, or an empty string."""
        return "; ".join(
            f"{direction.receiver.name} rejects the bundles of {direction.sender.name}: {direction.error}"
            for direction in self._directions.values()
            if direction.error
        )

    @property
    def is_idle(self) -> bool:
        """Whether further bundles would change nothing."""
        return not self._is_usable() or all(
            direction.inputs == self._get_inputs(direction) for direction in self._directions.values()
        )

    def travel(self, within_ms: int) -> None:
        """Carries a bundle in each direction that is not partitioned."""
        world = self._fleet.world
        for direction in () if self.is_idle else self._directions:
            world.after(world.between(0, within_ms), self._carry, direction)

    def _is_usable(self) -> bool:
        parent = self._parent.leader
        if parent is None or self._child.has_left or not self._fleet.may_connect(self._child):
            return False
        self._child.is_dismissed = self._child.domain in parent.state.authority.retired
        return self._child.domain in parent.state.authority.records

    def _get_inputs(self, way: _Direction) -> object:
        logs = [
            (controller.leader and controller.leader.state.next_offset, controller.log.token)
            for controller in (way.sender, way.receiver)
        ]
        # The ledger's times are left out, because each import changes them, and the courier would never be idle.
        peer = way.sender.ledger.peer(way.receiver.name) or bundle_pb2.LedgerPeer()
        known = bundle_pb2.LedgerPeer(held=peer.held, rejected_versions=peer.rejected_versions)
        incomplete = [bundle.peer for bundle in way.receiver.ledger.list_incomplete_bundles()]
        return logs, known.SerializeToString(), way.error, incomplete, self._has_mismatch(way)

    def _has_mismatch(self, way: _Direction) -> bool:
        leader = self._child.leader
        return way.receiver is self._child and leader is not None and bool(self._child.get_verdicts(leader.state))

    def _carry(self, direction: int) -> None:
        fleet, world, way = self._fleet, self._fleet.world, self._directions[direction]
        exporter, inputs = way.sender.leader, self._get_inputs(way)
        is_blocked = fleet.network.links[self._child.number].blocked[direction]
        if exporter is None or exporter.paused or is_blocked or inputs == way.inputs or not self._is_usable():
            return
        positions = way.sender.ledger.acknowledged_positions(way.receiver.name, exporter.state)
        # Bundles travel routinely. The receiver's `bundle-incomplete` attention item asks for `--full`,
        # and so does the procedure for a state mismatch.
        incomplete = {bundle.peer for bundle in way.receiver.ledger.list_incomplete_bundles()}
        is_full = way.sender.name in incomplete or self._has_mismatch(way) or (not fleet.healed and world.happens(FULL))
        bundle = export_bundle(exporter, way.receiver, {} if is_full else positions)

        def record(error: str) -> None:
            way.error, way.inputs = error, inputs
            if error:
                world.trace(f"{way.receiver.name} rejects a bundle of {way.sender.name}: {error}")

        self._deliver(way.receiver, bundle, record)
        if not fleet.healed and world.happens(REPEATED):
            world.after(world.between(1, LATE_MS), self._deliver, way.receiver, bundle, lambda _: None)

    def _deliver(self, receiver: Controller, bundle: Bundle, done: Callable[[str], None]) -> None:
        if receiver.leader is not None and not receiver.leader.paused and self._is_usable():
            import_bundle(receiver.leader, bundle, done)


def export_bundle(exporter: Replica, receiver: Controller, positions: Mapping[StreamId, int]) -> Bundle:
    """Exports the events after `positions`."""
    sender, state, scope = exporter.controller, exporter.state, _scope(exporter, receiver)
    manifest = bundle_pb2.Manifest(
        exporter=sender.name,
        counter=state.next_offset,
        incarnation=exporter.identity.incarnation,
        held=stream_positions(state, scope.is_accepted),
        rejected_versions=sender.ledger.rejected_versions(receiver.name),
    )
    manifest.create_time.FromMilliseconds(sender.wall_ms())
    selection = BundleSelection(state, scope.is_sent, positions, scope.needs_arrival_times)
    batches: list[event_pb2.EventBatch] = []
    while (reading := selection.next_read()) is not None:
        selection.add_commits(reading, exporter.commits(reading.first_offset, 64))
        batches += selection.batches()
    key_id = sender.signer_for(state).key_id
    if sender.parent == receiver.number and receiver.leader is not None:
        # A replacement has its new key from the start. In a planned change, the old key signs until the grant arrives.
        upstream = receiver.leader.state
        if upstream.keys.is_revoked(sender.name, sender.domain, key_id, upstream.authority):
            key_id = sender.find_granted_key(upstream) or key_id
    return Bundle(sender, key_id, manifest, batches)


def export_missing(exporter: Replica, importer: Replica) -> Bundle:
    """Exports what `importer` lacks, as if a session had just acknowledged the rest. Sometimes exports everything."""
    importer_positions = stream_positions(importer.state, lambda _: True)
    positions = {} if exporter.world.happens(FULL) else clamp_peer_positions(importer_positions, exporter.state)
    return export_bundle(exporter, importer.controller, positions)


def _require_success(error: str) -> None:
    if error:
        raise InvariantViolated("I15", f"a bundle is rejected: {error}")


def import_bundle(importer: Replica, bundle: Bundle, done: Callable[[str], None] = _require_success) -> None:
    """Starts an import. `done` receives its error or an empty string, unless the importer loses its leadership."""
    steps = _import(importer, bundle)

    def advance(results: list[Any] | None) -> None:
        try:
            proposals = next(steps) if results is None else steps.send(results)
        except StopIteration as end:
            done(end.value)
            return
        except PeerError as error:
            done(str(error))
            return
        values: list[Any] = []

        def collect(value: Any, error: Exception | None) -> None:
            if error is None:
                values.append(value)
                if len(values) == len(proposals):
                    importer.later(0, advance, values)

        for decide in proposals:
            importer.submit(decide, collect)

    advance(None)


def _import(at: Replica, bundle: Bundle) -> Generator[list[Decide], list[Any], str]:
    """Yields the proposals of each step, and returns the import's error or an empty string."""
    sender, key_id, manifest, batches = bundle
    state, scope, ledger = at.state, _scope(at, sender), at.controller.ledger
    if state.keys.has_key(sender.name, key_id) and state.keys.is_revoked(
        sender.name, sender.domain, key_id, state.authority
    ):
        return "its key is revoked"
    if state.keys.is_retired(sender.name, sender.domain, key_id):
        return "its key has been changed"
    grants = sender.fleet.history.by_key.get(Key(sender.domain, f"controllers/{sender.name}", KEY_GRANT), ())
    if sender.parent is not None and all(grant.body().key_id != key_id for grant in grants):
        return "its key was never granted"  # No chain of endorsements can lead to such a key.
    verdicts = at.controller.get_verdicts(state) if scope.peer_role is PeerRole.PARENT else None
    forks, checker = BundleForkDetector(scope, at.identity.incarnation, verdicts), BundleChecker(scope)
    at.search(forks.start(manifest.held, ledger.rejected_versions(sender.name)))
    if forks.lost_incarnation:
        at.forgot(forks.lost_incarnation)
        return REPAIRING
    if streams := at.search(plan_bundle_truncations(state, manifest.rejected_versions)):
        yield [partial(truncate, streams=streams, peer=sender.name)]
        return REPAIRING
    for batch in batches:
        status = checker.classify(batch)
        at.search(forks.add_batch(batch))
        if status is BatchStatus.ROLLBACK:
            forks.record_mismatch(stream_from_message(batch.stream))
        elif status in (BatchStatus.FORGED, BatchStatus.OUT_OF_SCOPE):
            if sender in sender.fleet.controllers:  # Only a thief's bundle may have such batches.
                _require_success(status.value)
            return str(status.value)
    if error := (yield from _repair(at, forks, sender.name)):
        return error
    skipped, resend_after = forks.skipped, forks.resend_after
    if gaps := checker.missing.keys() - skipped:
        ledger.record_incomplete_bundle(sender.name, 0)
        return f"events of {min(gaps)} are missing"
    if checker.new_events or checker.has_new_collision:
        sender.fleet.history.figures.bundles += 1
        sender.fleet.history.faults.add("air-gap")
        accepted = [batch for batch in batches if stream_from_message(batch.stream) not in skipped]
        if error := (yield from _apply(scope, accepted)):
            return error
    positions = clamp_peer_positions(manifest.held, state)
    positions |= resend_after
    ledger.record_import(manifest, positions, 0, None, forks.rejected.values())
    if forks.is_incomplete:
        ledger.record_incomplete_bundle(sender.name, 0)
    return ""


def _repair(at: Replica, forks: BundleForkDetector, peer: str) -> Generator[list[Decide], list[Any], str]:
    search = forks.compare(at.controller.wall_ms())
    result = at.search(search)
    while isinstance(result, event_pb2.EventBatch):
        [offset] = yield [partial(adopt, batch=result, peer=peer)]
        result = at.search(search, offset)
    if result.lost_incarnation:
        at.forgot(result.lost_incarnation)
        return REPAIRING
    if result.local_truncations:
        yield [lambda p: truncate(p, result.local_truncations, peer, result.adopted_offset)]
        return REPAIRING
    if forks.needs_full_bundle or forks.unresolved:
        at.controller.ledger.record_incomplete_bundle(peer, 0, forks.unresolved)
    if forks.needs_full_bundle:
        return "the fork is not in the bundle"
    return f"{forks.unresolved[0]} has forked" if forks.unresolved else ""


def _apply(scope: LinkScope, batches: list[event_pb2.EventBatch]) -> Generator[list[Decide], list[Any], str]:
    def receive(batch: event_pb2.EventBatch) -> Decide:
        return lambda p: (stream_from_message(batch.stream), receive_on_link(p, scope, batch))

    def count_upstream_keys() -> int:
        return sum(map(scope.state.keys.count_keys, scope.get_upstream_writers()))

    # A key's grant can follow the batches that need it, so the bundle is read again for as long as it brings new keys.
    while True:
        key_count, awaiting_keys = count_upstream_keys(), set[StreamId]()
        proposals = [
            receive(batch)
            for batch in batches
            if batch.signature.sequence > scope.state.received(stream_from_message(batch.stream))
            or not scope.is_unambiguous(batch.stream.domain)
        ]
        for stream, result in (yield proposals) if proposals else ():
            if result is ReceiveResult.KEY_AWAITED:
                awaiting_keys.add(stream)
            elif result in (ReceiveResult.GAP, ReceiveResult.NO_SPACE) and stream not in awaiting_keys:
                return f"the import stopped at {stream}: {result.value}"
        if not awaiting_keys:
            return ""
        if count_upstream_keys() == key_count:
            return f"the import stopped at {min(awaiting_keys)}: {ReceiveResult.KEY_AWAITED.value}"


def _scope(at: Replica, peer: Controller) -> LinkScope:
    own = at.controller
    role = PeerRole.PARENT if own.parent == peer.number else PeerRole.CHILD
    return LinkScope(at.state, own.domain, own.name, role, peer.name, peer.domain)
