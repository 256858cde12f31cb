import time
from collections.abc import AsyncIterator
from contextlib import aclosing
from pathlib import Path
from typing import Any

import pytest
from google.protobuf import json_format

from controller.errors.exceptions import ServiceError
from controller.fleet.state_view import timestamp
from federation.errors import AuthorityError, EtagMismatch, InvalidWrite, NotFound, WrongState
from federation.events import aspects
from federation.events.aspects import DESIRED_STATE, PLACEMENT
from federation.events.identifiers import Key
from federation.events.merge import compute_etag
from souverix.internal.v1 import records_pb2
from souverix.v1 import authority_pb2, conflict_pb2, domain_pb2, node_pb2, policy_pb2
from tests.support.builders.components import app
from tests.unit.controller.features.conflicts.conflicting_pair import POLICY, ConflictingPair, run_conflicting_pair
from tests.unit.controller.harness import as_caller
from tests.unit.controller.unlinked_federation import run_unlinked_federation

pytestmark = pytest.mark.federation

OPEN = conflict_pb2.CONFLICT_STATE_OPEN


@pytest.fixture
async def pair(tmp_path: Path) -> AsyncIterator[ConflictingPair]:
    async with run_unlinked_federation(tmp_path) as federation:
        yield await run_conflicting_pair(federation)


def restore(conflict: conflict_pb2.Conflict, controller: str, **fields: Any) -> Any:
    return conflict_pb2.RestoreConflictValueRequest(name=conflict.name, controller=controller, **fields)


async def test_only_the_master_of_record_records_and_audits_a_conflict_with_all_values(pair: ConflictingPair) -> None:
    conflict = await pair.create_conflict()
    assert conflict.state == OPEN
    assert [s.winner for s in conflict.values] == [True, False]
    assert {s.controller for s in conflict.values} == {pair.root.name, pair.zone.name}
    values = [json_format.MessageToDict(value.value) for value in conflict.values]
    assert values == [{"version": "from-zone"}, {"version": "from-above"}]
    assert conflict.resource == f"domains/edge-zone-a1/{POLICY.subject}"
    assert conflict.HasField("record_time")
    [audit] = pair.zone.audited("conflict.recorded")
    assert audit.details["conflict"] == conflict.name.removeprefix("conflicts/")
    assert audit.resource == "domains/edge-zone-a1/policies/base"
    assert pair.root.audited("conflict.recorded") == [audit]
    assert (await pair.get(pair.root, conflict.name)) == conflict


async def test_restoring_a_losing_value_supersedes_all_values_and_resolves_the_conflict(pair: ConflictingPair) -> None:
    conflict = await pair.create_conflict()
    reply = await pair.zone.api.restore_conflict_value(restore(conflict, pair.root.name, request_id="r1"), as_caller())
    assert reply.conflict.state == conflict_pb2.CONFLICT_STATE_RESOLVED
    assert reply.receipt.domain == "edge-zone-a1"
    winner = pair.zone.state.winner(POLICY)
    assert winner is not None
    assert winner.body().version == "from-above"
    assert winner.principal == "user:alice"
    assert len(winner.resolves) == 2
    await pair.root.receive_from(pair.zone)
    assert pair.root.state.siblings(POLICY) == (winner,)
    again = await pair.zone.api.restore_conflict_value(restore(conflict, pair.root.name, request_id="r1"), as_caller())
    assert again.receipt.repeated_request
    with pytest.raises(WrongState, match="was already resolved"):
        await pair.zone.api.restore_conflict_value(restore(conflict, pair.root.name), as_caller())


