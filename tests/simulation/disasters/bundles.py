"""Carries bundles between two controllers, with the product's selection and checks but without the file format."""

from __future__ import annotations

from collections.abc import Generator, Iterable
from functools import partial
from typing import Any

from federation.sync.bundle_forks import BundleForkDetector, plan_bundle_truncations
from federation.sync.bundles import (
    BundleChecker,
    BundleSelection,
    RunStatus,
    clamp_peer_positions,
    stream_positions,
)
from federation.sync.link_scope import LinkScope
from federation.sync.name_claims import receive_on_link
from federation.sync.settings import PeerRole
from federation.writes.repair import adopt, truncate
from souverix.internal.v1 import event_pb2
from tests.federation_fixture import read_on
from tests.simulation.replica import Replica
from tests.simulation.world import InvariantViolated

#: Share of bundles that are exported with `--full`.
FULL = 0.05


def exchange(parent: Replica, child: Replica) -> None:
    """Carries a bundle in each direction, or takes the next step of a repair. Raises `InvariantViolated`."""
    if not _repair(parent, child):
        _carry(parent, child)
        _carry(child, parent)


def export_bundle(exporter: Replica, importer: Replica) -> list[event_pb2.Run]:
    """Returns the events of a bundle for `importer`."""
    return _export(exporter, importer, is_full=exporter.world.happens(FULL))


def import_bundle(exporter: Replica, importer: Replica, runs: Iterable[event_pb2.Run]) -> None:
    """Starts the import of a bundle, which a crash may interrupt. Raises `InvariantViolated`."""
    scope = _scope(importer, exporter)
    checker = BundleChecker(scope)
    for run in runs:
        status = checker.classify(run)
        if status is RunStatus.NEW:
            importer.submit(partial(receive_on_link, scope=scope, run=run), lambda *_: None)
        elif status is not RunStatus.APPLIED:
            raise InvariantViolated(
                "I15", f"{importer.name} rejects a bundle of {exporter.name}: {status.value}"
            )
    exporter.controller.fleet.history.figures.bundles += bool(checker.new_events)


def _repair(parent: Replica, child: Replica) -> bool:
    """Compares a full bundle of the child with the parent's log. Returns whether the import must be repeated."""
    if not parent.controller.fleet.history.figures.restores:
        return False
    if parent.is_busy or child.is_busy:
        return True
    versions, peer = (
        BundleForkDetector(_scope(parent, child), parent.identity.incarnation),
        child.controller.name,
    )
    _search(
        parent, versions.start(stream_positions(child.state, _scope(child, parent).is_accepted), ())
    )
    for run in _export(child, parent, is_full=True):
        _search(parent, versions.add_run(run))
    search = versions.compare()
    result = _search(parent, search)
    while isinstance(result, event_pb2.Run):
        proposal = parent.proposal()
        offset = adopt(proposal, result, peer)
        parent.commit_now(proposal)
        result = _search(parent, search, offset)
    if result.lost_incarnation:
        parent.forgot(result.lost_incarnation)
    elif result.local_truncations:
        parent.submit(
            lambda p: truncate(p, result.local_truncations, peer, result.adopted_offset),
            lambda *_: None,
        )
    elif streams := _search(
        child, plan_bundle_truncations(child.state, versions.rejected.values())
    ):
        child.submit(lambda p: truncate(p, streams, parent.controller.name), lambda *_: None)
    else:
        return False
    return True


def _search(at: Replica, search: Generator[Any, Any, Any], reply: int | None = None) -> Any:
    return read_on(search, lambda offset: at.commits(offset, 1)[0], reply)


def _carry(exporter: Replica, importer: Replica) -> None:
    """Exports a bundle and starts its import, which a crash may interrupt. Raises `InvariantViolated`."""
    sender, state = exporter.controller, importer.state
    key_id = sender.signer_for(exporter.state).key_id
    is_known = state.keys.has_key(sender.name, key_id)
    if is_known and state.keys.is_revoked(sender.name, sender.domain, key_id, state.authority):
        return
    import_bundle(exporter, importer, export_bundle(exporter, importer))


def _export(exporter: Replica, importer: Replica, *, is_full: bool) -> list[event_pb2.Run]:
    held = (
        [] if is_full else stream_positions(importer.state, _scope(importer, exporter).is_accepted)
    )
    selection = BundleSelection(
        exporter.state,
        _scope(exporter, importer).is_sent,
        clamp_peer_positions(held, exporter.state),
    )
    runs: list[event_pb2.Run] = []
    while (reading := selection.next_read()) is not None:
        selection.add_commits(reading, exporter.commits(reading.first_offset, 64))
        runs += selection.runs()
    return runs


def _scope(at: Replica, peer: Replica) -> LinkScope:
    own, other = at.controller, peer.controller
    role = PeerRole.PARENT if own.parent == other.number else PeerRole.CHILD
    return LinkScope(at.state, own.domain, own.name, role, other.name, other.domain)
