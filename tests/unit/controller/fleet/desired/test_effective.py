import pytest

from controller.fleet.desired.effective import EffectiveState, effective_state, get_policy_to_follow
from federation.events.aspects import DESIRED_STATE, NODE_SPEC
from souverix.v1 import drift_pb2, node_pb2, policy_pb2
from tests.support.builders.components import app, declared_app
from tests.support.fakes.memory_controller import ROOT, MemoryController, root_controller
from tools.lab.policies import write_policy

NODE = "nodes/n1"


@pytest.fixture
def tree() -> MemoryController:
    """A root controller that also manages a region and a zone."""
    root = root_controller()
    root.declare("region-a", ROOT)
    root.declare("edge-a1", "region-a")
    return root


def put_policy(tree: MemoryController, domain: str, policy_id: str = "base", **spec: object) -> None:
    body = policy_pb2.PolicySpec(**spec)
    tree.submit(lambda p: write_policy(p, domain, policy_id, body, principal="user:a"))


def delete_policy(tree: MemoryController, domain: str) -> None:
    tree.submit(lambda p: write_policy(p, domain, "base", None, principal="user:a"))


def declare(tree: MemoryController, **desired: object) -> None:
    body = node_pb2.DesiredState(**desired)
    tree.submit(lambda p: p.write("edge-a1", NODE, DESIRED_STATE, body, principal="user:a"))


def tag(tree: MemoryController, *tags: str) -> None:
    spec = node_pb2.NodeSpec(tags=tags)
    tree.submit(lambda p: p.write("edge-a1", NODE, NODE_SPEC, spec, principal="user:a"))


def effective(tree: MemoryController) -> EffectiveState:
    return effective_state(tree.state, "edge-a1", NODE)


def test_nearer_policy_overrides_and_farther_policy_supplies_defaults(tree: MemoryController) -> None:
    put_policy(tree, ROOT, components=app("v1"), constraints=node_pb2.Constraints(requires_online=True))
    put_policy(tree, "region-a", components=app("v2"))

    state = effective(tree)

    assert declared_app(state.desired).target_version == "v2"
    assert state.desired.constraints.requires_online
    assert state.decided_by == {
        "components.app.target_version": "domains/region-a/policies/base",
        "constraints": "domains/global/policies/base",
    }


def test_enforced_upstream_policy_overrides_downstream_policies_and_the_node(tree: MemoryController) -> None:
    put_policy(tree, ROOT, components=app("v1"), enforced=True)
    put_policy(tree, "region-a", components=app("v2"), enforced=True)
    declare(tree, components=app("v3"))

    assert declared_app(effective(tree).desired).target_version == "v1"


def test_nodes_own_declaration_is_the_nearest_level(tree: MemoryController) -> None:
    put_policy(tree, "edge-a1", components=app("v1"))
    declare(tree, components=app("v3"))

    state = effective(tree)

    assert declared_app(state.desired).target_version == "v3"
    assert state.decided_by == {"components.app.target_version": NODE}


def test_policy_applies_to_nodes_with_all_its_tags(tree: MemoryController) -> None:
    put_policy(tree, ROOT, components=app("v1"), tags=["x", "y"])
    tag(tree, "x")
    assert declared_app(effective(tree).desired).target_version == ""

    tag(tree, "x", "y", "z")
    assert declared_app(effective(tree).desired).target_version == "v1"


def test_deleted_policy_has_no_effect(tree: MemoryController) -> None:
    put_policy(tree, ROOT, components=app("v1"))
    delete_policy(tree, ROOT)

    assert effective(tree).desired == node_pb2.DesiredState()


@pytest.mark.parametrize(("mode", "keys"), [("UNSPECIFIED", "ab"), ("MERGE", "ab"), ("REPLACE", "b")])
def test_configurations_merge_by_default(tree: MemoryController, mode: str, keys: str) -> None:
    put_policy(tree, ROOT, components=app("", {"a": 1}))
    declare(tree, components=app("", {"b": 2}), configuration_mode=f"CONFIGURATION_MODE_{mode}")

    assert set(declared_app(effective(tree).desired).configuration) == set(keys)


# Policies of one domain.


