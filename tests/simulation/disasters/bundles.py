"""Carries bundles between two controllers, with the product's selection and checks but without the file format."""

from __future__ import annotations

from functools import partial

from federation.sync.bundles import BundleChecker, RunStatus, Selection, held_positions, positions
from federation.sync.link_scope import LinkScope
from federation.sync.name_claims import receive_on_link
from federation.sync.settings import PeerRole
from souverix.internal.v1 import event_pb2
from tests.simulation.replica import Replica
from tests.simulation.world import InvariantViolated

#: Share of bundles that are exported with `--full`.
FULL = 0.05


def carry(exporter: Replica, importer: Replica) -> None:
    """Exports a bundle and starts its import, which a crash may interrupt. Raises `InvariantViolated`."""
    sender, state = exporter.controller, importer.state
    scope, key_id = _scope(importer, exporter), sender.signer_for(exporter.state).key_id
    is_known = state.keys.knows(sender.name, key_id)
    if is_known and state.keys.is_revoked(sender.name, sender.domain, key_id, state.authority):
        return
    checker = BundleChecker(scope)
    for run in _export(exporter, importer):
        status = checker.classify(run)
        if status is RunStatus.NEW:
            importer.submit(partial(receive_on_link, scope=scope, run=run), lambda *_: None)
        elif status is not RunStatus.APPLIED:
            raise InvariantViolated(
                "I15", f"{importer.name} rejects a bundle of {exporter.name}: {status.value}"
            )
    sender.fleet.history.figures.bundles += bool(checker.new_events)


def _export(exporter: Replica, importer: Replica) -> list[event_pb2.Run]:
    is_full = exporter.world.happens(FULL)
    held = [] if is_full else positions(importer.state, _scope(importer, exporter).may_bring)
    selection = Selection(
        exporter.state, _scope(exporter, importer).is_sent, held_positions(held, exporter.state)
    )
    runs: list[event_pb2.Run] = []
    while (reading := selection.next_reading()) is not None:
        selection.take(reading, exporter.commits(reading.first_offset, 64))
        runs += selection.runs()
    return runs


def _scope(at: Replica, peer: Replica) -> LinkScope:
    own, other = at.controller, peer.controller
    role = PeerRole.PARENT if own.parent == other.number else PeerRole.CHILD
    return LinkScope(at.state, own.domain, own.name, role, other.name, other.domain)
