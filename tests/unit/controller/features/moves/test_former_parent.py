"""Tests how long writes from a moved zone's former parent are copied to the successor domain."""

from datetime import UTC, datetime

import grpc
import pytest

from controller.features.attention.probes import moves as move_probes
from controller.features.rotation import phases
from controller.fleet.trust import DomainTrust, read_domain_trust, trust_key
from federation.events.aspects import DESIRED_STATE, PLACEMENT, POLICY
from federation.events.identifiers import Key
from federation.writes import moves
from souverix.internal.v1.records_pb2 import CertificateAuthority, Placement
from souverix.trust.ca import new_root
from souverix.trust.certificates import to_der
from souverix.trust.keys import new_tls_key
from souverix.v1 import attention_pb2, node_pb2, policy_pb2, rotation_pb2
from tests.support.builders.certificates import create_child_ca
from tests.support.builders.components import app
from tests.unit.controller.features.moves.moving_zone import (
    call_rpc,
    move_zone,
    rpc_error_text,
    wait_for_move,
    wait_until_move_closed,
)
from tests.unit.controller.harness import PRINCIPAL, Controller
from tests.unit.controller.linked_federation import ControllerTree
from tools.lab.waiting import until

pytestmark = pytest.mark.federation

OWN, DESIRED = Key("zone", "policies/own", POLICY), Key("zone", "nodes/n1", DESIRED_STATE)


@pytest.fixture
async def unconfirmed_move(tree: ControllerTree, monkeypatch: pytest.MonkeyPatch) -> ControllerTree:
    """The zone has moved. Region a does not confirm that."""
    monkeypatch.setattr(moves, "must_report_cutoff", lambda *_: False)
    await move_zone(tree)
    return tree


async def write_versions(region: Controller, version: str) -> None:
    """Writes in the retired domain: a new node, the desired state of a moved one, and a policy."""
    await region.write(Key("zone", f"nodes/{version}", PLACEMENT), Placement(domain="zone", epoch=1))
    await region.write(DESIRED, node_pb2.DesiredState(components=app(version)), unconfirmed=True)
    await region.write(OWN, policy_pb2.PolicySpec(version=version), unconfirmed=True)


def is_copied(root: Controller, version: str) -> list[bool]:
    policies, desired = (root.state.siblings(k._replace(domain="zone-b")) for k in (OWN, DESIRED))
    return [
        any(policy.body().version == version for policy in policies),
        any(other_write.body().components["app"].target_version == version for other_write in desired),
        f"nodes/{version}" in root.state.iter_subjects("zone-b", "nodes"),
    ]


async def causes(root: Controller, kind: attention_pb2.AttentionKind, *, shown: bool = True) -> str:
    """Advances time until items of a kind appear or disappear. Returns their causes."""
    for _ in range(60):
        items = (await call_rpc(root, "ListAttentionItems")).items
        if bool(found := [item.cause for item in items if item.kind == kind]) == shown:
            return " ".join(found)
        await root.clock.advance(seconds=1)
    raise AssertionError(items)


async def assert_shut_out(tree: ControllerTree) -> None:
    root = tree["global"]
    await write_versions(tree["a"], "forged")
    await until(lambda: root.body(*OWN).version == "forged", "the writes at the root")
    await root.clock.advance(seconds=1)
    assert is_copied(root, "forged") == [False] * 3
    assert "a-control wrote to" in await causes(root, attention_pb2.ATTENTION_KIND_WRITES_NOT_MOVED)


def writers_in(root: Controller, action: str) -> set[str]:
    records = (entry.write.body() for entry in root.state.audits)
    return {record.details["writers"] for record in records if record.action == action}


async def test_copying_stops_once_the_former_parent_confirms_the_move(tree: ControllerTree) -> None:
    await move_zone(tree)
    await wait_until_move_closed(tree["global"])
    await assert_shut_out(tree)
    assert writers_in(tree["global"], "move.writers_ended") == {"a-control"}


async def test_unconfirmed_former_parent_is_reported_and_copied_from_until_the_move_closes(
    unconfirmed_move: ControllerTree, monkeypatch: pytest.MonkeyPatch
) -> None:
    root, kind = unconfirmed_move["global"], attention_pb2.ATTENTION_KIND_MOVE_NOT_CLOSED
    monkeypatch.setattr(move_probes, "CONFIRM_WITHIN_MS", 0)
    await write_versions(unconfirmed_move["a"], "late")
    await until(lambda: all(is_copied(root, "late")), "the late copies")
    assert writers_in(root, "move.late_writes_copied") == {"a-control"}
    assert (await wait_for_move(root, "DONE")).open_writers == ["a-control"]
    assert "writes by a-control in zone" in await causes(root, kind)
    again = {"domain": "zone-b", "parent": "global", "successor": "zone-c"}
    assert "a-control may still write" in await rpc_error_text(root, "StartMove", **again)
    assert "coordinated by global-control" in await rpc_error_text(unconfirmed_move["a"], "CloseMove", domain="zone")

    assert not (await call_rpc(root, "CloseMove", domain="zone")).move.open_writers
    await causes(root, kind, shown=False)
    await assert_shut_out(unconfirmed_move)


async def test_a_former_parent_that_is_retired_need_not_confirm(unconfirmed_move: ControllerTree) -> None:
    root = unconfirmed_move["global"]
    await call_rpc(root, "RetireDomain", name="domains/a", reason="closed", force=True)
    await wait_until_move_closed(root)


async def test_late_compromise_report_from_the_former_parent_reaches_the_successor(
    unconfirmed_move: ControllerTree,
) -> None:
    root, now = unconfirmed_move["global"], datetime.now(UTC)
    top = create_child_ca(new_root(new_tls_key(), "fleet.example", "global", now), "global", now)
    key = new_tls_key().public_key()
    zone, successor = (
        CertificateAuthority(domain=domain, certificates=[to_der(top.issue_ca(key, domain, now))])
        for domain in ("zone", "zone-b")
    )
    await root.write(trust_key("zone-b"), successor)
    await unconfirmed_move["a"].write(
        trust_key("zone"), phases.start_ca_rotation(DomainTrust.parse(zone), "r1", 2000, 1000)
    )

    def withdrawn() -> list[int | None]:
        trust = read_domain_trust(unconfirmed_move["zone-b"].state, "zone-b")
        return [entry.compromised_ms for entry in trust.withdrawn.values()] if trust and trust.is_rotating else []

    await until(lambda: withdrawn() == [1000], "the theft at the successor")
    request = rotation_pb2.StartRotationRequest(domain="zone", compromise_time={"seconds": 1})
    with pytest.raises(grpc.aio.AioRpcError, match="zone-b, which now uses its CA key"):
        await root.stub.StartRotation(request, metadata=PRINCIPAL)