def test_names_break_priority_ties_regardless_of_write_order(tree: MemoryController) -> None:
    put_policy(tree, "edge-a1", "zz", components=app("v1"))
    tree.now_ms += 1000
    put_policy(tree, "edge-a1", "aa", components=app("v2"))
    assert declared_app(effective(tree).desired).target_version == "v1"
    tree.now_ms += 1000
    put_policy(tree, "edge-a1", "zz", components=app("v3"))
    state = effective(tree)
    assert declared_app(state.desired).target_version == "v3"
    assert get_policy_to_follow(state) == state.policies[-1]


def test_policy_with_only_limits_is_not_the_desired_policy(tree: MemoryController) -> None:
    limit = policy_pb2.ValueLimit(value="gateway.calls", max=100)
    put_policy(tree, "edge-a1", "limits", version="v1", value_limits=[limit])
    assert get_policy_to_follow(effective(tree)) is None
    put_policy(tree, ROOT, "base", components=app("v1"))
    put_policy(tree, "edge-a1", "strict", drift_rules=drift_pb2.DriftRules())
    state = effective(tree)
    assert [at.policy for at in state.policies] == ["base", "limits", "strict"]
    assert get_policy_to_follow(state) == state.policies[0]


def test_priority_takes_precedence_over_name(tree: MemoryController) -> None:
    put_policy(tree, "edge-a1", "a", components=app("v1"), priority=5)
    tree.now_ms += 1000
    put_policy(tree, "edge-a1", "aa", components=app("v2"))
    assert declared_app(effective(tree).desired).target_version == "v1"
    put_policy(tree, "region-a", "far", components=app("v9"), priority=9)
    assert declared_app(effective(tree).desired).target_version == "v1"


def test_priority_and_name_also_order_enforced_policies(tree: MemoryController) -> None:
    for name, version, priority in (("a", "v1", 2), ("b", "v2", 2), ("c", "v3", 1)):
        put_policy(tree, ROOT, name, components=app(version), priority=priority, enforced=True)
        tree.now_ms += 1000
    put_policy(tree, ROOT, "d", components=app("v4"), priority=9)
    state = effective(tree)
    assert declared_app(state.desired).target_version == "v2"
    assert get_policy_to_follow(state) == state.policies[0]


def agent(version: str = "", **configuration: str) -> dict[str, node_pb2.ComponentSpec]:
    """Returns the declaration of a component named "agent"."""
    spec = node_pb2.ComponentSpec(target_version=version)
    if configuration:
        spec.configuration.update(configuration)
    return {"agent": spec}


def test_version_and_configuration_of_each_component_are_decided_separately(tree: MemoryController) -> None:
    put_policy(tree, ROOT, components=agent("1.4", log="debug"))
    put_policy(tree, "region-a", components=app("2.0") | agent("1.5"))
    declare(tree, components={"firmware": node_pb2.ComponentSpec(target_version="7")})

    state = effective(tree)

    assert state.desired.components["agent"] == agent("1.5", log="debug")["agent"]
    assert state.decided_by == {
        "components.app.target_version": "domains/region-a/policies/base",
        "components.agent.target_version": "domains/region-a/policies/base",
        "components.agent.configuration": "domains/global/policies/base",
        "components.firmware.target_version": NODE,
    }


def test_enforced_version_applies_only_to_its_component(tree: MemoryController) -> None:
    put_policy(tree, ROOT, enforced=True, components=agent("1.4"))
    put_policy(tree, "edge-a1", components=agent("1.5", log="info"))
    declare(tree, components=app("2.0") | agent("1.6"))

    state = effective(tree)

    assert state.desired.components["agent"] == agent("1.4", log="info")["agent"]
    assert declared_app(state.desired).target_version == "2.0"


@pytest.mark.parametrize("enforced", [False, True])
def test_removal_clears_a_component_version_unless_it_is_enforced(tree: MemoryController, enforced: bool) -> None:
    version, removal = node_pb2.ComponentSpec(target_version="1"), node_pb2.ComponentSpec(updater="purged")
    put_policy(tree, ROOT, components={"web": version}, enforced=enforced)
    put_policy(tree, "edge-a1", components={"web": removal}, enforced=True)
    declare(tree, components={"web": removal})

    assert effective(tree).desired.components["web"] == (version if enforced else removal)