async def test_a_restoration_is_forwarded_to_the_master_of_record(
    pair: ConflictingPair, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("controller.replica.read_your_writes.MAX_WAIT_S", 0.0)
    conflict = await pair.create_conflict()
    pair.root.scripted.up.add(pair.zone.name)
    reply = await pair.root.api.restore_conflict_value(restore(conflict, pair.root.name), as_caller())
    assert reply.receipt.controller == pair.zone.name
    assert pair.zone.state.winner(POLICY).body().version == "from-above"


async def test_restoring_on_behalf_of_the_master_requires_autonomy(tmp_path: Path) -> None:
    async with run_unlinked_federation(tmp_path) as federation:
        root, limited = await federation.start_root(), authority_pb2.Autonomy()
        region = await federation.start_below(root, "region-control", "region", autonomy=limited)
        zone = await federation.start_below(region, "edge-zone-a1-control", "edge-zone-a1")
        conflict = await ConflictingPair(region, zone).create_conflict()
        with pytest.raises(AuthorityError, match="is unreachable"):
            await region.api.restore_conflict_value(restore(conflict, region.name), as_caller())


async def test_invalid_restorations_are_rejected_with_a_reason(pair: ConflictingPair) -> None:
    conflict = await pair.create_conflict()
    call = pair.zone.api.restore_conflict_value
    with pytest.raises(InvalidWrite, match=r"has no value from stranger; specify one of: \S+-control, \S+-control$"):
        await call(restore(conflict, "stranger"), as_caller())
    with pytest.raises(InvalidWrite, match="has no value 99 from global-control"):
        await call(restore(conflict, pair.root.name, sequence=99), as_caller())
    with pytest.raises(InvalidWrite, match="controller is required"):
        await call(restore(conflict, ""), as_caller())
    with pytest.raises(NotFound):
        await call(conflict_pb2.RestoreConflictValueRequest(name="conflicts/0f", controller="x"), as_caller())
    with pytest.raises(InvalidWrite, match="conflicts/"):
        await call(conflict_pb2.RestoreConflictValueRequest(name="0f", controller="x"), as_caller())
    with pytest.raises(EtagMismatch):
        await call(restore(conflict, pair.root.name, etag="old"), as_caller())
    held = pair.zone.state.siblings(POLICY)
    winner = pair.zone.state.winner(POLICY)
    assert winner is not None
    checked = await call(
        restore(conflict, pair.root.name, etag=compute_etag(held, winner), validate_only=True), as_caller()
    )
    assert checked.conflict.state == OPEN
    assert pair.zone.state.siblings(POLICY) == held


async def test_restored_placement_gets_the_next_epoch(pair: ConflictingPair) -> None:
    key = Key("edge-zone-a1", "nodes/n1", PLACEMENT)
    conflict = await pair.create_conflict(
        key,
        records_pb2.Placement(domain="edge-zone-a1", epoch=4),
        records_pb2.Placement(domain="edge-zone-a1", epoch=2),
    )
    await pair.zone.api.restore_conflict_value(restore(conflict, pair.zone.name), as_caller())
    assert pair.zone.state.winner(key).body().epoch == 5


async def test_conflicts_are_listed_newest_first_in_pages_and_filtered(pair: ConflictingPair) -> None:
    names = []
    for number in range(5):
        key = Key("edge-zone-a1", f"policies/p{number}", aspects.POLICY)
        names.append((await pair.create_conflict(key)).name)
    await pair.zone.api.restore_conflict_value(
        restore(await pair.get(pair.zone, names[3]), pair.root.name), as_caller()
    )

    async def listed(**fields: Any) -> list[str]:
        found, token = [], ""
        while True:
            request = conflict_pb2.ListConflictsRequest(page_size=2, page_token=token, **fields)
            reply = await pair.zone.api.list_conflicts(request, as_caller())
            assert len(reply.conflicts) <= 2
            found += [c.name for c in reply.conflicts]
            token = reply.next_page_token
            if not token:
                return found

    assert await listed() == names[::-1]
    assert await listed(states=[OPEN]) == [names[4], names[2], names[1], names[0]]
    assert await listed(domain="edge-zone-a1") == names[::-1]
    assert await listed(domain="global") == []


async def test_page_of_blobs_stays_within_the_message_size_limit(
    pair: ConflictingPair, monkeypatch: pytest.MonkeyPatch
) -> None:
    for number in range(3):
        await pair.create_conflict(Key("edge-zone-a1", f"policies/p{number}", aspects.POLICY))
    monkeypatch.setattr("controller.rpc.paging.MAX_PAGE_BYTES", 1)
    found, token, pages = set(), "", 0
    while pages == 0 or token:
        request = conflict_pb2.ListConflictsRequest(page_token=token)
        reply = await pair.zone.api.list_conflicts(request, as_caller())
        found |= {c.name for c in reply.conflicts}
        token, pages = reply.next_page_token, pages + 1
    assert (len(found), pages) == (3, 3)


async def test_a_watch_shows_open_conflicts_then_new_and_resolved_ones(pair: ConflictingPair) -> None:
    first = await pair.create_conflict()
    request = conflict_pb2.WatchConflictsRequest(domain="edge-zone-a1")
    async with aclosing(pair.zone.api.watch_conflicts(request, as_caller())) as watch:
        assert (await anext(watch)).changed == first
        token = (await anext(watch)).resume_token
        second = await pair.create_conflict(Key("edge-zone-a1", "policies/other", aspects.POLICY))
        assert (await anext(watch)).changed == second
        await pair.zone.api.restore_conflict_value(restore(first, pair.root.name), as_caller())
        resolved = (await anext(watch)).changed
        assert (resolved.name, resolved.state) == (first.name, conflict_pb2.CONFLICT_STATE_RESOLVED)
    request.resume_token = token
    async with aclosing(pair.zone.api.watch_conflicts(request, as_caller())) as watch:
        missed = [(await anext(watch)).changed for _ in range(2)]
        assert {conflict.name: conflict.state == OPEN for conflict in missed} == {first.name: False, second.name: True}


async def test_values_too_large_for_the_conflict_record_stay_readable_while_current(pair: ConflictingPair) -> None:
    large = "x" * (150 * 1024)
    conflict = await pair.create_conflict(
        POLICY,
        policy_pb2.PolicySpec(version="from-above", display_name=large),
        policy_pb2.PolicySpec(version="from-zone", display_name=large),
    )
    assert [value.value["version"] for value in conflict.values] == ["from-zone", "from-above"]
    assert conflict.values[0].value["display_name"] == large
    [audit] = pair.zone.audited("conflict.recorded")
    assert audit.details["values_omitted"] == "1"


async def test_restoring_desired_state_offline_requires_autonomy_to_deploy_versions(tmp_path: Path) -> None:
    async with run_unlinked_federation(tmp_path) as federation:
        pair = await run_conflicting_pair(
            federation, authority_pb2.Autonomy(can_operate_isolated=True, can_modify_policies=True)
        )
        key = Key("edge-zone-a1", "nodes/n1", DESIRED_STATE)
        conflict = await pair.create_conflict(
            key,
            node_pb2.DesiredState(components=app("2.0")),
            node_pb2.DesiredState(constraints={"min_battery_pct": 30}),
        )
        taken = domain_pb2.TransferAuthorityRequest(
            domain="edge-zone-a1", to_controller=pair.root.name, force=True, reason="drill"
        )
        await pair.root.api.transfer_authority(taken, as_caller())
        await pair.zone.receive_from(pair.root)
        with pytest.raises(AuthorityError, match="can_deploy_versions"):
            await pair.zone.api.restore_conflict_value(restore(conflict, pair.root.name), as_caller())
        reply = await pair.zone.api.restore_conflict_value(restore(conflict, pair.zone.name), as_caller())
        assert reply.receipt.unconfirmed


async def test_historical_conflicts_match_the_list_at_that_time(pair: ConflictingPair) -> None:
    async def listed(**fields: Any) -> list[conflict_pb2.Conflict]:
        request = conflict_pb2.ListConflictsRequest(**fields)
        return list((await pair.zone.api.list_conflicts(request, as_caller())).conflicts)

    times, before = [], []
    for number in range(2):
        await pair.create_conflict(Key("edge-zone-a1", f"policies/p{number}", aspects.POLICY))
        await pair.root.clock.advance(seconds=0.01)
        times.append(timestamp(time.time_ns() // 1_000_000))
        before.append(await listed())
        await pair.root.clock.advance(seconds=0.01)
    first = before[0][0]
    await pair.zone.api.restore_conflict_value(restore(first, pair.root.name), as_caller())

    assert len(await listed(states=[OPEN])) == 1
    for then, wanted in zip(times, before, strict=True):
        assert await listed(as_of_time=then) == wanted
        assert await listed(as_of_time=then, states=[OPEN]) == wanted
    with pytest.raises(ServiceError, match="starts after the requested time"):
        await listed(as_of_time=timestamp(1))
