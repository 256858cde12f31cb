from __future__ import annotations

from pathlib import Path

import pytest

from controller.eventlog.sqlite_log import SqliteLog
from controller.fleet.twin.domain import nodes_in
from controller.pki.signing import Ed25519Signer
from federation.events.identifiers import Identity
from federation.state.state import FederationState
from souverix.internal.v1 import event_pb2
from souverix.trust.keys import Ed25519Verifier
from tools.benchmarks import fleet as under_test
from tools.benchmarks import fleet_log
from tools.benchmarks.fleet import fleet
from tools.benchmarks.fleet_log import write_fleet_log

NOW_S = 1_800_000_000


def test_same_seed_produces_the_same_fleet() -> None:
    assert list(fleet(5, NOW_S, seed=3)) == list(fleet(5, NOW_S, seed=3))
    assert list(fleet(5, NOW_S, seed=3)) != list(fleet(5, NOW_S, seed=4))


async def test_generated_log_contains_the_nodes_in_their_zones(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(under_test, "NODES_PER_ZONE", 4)
    monkeypatch.setattr(under_test, "ZONES_PER_REGION", 2)
    monkeypatch.setattr(fleet_log, "NODES_PER_COMMIT", 3)
    path = tmp_path / "log.sqlite"
    identity = Identity("global-control", "global", "1")
    events = await write_fleet_log(path, identity, Ed25519Signer.generate(), b"", fleet(10, NOW_S))
    assert events == 70
    state = FederationState("global-control", Ed25519Verifier(), b"")
    log = SqliteLog(path, "read")
    await log.open(bytes(16))
    while commits := await log.read(state.next_offset, 1):
        for offset, data in commits:
            state.apply(offset, event_pb2.Commit.FromString(data))
    await log.close()
    found = {at.node_id for zone in state.authority.records for at in nodes_in(state, zone)}
    assert found == {node.node for node in fleet(10, NOW_S)}
    assert list(state.authority.list_children("region-00")) == ["zone-0000", "zone-0001"]
    assert len(list(state.iter_subjects("global", "policies"))) == under_test.BUNDLES
