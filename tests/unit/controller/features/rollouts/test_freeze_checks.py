"""Tests that overriding a freeze requires a role in its domain, unless the freeze allows local emergencies."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import pytest

from controller.errors.exceptions import AccessDenied
from controller.features.rollouts.control import RolloutControl
from controller.fleet.rollouts.exceptions import exception_key
from controller.fleet.state_view import timestamp
from controller.scheduling.steady_clock import wall_clock_ms
from federation.events.aspects import ACTUAL_STATE, COMMAND, DOMAIN_SPEC, POLICY
from federation.events.identifiers import Key
from souverix.v1 import command_pb2, domain_pb2, node_pb2, rollout_pb2
from tests.support.builders.components import app
from tests.support.fakes.memory_controller import ROOT
from tests.support.waits import read_maintained_state
from tests.unit.controller.features.rollouts.rbac_steps import (
    ADMIN,
    ALICE,
    JOB,
    NAME,
    OLGA,
    add_node,
    assigned_version,
    get_rollout,
    move_node,
    override_rollout,
    serve_with_rbac,
    set_domain,
    start_job,
    start_rollout,
    wait_for_rollout,
    write_unchecked,
)
from tests.unit.controller.harness import Controller
from tests.unit.controller.rpc.partitioned_zone import ADMIN as ZONE_ADMIN
from tests.unit.controller.rpc.partitioned_zone import FLEET_ADMIN, ZONE, run_partitioned_zone
from tests.unit.controller.single_controllers import expect_rpc_error
from tools.lab.waiting import until

pytestmark = pytest.mark.federation

UPSTREAM, SHARE = "domains/global/policies/up", "domains/zone/policies/global.up"
DENIED = grpc.StatusCode.PERMISSION_DENIED


@pytest.fixture
async def controller(tmp_path: Path) -> AsyncIterator[Controller]:
    async with serve_with_rbac(tmp_path) as controller:
        await add_node(controller, "n1")
        yield controller


async def freeze(controller: Controller, domain: str, **fields: Any) -> None:
    held = domain_pb2.ChangeFreeze(end_time=timestamp(2**41), reason="elections", **fields)
    await set_domain(controller, domain, freezes=[held])


async def restart(controller: Controller, by: Any) -> str:
    """Restarts n1 in an emergency, and returns the topmost domain whose freezes the command overrides."""
    request = command_pb2.IssueCommandRequest(
        targets={"nodes": ["n1"]}, action={"restart": {}}, override_constraints="it hangs"
    )
    name = (await controller.stub.IssueCommand(request, **by)).command.name
    return str(COMMAND.require(controller.replica.state, "zone", name).override_domain)


async def test_overriding_a_freeze_requires_a_role_in_its_domain(controller: Controller) -> None:
    await freeze(controller, "region")
    await freeze(controller, "zone", allows_local_emergencies=True)
    await start_rollout(controller)
    await start_job(controller, action={"restart": {}})
    await start_rollout(controller, ADMIN, UPSTREAM, components={"db": {"target_version": "1"}})
    for call in (
        restart(controller, ALICE),
        override_rollout(controller, ALICE, "mine"),
        override_rollout(controller, ALICE, "mine", JOB),
        override_rollout(controller, ALICE, "mine", SHARE),
    ):
        error = await expect_rpc_error(call)
        assert (error.code, error.info.metadata["domain"]) == (DENIED, "region")
        assert "elections" in error.message
    assert await restart(controller, OLGA) == "region"
    await freeze(controller, "global")
    assert (await expect_rpc_error(restart(controller, OLGA))).code is DENIED
    assert await restart(controller, ADMIN) == "global"


async def test_a_freeze_can_allow_local_emergencies_which_are_audited(controller: Controller) -> None:
    await freeze(controller, "global", allows_local_emergencies=True)
    assert await restart(controller, ALICE) == "zone"
    await start_rollout(controller)
    await override_rollout(controller, ALICE, "CVE-2026-1")
    await until(lambda: assigned_version(controller, "n1") == "2.0")
    records = (item.write.body() for item in controller.replica.state.audits)
    noted = [(r.principal, r.message) for r in records if r.action == "constraints.overridden"]
    assert noted == [("user:alice", "it hangs"), ("user:alice", "CVE-2026-1")]


async def test_earlier_override_does_not_bypass_a_later_freeze(controller: Controller) -> None:
    await start_rollout(controller)
    await override_rollout(controller, ALICE, "just in case")
    await until(lambda: assigned_version(controller, "n1") == "2.0")
    await freeze(controller, "region")
    kept = read_maintained_state(controller.replica.state, "zone", "n1", wall_clock_ms())
    [exception] = (await get_rollout(controller)).exceptions
    assert (list(kept.apply.components), kept.until_ms) == ([], exception.expire_time.ToMilliseconds())
    await add_node(controller, "n2")
    await wait_for_rollout(controller, lambda rollout: rollout.waves[0].deferred == 1)
    assert not assigned_version(controller, "n2")


async def test_an_exception_covers_only_the_policy_that_it_names(controller: Controller) -> None:
    await freeze(controller, "global")
    await start_rollout(controller, ADMIN, UPSTREAM, components={"db": {"target_version": "1"}})
    await start_rollout(controller, ADMIN)
    await override_rollout(controller, ADMIN, "CVE-2026-1")
    await until(lambda: assigned_version(controller, "n1") == "2.0")
    kept = read_maintained_state(controller.replica.state, "zone", "n1", wall_clock_ms())
    assert list(kept.apply.components) == ["app"]


async def test_a_site_grants_an_exception_for_an_inherited_policy_only_to_itself(controller: Controller) -> None:
    await add_node(controller, "n2", "other")
    await freeze(controller, "global", allows_local_emergencies=True)
    await start_rollout(controller, ADMIN, UPSTREAM)
    for name in (UPSTREAM, "domains/region/policies/global.up"):
        assert (await expect_rpc_error(override_rollout(controller, ALICE, "mine", name))).code is DENIED
    await override_rollout(controller, ALICE, "mine", SHARE)
    await until(lambda: assigned_version(controller, "n1") == "2.0")
    assert not assigned_version(controller, "n2", "other")
    [exception] = (await get_rollout(controller, UPSTREAM)).exceptions
    assert (exception.domain, exception.principal) == ("zone", "user:alice")
    assert not (await get_rollout(controller, "domains/other/policies/global.up")).exceptions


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
    controller: Controller, name: str, fields: Any, code: grpc.StatusCode
) -> None:
    await start_rollout(controller)
    assert (await expect_rpc_error(override_rollout(controller, ALICE, "urgent", name, **fields))).code is code


async def test_a_move_out_of_a_freeze_needs_a_role_in_its_domain(controller: Controller) -> None:
    await freeze(controller, "global")
    await move_node(controller, "n1", "other")
    await freeze(controller, "region", allows_local_emergencies=True)
    await move_node(controller, "n1", "zone")
    assert (await expect_rpc_error(move_node(controller, "n1", "other"))).code is DENIED
    await move_node(controller, "n1", "other", ADMIN)


async def test_a_forwarded_override_needs_the_role_of_its_author(tmp_path: Path) -> None:
    async with run_partitioned_zone(tmp_path) as zone:
        frozen = domain_pb2.DomainSpec(freezes=[{"end_time": timestamp(2**41)}])
        await zone.declare(Key(ROOT, f"domains/{ROOT}", DOMAIN_SPEC), frozen)
        zone.root.scripted.up.add(zone.zone.name)
        await zone.declare(Key(ZONE, "policies/r1", POLICY), POLICY.message(components=app("2.0"), strategy={}))
        above = RolloutControl(zone.root.replica)
        request = rollout_pb2.ControlRolloutRequest(
            name=f"domains/{ZONE}/policies/r1", action=rollout_pb2.ROLLOUT_ACTION_OVERRIDE, reason="urgent"
        )
        with pytest.raises(AccessDenied, match="overriding a freeze"):
            await above.control_rollout(request, ZONE_ADMIN)
        await above.control_rollout(request, FLEET_ADMIN)
        assert exception_key(ZONE, request.name).require(zone.zone.state).freeze_domain == ROOT


async def test_a_dry_run_counts_the_nodes_that_must_not_be_changed(controller: Controller) -> None:
    async def ready_and_held(action: str, **fields: Any) -> tuple[int, int]:
        request = command_pb2.IssueCommandRequest(
            targets={"domain": "zone"}, action={action: {}}, validate_only=True, **fields
        )
        (forecast,) = (await controller.stub.IssueCommand(request, **ADMIN)).forecasts
        assert not forecast.waiting_count
        return forecast.ready_count, forecast.blocked_count

    await add_node(controller, "n2", desired_state={"constraints": {"min_battery_pct": 30}})
    empty = node_pb2.ActualState(runtime={"battery_pct": 5})
    await write_unchecked(controller, Key("zone", "nodes/n2", ACTUAL_STATE), empty)
    assert await ready_and_held("apply_desired_state") == (1, 1)
    assert await ready_and_held("restart") == (1, 1)
    assert await ready_and_held("restart", override_constraints="urgent") == (2, 0)
    await freeze(controller, "region")
    assert await ready_and_held("apply_desired_state") == (0, 2)
    assert await ready_and_held("restart") == (0, 2)
    assert await ready_and_held("ping") == (2, 0)
    assert await ready_and_held("restart", override_constraints="urgent") == (2, 0)
    assert await ready_and_held("apply_desired_state", override_constraints="urgent") == (0, 2)
