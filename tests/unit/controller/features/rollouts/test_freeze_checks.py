"""Tests that overriding a freeze requires a role in its domain, unless the freeze allows local emergencies."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import pytest

from controller.errors.exceptions import AccessDenied
from controller.features.rollouts.control import RolloutControl
from controller.fleet.assignment.desired_state import DesiredStates
from controller.fleet.rollouts.exceptions import exception_key
from controller.fleet.state_view import timestamp
from controller.scheduling.steady_clock import wall_clock_ms
from federation.events.aspects import ACTUAL_STATE, COMMAND, DOMAIN_SPEC, POLICY
from federation.events.identifiers import Key
from souverix.v1 import command_pb2, domain_pb2, node_pb2, rollout_pb2
from tests.support.builders.components import app
from tests.support.fakes.federation_fixture import ROOT
from tests.unit.controller.features.rollouts.two_people import (
    ADMIN,
    ALICE,
    JOB,
    NAME,
    OLGA,
    add_node,
    move,
    override,
    serving_people,
    set_domain,
    shown,
    start,
    start_job,
    until_shown,
    version_of,
    write,
)
from tests.unit.controller.harness import Controller
from tests.unit.controller.rpc.cut_off_zone import ADMIN as ZONE_ADMIN
from tests.unit.controller.rpc.cut_off_zone import FLEET_ADMIN, ZONE, cut_off_zone
from tests.unit.controller.single_controllers import refusal
from tools.lab.waiting import until

UPSTREAM, SHARE = "domains/global/policies/up", "domains/zone/policies/global.up"
DENIED = grpc.StatusCode.PERMISSION_DENIED


@pytest.fixture
async def served(tmp_path: Path) -> AsyncIterator[Controller]:
    async with serving_people(tmp_path) as controller:
        await add_node(controller, "n1")
        yield controller


async def freeze(served: Controller, domain: str, **fields: Any) -> None:
    held = domain_pb2.ChangeFreeze(end_time=timestamp(2**41), reason="elections", **fields)
    await set_domain(served, domain, freezes=[held])


async def restart(served: Controller, by: Any) -> str:
    """Restarts n1 in an emergency, and returns the topmost domain whose freezes the command overrides."""
    request = command_pb2.IssueCommandRequest(
        targets={"nodes": ["n1"]}, action={"restart": {}}, override_constraints="it hangs"
    )
    name = (await served.stub.IssueCommand(request, **by)).command.name
    return str(COMMAND.require(served.replica.state, "zone", name).override_domain)


async def test_overriding_a_freeze_requires_a_role_in_its_domain(served: Controller) -> None:
    await freeze(served, "region")
    await freeze(served, "zone", allows_local_emergencies=True)
    await start(served)
    await start_job(served, action={"restart": {}})
    await start(served, ADMIN, UPSTREAM, components={"db": {"target_version": "1"}})
    for call in (
        restart(served, ALICE),
        override(served, ALICE, "mine"),
        override(served, ALICE, "mine", JOB),
        override(served, ALICE, "mine", SHARE),
    ):
        code, info, text = await refusal(call)
        assert (code, info.metadata["domain"]) == (DENIED, "region")
        assert "elections" in text
    assert await restart(served, OLGA) == "region"
    await freeze(served, "global")
    assert (await refusal(restart(served, OLGA)))[0] is DENIED
    assert await restart(served, ADMIN) == "global"


async def test_a_freeze_can_allow_local_emergencies_which_are_audited(served: Controller) -> None:
    await freeze(served, "global", allows_local_emergencies=True)
    assert await restart(served, ALICE) == "zone"
    await start(served)
    await override(served, ALICE, "CVE-2026-1")
    await until(lambda: version_of(served, "n1") == "2.0")
    records = (item.write.body() for item in served.replica.state.audits)
    noted = [(r.principal, r.message) for r in records if r.action == "constraints.overridden"]
    assert noted == [("user:alice", "it hangs"), ("user:alice", "CVE-2026-1")]


async def test_earlier_override_does_not_bypass_a_later_freeze(served: Controller) -> None:
    await start(served)
    await override(served, ALICE, "just in case")
    await until(lambda: version_of(served, "n1") == "2.0")
    await freeze(served, "region")
    kept = DesiredStates(served.replica.state).maintained_state("zone", "n1", wall_clock_ms())
    [exception] = (await shown(served)).exceptions
    assert (list(kept.apply.components), kept.until_ms) == ([], exception.expire_time.ToMilliseconds())
    await add_node(served, "n2")
    await until_shown(served, lambda each: each.waves[0].deferred == 1)
    assert not version_of(served, "n2")


async def test_an_exception_covers_only_the_policy_that_it_names(served: Controller) -> None:
    await freeze(served, "global")
    await start(served, ADMIN, UPSTREAM, components={"db": {"target_version": "1"}})
    await start(served, ADMIN)
    await override(served, ADMIN, "CVE-2026-1")
    await until(lambda: version_of(served, "n1") == "2.0")
    kept = DesiredStates(served.replica.state).maintained_state("zone", "n1", wall_clock_ms())
    assert list(kept.apply.components) == ["app"]


async def test_a_site_grants_an_exception_for_an_inherited_policy_only_to_itself(served: Controller) -> None:
    await add_node(served, "n2", "other")
    await freeze(served, "global", allows_local_emergencies=True)
    await start(served, ADMIN, UPSTREAM)
    for name in (UPSTREAM, "domains/region/policies/global.up"):
        assert (await refusal(override(served, ALICE, "mine", name)))[0] is DENIED
    await override(served, ALICE, "mine", SHARE)
    await until(lambda: version_of(served, "n1") == "2.0")
    assert not version_of(served, "n2", "other")
    [exception] = (await shown(served, UPSTREAM)).exceptions
    assert (exception.domain, exception.principal) == ("zone", "user:alice")
    assert not (await shown(served, "domains/other/policies/global.up")).exceptions


@pytest.mark.parametrize(
    ("name", "fields", "code"),
    [
        ("domains/other/policies/zone.r1", {}, grpc.StatusCode.NOT_FOUND),
        ("domains/zone/policies/typo", {}, grpc.StatusCode.NOT_FOUND),
        (NAME, {"ttl": {"seconds": 31 * 86_400}}, grpc.StatusCode.INVALID_ARGUMENT),
        (NAME, {"ttl": {"seconds": -1}}, grpc.StatusCode.INVALID_ARGUMENT),
        (NAME, {"revision": "1-a"}, grpc.StatusCode.INVALID_ARGUMENT),
        (NAME, {"ttl": {}}, grpc.StatusCode.FAILED_PRECONDITION),
    ],
)
async def test_an_invalid_exception_is_rejected(
    served: Controller, name: str, fields: Any, code: grpc.StatusCode
) -> None:
    await start(served)
    assert (await refusal(override(served, ALICE, "urgent", name, **fields)))[0] is code


async def test_a_move_out_of_a_freeze_needs_a_role_in_its_domain(served: Controller) -> None:
    await freeze(served, "global")
    await move(served, "n1", "other")
    await freeze(served, "region", allows_local_emergencies=True)
    await move(served, "n1", "zone")
    assert (await refusal(move(served, "n1", "other")))[0] is DENIED
    await move(served, "n1", "other", ADMIN)


async def test_a_forwarded_override_needs_the_role_of_its_author(tmp_path: Path) -> None:
    async with cut_off_zone(tmp_path) as zone:
        frozen = domain_pb2.DomainSpec(freezes=[{"end_time": timestamp(2**41)}])
        await zone.declare(Key(ROOT, f"domains/{ROOT}", DOMAIN_SPEC), frozen)
        zone.top.scripted.up.add(zone.here.name)
        await zone.declare(Key(ZONE, "policies/r1", POLICY), POLICY.message(components=app("2.0"), strategy={}))
        above = RolloutControl(zone.top.replica)
        request = rollout_pb2.ControlRolloutRequest(
            name=f"domains/{ZONE}/policies/r1", action=rollout_pb2.ROLLOUT_ACTION_OVERRIDE, reason="urgent"
        )
        with pytest.raises(AccessDenied, match="overriding a freeze"):
            await above.control_rollout(request, ZONE_ADMIN)
        await above.control_rollout(request, FLEET_ADMIN)
        assert exception_key(ZONE, request.name).require(zone.here.state).freeze_domain == ROOT


async def test_a_dry_run_counts_the_nodes_that_must_not_be_changed(served: Controller) -> None:
    async def ready_and_held(action: str, **fields: Any) -> tuple[int, int]:
        request = command_pb2.IssueCommandRequest(
            targets={"domain": "zone"}, action={action: {}}, validate_only=True, **fields
        )
        (forecast,) = (await served.stub.IssueCommand(request, **ADMIN)).forecasts
        assert not forecast.waiting_count
        return forecast.ready_count, forecast.blocked_count

    await add_node(served, "n2", desired_state={"constraints": {"min_battery_pct": 30}})
    empty = node_pb2.ActualState(runtime={"battery_pct": 5})
    await write(served, Key("zone", "nodes/n2", ACTUAL_STATE), empty)
    assert await ready_and_held("apply_desired_state") == (1, 1)
    assert await ready_and_held("restart") == (2, 0)
    await freeze(served, "region")
    assert await ready_and_held("apply_desired_state") == (0, 2)
    assert await ready_and_held("restart") == (0, 2)
    assert await ready_and_held("ping") == (2, 0)
    assert await ready_and_held("restart", override_constraints="urgent") == (2, 0)
    assert await ready_and_held("apply_desired_state", override_constraints="urgent") == (0, 2)
