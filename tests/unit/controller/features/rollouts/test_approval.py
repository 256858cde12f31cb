"""An approval needs a second person, and covers the whole rollout."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import pytest

from controller.errors.exceptions import AccessDenied
from controller.features.attention.checks.rollouts import check_rollout
from controller.features.attention.fact_check import CheckContext
from controller.features.rollouts.api import RolloutMethods
from controller.fleet.attention.rules import Limits
from controller.fleet.rollout.demands import declaration_of
from controller.fleet.rollout.orders import approved, next_revision
from federation.errors import WrongState
from federation.events.aspects import ROLLOUT, ROLLOUT_ORDER
from federation.events.identifiers import Key
from souverix.internal.v1 import facts_pb2
from souverix.v1 import node_pb2, policy_pb2, rollout_pb2
from tests.unit.controller.features.rollouts.two_people import (
    ADMIN,
    ALICE,
    BOB,
    NAME,
    V2,
    add_node,
    approve,
    control,
    edit,
    serving_people,
    set_domain,
    shown,
    start,
    until_shown,
    version_of,
    write,
)
from tests.unit.controller.harness import Controller
from tests.unit.controller.rpc.cut_off_zone import ADMIN as ZONE_ADMIN
from tests.unit.controller.rpc.cut_off_zone import FLEET_ADMIN, ZONE, cut_off_zone
from tests.unit.controller.single_controllers import refusal
from tools.lab.waiting import until

SPEC = Key("zone", "rollouts/r1", ROLLOUT)
ORDER = Key(*SPEC[:2], ROLLOUT_ORDER)
DENIED, REFUSED = grpc.StatusCode.PERMISSION_DENIED, grpc.StatusCode.FAILED_PRECONDITION


@pytest.fixture
async def served(tmp_path: Path) -> AsyncIterator[Controller]:
    async with serving_people(tmp_path) as controller:
        await add_node(controller, "n1")
        await add_node(controller, "n2")
        yield controller


def waits(rollout: rollout_pb2.Rollout) -> bool:
    return rollout.state == rollout_pb2.ROLLOUT_STATE_WAITING


async def approved_for_one_node(served: Controller) -> None:
    await start(served, target=V2, needs_approval=True, node_filter="id = n1")
    await approve(served)
    await until(lambda: version_of(served, "n1") == "2.0")


async def test_nobody_clears_the_need_for_an_approval(served: Controller) -> None:
    await start(served, target=V2, needs_approval=True)
    for person in (ALICE, BOB):
        assert (await refusal(edit(served, person, needs_approval=False)))[0] is REFUSED


async def test_nobody_who_has_written_a_rollout_approves_it(served: Controller) -> None:
    await start(served, target=V2, needs_approval=True)
    await edit(served, BOB, max_failures=3)
    for author in (ALICE, BOB):
        assert (await refusal(approve(served, author)))[0] is DENIED
    await approve(served, ADMIN)
    assert (await shown(served)).approver == "user:admin"
    await edit(served, BOB, max_failures=4)
    await approve(served, ALICE)


async def test_a_widened_rollout_waits_for_a_new_approval(served: Controller) -> None:
    await approved_for_one_node(served)
    await edit(served, node_filter="")
    await until_shown(served, waits)
    await control(served, rollout_pb2.ROLLOUT_ACTION_PAUSE, ALICE)
    await until_shown(served, lambda each: each.state == rollout_pb2.ROLLOUT_STATE_PAUSED)
    await control(served, rollout_pb2.ROLLOUT_ACTION_RESUME, ALICE)
    await until_shown(served, waits)
    assert not version_of(served, "n2")
    await approve(served)
    await until(lambda: version_of(served, "n2") == "2.0")


async def test_each_edit_ends_the_approval_and_so_does_taking_it_back(served: Controller) -> None:
    await approved_for_one_node(served)
    edits: list[dict[str, Any]] = [
        {"max_unavailable": 1000},
        {"waves": [rollout_pb2.RolloutWave(percent=1)]},
        {"override_constraints": "mine"},
        {"condition": "battery >= 1"},
        {"target": node_pb2.DesiredState(target_version="3.0")},
    ]
    for fields in edits:
        await edit(served, **fields)
        assert (await shown(served)).awaits_approval, fields
        await approve(served)
        assert not (await shown(served)).awaits_approval
    await edit(served, max_unavailable=1)
    await edit(served, max_unavailable=1000)
    assert (await shown(served)).awaits_approval


async def test_an_approval_is_not_for_an_edit_after_the_reading(served: Controller) -> None:
    await start(served, target=V2, needs_approval=True, node_filter="id = n1")
    read = await shown(served)
    await edit(served, node_filter="")
    assert (await refusal(approve(served, etag=read.etag)))[0] is grpc.StatusCode.ABORTED


async def test_an_approval_is_not_for_a_concurrent_edit(served: Controller) -> None:
    await approved_for_one_node(served)
    await write(served, SPEC, rollout_pb2.RolloutSpec(target=V2, needs_approval=True))
    await until_shown(served, waits)
    assert not version_of(served, "n2")
    assert (await refusal(approve(served, ALICE)))[0] is DENIED


async def test_a_conflict_brings_back_neither_an_approval_nor_the_lack_of_its_need(
    tmp_path: Path,
) -> None:
    key, order_key = SPEC._replace(domain=ZONE), ORDER._replace(domain=ZONE)
    narrow = rollout_pb2.RolloutSpec(target=V2, needs_approval=True, node_filter="id = n1")
    wide = rollout_pb2.RolloutSpec(target=V2, needs_approval=True)
    revision = approved(
        next_revision(facts_pb2.RolloutRevision(), narrow, "user:alice", ""), "user:bob"
    )
    async with cut_off_zone(tmp_path) as zone:
        restore = zone.here.api.restore_conflict_value
        await zone.declare(key, narrow)
        earlier, order = facts_pb2.RolloutOrder(), facts_pb2.RolloutOrder(revision=revision)
        with pytest.raises(WrongState, match="another revision"):
            await restore(await zone.lose(order_key, earlier, order), FLEET_ADMIN)
        assert declaration_of(zone.here.state, *key[:2]).revision.is_approved
        await restore(await zone.lose(key, wide, narrow), FLEET_ADMIN)
        assert not declaration_of(zone.here.state, *key[:2]).revision.is_approved
        free = rollout_pb2.RolloutSpec(target=V2)
        with pytest.raises(WrongState, match="cannot be cleared"):
            await restore(await zone.lose(key, free, wide), FLEET_ADMIN)


async def test_a_demand_above_holds_rollouts_of_software_and_their_undo(served: Controller) -> None:
    await set_domain(served, "region", requires_approval=True)
    await set_domain(served, "zone", ALICE, requires_approval=False)
    await start(served, target=V2)
    assert "domains/region demands" in (await until_shown(served, waits)).reason
    assert not version_of(served, "n1")
    await approve(served)
    await until(lambda: version_of(served, "n1") == "2.0")
    values = node_pb2.DesiredState(configuration={"x": 1})
    specs: list[tuple[dict[str, Any], bool]] = [
        ({"undoes": NAME}, True),
        ({"target": node_pb2.DesiredState(policy="p1")}, True),
        ({"target": {"components": {"modem": {"target_version": "2"}}}}, True),
        ({"target": values}, False),
    ]
    for number, (spec, is_software) in enumerate(specs):
        await start(served, name=f"{NAME}-{number}", **spec)
        assert (await shown(served, f"{NAME}-{number}")).awaits_approval is is_software


async def test_a_demand_below_holds_back_only_its_own_nodes(served: Controller) -> None:
    name = "domains/global/rollouts/r1"
    await add_node(served, "free", "other")
    await set_domain(served, "zone", requires_approval=True)
    await start(served, ADMIN, name, target=V2)
    await until(lambda: version_of(served, "free", "other") == "2.0")
    found = await until_shown(served, lambda each: each.waves and each.waves[0].deferred == 2, name)
    assert found.awaits_approval
    told = await served.stub.ExplainRollout(rollout_pb2.ExplainRolloutRequest(name=name), **ADMIN)
    assert "domains/zone demands" in told.nodes[-1].reason
    assert not version_of(served, "n1")
    await set_domain(served, "zone", requires_approval=False)
    await until(lambda: version_of(served, "n1") == "2.0")


async def test_a_rollout_that_only_a_demand_below_holds_back_asks_for_attention(
    served: Controller,
) -> None:
    name = "domains/global/rollouts/r1"

    def told() -> list[str]:
        context = CheckContext(served.replica.state, Limits(), "global", 0)
        result = check_rollout.evaluate(context, "global", "rollouts/r1")
        return [each.message for each in result.conditions if "approve" in each.message]

    await set_domain(served, "other", requires_approval=True)
    await set_domain(served, "zone", requires_approval=True)
    await start(served, ADMIN, name, target=V2)
    await until(lambda: bool(told()))
    assert "domains/zone demands" in told()[0]
    await set_domain(served, "zone", requires_approval=False)
    await until(lambda: not told())


async def test_a_rollout_of_a_command_with_a_version_waits_for_a_demand(served: Controller) -> None:
    await set_domain(served, "region", requires_approval=True)
    await start(served, action={"apply_config": {"target_version": "2.0", "document": {}}})
    assert waits(await until_shown(served, lambda each: each.state))
    assert not list(served.replica.state.subjects_of("zone", "commands"))
    await approve(served)
    await until(lambda: any(served.replica.state.subjects_of("zone", "commands")))


async def test_the_policy_of_an_approved_rollout_stays_as_it_is(served: Controller) -> None:
    def creation(domain: str, policy: str = "p") -> policy_pb2.CreatePolicyRequest:
        return policy_pb2.CreatePolicyRequest(
            domain=domain, policy_id=policy, spec={"tags": ["x"], "configuration": {"in": domain}}
        )

    await served.stub.CreatePolicy(creation("zone"), **ALICE)
    await start(served, target={"policy": "p"}, needs_approval=True)
    await approve(served)
    other = policy_pb2.UpdatePolicyRequest(
        policy={"name": "domains/zone/policies/p", "spec": {"target_version": "6.6"}}
    )
    assert (await refusal(served.stub.UpdatePolicy(other, **ALICE)))[0] is REFUSED
    await served.stub.CreatePolicy(creation("zone", "unrelated"), **ALICE)
    await served.stub.CreatePolicy(creation("region"), **ADMIN)
    await edit(served, display_name="needs a new approval")
    await served.stub.UpdatePolicy(other, **ALICE)


async def test_a_forwarded_approval_needs_a_second_person(tmp_path: Path) -> None:
    async with cut_off_zone(tmp_path) as zone:
        zone.top.scripted.up.add(zone.here.name)
        above = RolloutMethods(zone.top.replica)
        creation = rollout_pb2.CreateRolloutRequest(
            domain=ZONE, rollout_id="r1", spec={"target": V2, "needs_approval": True}
        )
        name = (await RolloutMethods(zone.here.replica).create(creation, FLEET_ADMIN)).rollout.name
        await zone.top.receive_from(zone.here)
        approval = rollout_pb2.ControlRolloutRequest(
            name=name, action=rollout_pb2.ROLLOUT_ACTION_APPROVE
        )
        with pytest.raises(AccessDenied, match="another person must approve"):
            await above.control_rollout(approval, FLEET_ADMIN)
        assert not declaration_of(zone.here.state, ZONE, "rollouts/r1").revision.is_approved
        await above.control_rollout(approval, ZONE_ADMIN)
        revision = declaration_of(zone.here.state, ZONE, "rollouts/r1").revision
        assert revision.approver == ZONE_ADMIN.principal
