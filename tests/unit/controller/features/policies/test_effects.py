"""Tests that a policy preview lists exactly the values that the write changes."""

import random
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import pytest

from controller.features.policies import effects
from controller.fleet.audit.changes import changes_between
from controller.fleet.desired.effective import effective_state
from federation.events.aspects import POLICY
from federation.events.identifiers import Key
from souverix.trust.secret_values import PREFIX
from souverix.v1 import policy_pb2
from tests.support.builders.components import app
from tests.unit.controller.features.rollouts.rbac_steps import (
    ADMIN,
    ALICE,
    OLGA,
    add_node,
    serve_with_rbac,
    write_unchecked,
)
from tests.unit.controller.harness import Controller

NAME = "domains/zone/policies/p"
NODES: dict[str, dict[str, Any]] = {
    "plain-1": {},
    "plain-2": {},
    "plain-3": {},
    "tagged": {"spec": {"tags": ["lab"]}},
    "own": {"desired_state": {"components": app("0.9", {"a": 9})}},
    "core": {"spec": {"tags": ["core"]}},
}


@pytest.fixture
async def controller(tmp_path: Path) -> AsyncIterator[Controller]:
    async with serve_with_rbac(tmp_path) as controller:
        await create(controller, "domains/region/policies/q", tags=["core"], components=app(configuration={"c": 1}))
        for node, fields in NODES.items():
            await add_node(controller, node, **fields)
        yield controller


async def create(controller: Controller, name: str, **spec: Any) -> None:
    _, domain, _, policy = name.split("/")
    request = policy_pb2.CreatePolicyRequest(domain=domain, policy_id=policy, spec=spec)
    await controller.stub.CreatePolicy(request, **ADMIN)


async def preview(controller: Controller, name: str = NAME, by: Any = ALICE, **fields: Any) -> Any:
    return await controller.stub.PreviewPolicy(policy_pb2.PreviewPolicyRequest(name=name, **fields), **by)


async def assert_denied(controller: Controller, name: str, by: Any, **fields: Any) -> None:
    with pytest.raises(grpc.aio.AioRpcError) as exc_info:
        await preview(controller, name, by, **fields)
    assert exc_info.value.code() is grpc.StatusCode.PERMISSION_DENIED


async def test_preview_matches_the_changes_of_the_write(controller: Controller) -> None:
    def desired(node: str) -> Any:
        return effective_state(controller.replica.state, "zone", f"nodes/{node}").desired

    rng, specs = random.Random(1), dict[str, Any]({NAME: {"components": app("1")}})
    await create(controller, NAME, **specs[NAME])
    names = [NAME, "domains/zone/policies/q", "domains/region/policies/p"]
    for _ in range(40):
        name = rng.choice(names)
        spec: Any = {
            "components": app(rng.choice(["", "1", "3"]), {key: rng.randrange(2) for key in rng.sample("abc", 2)}),
            "configuration_mode": rng.randrange(3),
            "priority": rng.randrange(2),
            "enforced": rng.random() < 0.25,
            "tags": rng.choice([[], [], ["lab"]]),
        }
        if name in specs and rng.random() < 0.3:
            spec = None
        shown = await preview(controller, name, ADMIN, spec=spec)
        before = {node: desired(node) for node in NODES}
        if spec is None:
            await controller.stub.DeletePolicy(policy_pb2.DeletePolicyRequest(name=name), **ADMIN)
            del specs[name]
        elif name in specs:
            update = policy_pb2.UpdatePolicyRequest(
                policy={"name": name, "spec": spec}, update_mask={"paths": ["spec"]}
            )
            await controller.stub.UpdatePolicy(update, **ADMIN)
        else:
            await create(controller, name, **specs.setdefault(name, spec))
        changed = {(n, *change) for n in NODES for change in changes_between("", before[n], desired(n))}
        assert changed == {
            (node, f".{effect.field}", effect.old_value, effect.new_value)
            for effect in shown.effects
            for node in effect.nodes
            if not effect.overridden_by
        }
        assert shown.changed_node_count == len({change[0] for change in changed})


async def test_preview_reports_declarations_that_override_the_policy(controller: Controller) -> None:
    stronger = "domains/region/policies/strict"
    await create(controller, stronger, enforced=True, tags=["lab"], components=app("5"))
    shown = await preview(controller, spec={"components": app("1", {"a": 1, "b": 1})})
    assert {(e.field, e.overridden_by, *e.nodes) for e in shown.effects if e.overridden_by} == {
        ("components.app.target_version", stronger, "tagged"),
        ("components.app.target_version", "node", "own"),
        ("components.app.configuration.a", "node", "own"),
    }


async def test_preview_hides_secrets_and_policies_that_the_caller_cannot_read(controller: Controller) -> None:
    await create(controller, NAME, tags=["lab"])
    secret = policy_pb2.PolicySpec(tags=["lab"], components=app(configuration={"key": f"{PREFIX}abc"}))
    await write_unchecked(controller, Key("zone", "policies/p", POLICY), secret)
    assert [effect.old_value for effect in (await preview(controller)).effects] == ['"(hidden)"']
    await assert_denied(controller, NAME, ALICE, preceding=[{"name": "domains/region/policies/q"}])


async def test_only_a_user_who_may_edit_sees_the_inherited_values_that_an_edit_uncovers(controller: Controller) -> None:
    await create(controller, "domains/global/policies/base", components=app("1", {"a": "upstream"}))
    await create(controller, NAME, components=app(configuration={"a": "local"}))

    shown = await preview(controller, by=OLGA, spec={"components": app("2", {"a": "new"})})
    assert shown.changed_node_count == 5
    assert "upstream" not in str(shown)
    await assert_denied(controller, NAME, OLGA)
    await assert_denied(
        controller,
        "domains/zone/policies/guess",
        OLGA,
        spec={"components": app(configuration={"a": "guess"})},
        preceding=[{"name": NAME}],
    )
    assert "upstream" in str(await preview(controller, by=ALICE))


async def test_equal_nodes_share_a_sample_unless_their_domains_have_different_policies(
    controller: Controller, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def counts(**fields: Any) -> tuple[int, int]:
        spec = {"components": app("1"), "tags": ["edge"]}
        shown = await preview(controller, "domains/global/policies/p", ADMIN, spec=spec, **fields)
        return shown.changed_node_count, shown.node_count - shown.examined_node_count

    monkeypatch.setattr(effects, "MAX_SAMPLES", 1)
    for domain in ("region", "zone"):
        await add_node(controller, f"in-{domain}", domain, spec={"tags": ["edge", domain]})
    assert await counts() == (2, 0)

    local = {"components": app("7")}
    assert await counts(thorough=True, preceding=[{"name": NAME, "spec": local}]) == (1, 0)
    await create(controller, NAME, **local)
    assert await counts(thorough=True) == (1, 0)


@pytest.mark.parametrize(("limit", "value"), [("MAX_SAMPLES", 1), ("MAX_READING_S", 0)])
async def test_preview_counts_unexamined_nodes(
    controller: Controller, monkeypatch: pytest.MonkeyPatch, limit: str, value: int
) -> None:
    monkeypatch.setattr(effects, limit, value)
    shown = await preview(controller, spec={"components": app("1")})
    assert (shown.changed_node_count, shown.examined_node_count, shown.node_count) == (4, 4, 6)
    assert not (await preview(controller, "domains/other/policies/p", spec={})).ByteSize()
