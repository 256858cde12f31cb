"""Tests explanations of where a node's field values come from."""

from typing import Any

import grpc
import pytest
from google.protobuf.json_format import MessageToDict

from federation.events.aspects import ACTUAL_STATE, DESIRED_STATE, LINK_STATE, NODE_ASSIGNMENT
from federation.writes.proposal import Proposal
from souverix.cli.commands.fleet.drift import build_field_rows
from souverix.v1 import connectivity_pb2, history_pb2, lifecycle_pb2, node_pb2, policy_pb2
from tests.support.builders.components import app, running_app
from tests.unit.controller.features.rollouts.rollout_steps import NAME, edit_policy, start_rollout
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import expect_rpc_error, write_report

NODE = "nodes/n1"
DECIDES = history_pb2.EXPLANATION_ROLE_DECIDES
OVERRIDDEN = history_pb2.EXPLANATION_ROLE_OVERRIDDEN
EARLIER = history_pb2.EXPLANATION_ROLE_EARLIER
INPUT = history_pb2.EXPLANATION_ROLE_INPUT


async def explain(root: Controller, field: str) -> node_pb2.ExplainNodeResponse:
    request = node_pb2.ExplainNodeRequest(name=NODE, field=field)
    reply: node_pb2.ExplainNodeResponse = await root.stub.ExplainNode(request)
    return reply


def declared_version(explanation: history_pb2.Explanation) -> Any:
    return MessageToDict(explanation.event.document)["components"]["app"]["target_version"]


async def test_each_key_of_a_merged_configuration_is_explained(upgraded: Controller) -> None:
    base, field = "domains/global/policies/base", "components.app.configuration"
    spec = {"components": app("", {"log": {"level": "info", "files": 3}, "old": 1})}
    await upgraded.stub.CreatePolicy(policy_pb2.CreatePolicyRequest(domain="global", policy_id="base", spec=spec))
    own = {"components": app("", {"site": "lisbon", "log": {"level": "notice"}, "old": None})}
    await upgraded.stub.UpdateNode(node_pb2.UpdateNodeRequest(node={"name": NODE, "desired_state": own}))

    node = (await upgraded.stub.GetNode(node_pb2.GetNodeRequest(name=NODE))).node
    assert node.effective_desired_state.decided_by == {field: NODE, f"{field}.log.files": base}
    assert (node.drift.drifting_object_count, node.drift.policy_drift.violations) == (3, 1)
    for key, expected in {
        "log.level": [(DECIDES, NODE), (OVERRIDDEN, base)],
        "log": [(DECIDES, NODE), (DECIDES, base)],
        "site": [(DECIDES, NODE)],
        "old": [(DECIDES, NODE), (OVERRIDDEN, base)],
        "absent": [],
    }.items():
        chain = (await explain(upgraded, f"{field}.{key}")).chain
        assert [(link.role, link.event.resource) for link in chain] == expected, key


async def test_an_unapproved_edit_is_reported_but_does_not_explain_the_version(upgraded: Controller) -> None:
    await start_rollout(upgraded)
    await edit_policy(upgraded, app("3.0"), needs_approval=True)
    reply = await explain(upgraded, "target_version")
    assert [link.event.resource for link in reply.chain] == [NAME]
    assert '"2.0"' in str(reply.chain)
    assert '"3.0"' not in str(reply)
    assert not reply.chain[0].HasField("change")
    assert "the author of the field is unknown" in reply.chain[0].note
    node = (await upgraded.stub.GetNode(node_pb2.GetNodeRequest(name=NODE))).node
    assert node.drift.delays[-1].message.endswith("of global/r1 awaits approval")


async def test_viewers_learn_nothing_about_a_domain_that_the_node_has_left(upgraded: Controller) -> None:
    policy = "domains/left/policies/hidden"
    record = NODE_ASSIGNMENT.message(pins={policy: "1-a"}, steps=[{"source": policy}])
    await write_report(upgraded, record, NODE_ASSIGNMENT)
    for reply in (
        await upgraded.stub.GetNode(node_pb2.GetNodeRequest(name=NODE)),
        await upgraded.stub.ListEvents(node_pb2.ListEventsRequest(node="n1", kinds=["EVENT_KIND_RECORD"])),
        await explain(upgraded, "steps"),
    ):
        assert "hidden" not in str(reply)


async def test_effective_version_is_explained_level_by_level(upgraded: Controller) -> None:
    policy = policy_pb2.CreatePolicyRequest(domain="global", policy_id="base")
    policy.spec.components["app"].target_version = "2.0.0"
    await upgraded.stub.CreatePolicy(policy)
    declared = node_pb2.DesiredState(components=app("1.4.9"))
    await upgraded.stub.UpdateNode(node_pb2.UpdateNodeRequest(node=node_pb2.Node(name=NODE, desired_state=declared)))

    near = await explain(upgraded, "target_version")
    assert near.value.string_value == "1.4.9"
    assert [(s.role, s.event.resource) for s in near.chain] == [
        (DECIDES, NODE),
        (OVERRIDDEN, "domains/global/policies/base"),
    ]
    assert "more specific" in near.chain[1].note

    change = policy_pb2.UpdatePolicyRequest(policy=policy_pb2.Policy(name="domains/global/policies/base"))
    change.policy.spec.CopyFrom(policy.spec)
    change.policy.spec.enforced = True
    await upgraded.stub.UpdatePolicy(change)
    above = await explain(upgraded, "effective_desired_state.desired_state.target_version")
    assert above.value.string_value == "2.0.0"
    assert [(s.role, s.event.resource) for s in above.chain] == [
        (DECIDES, "domains/global/policies/base"),
        (OVERRIDDEN, NODE),
    ]
    assert declared_version(above.chain[0]) == "2.0.0"
    assert above.chain[0].event.principal.startswith("user:")


async def test_precedence_between_policies_of_one_domain_is_explained(upgraded: Controller) -> None:
    for name, priority in (("b", 1), ("z", 0), ("a", 0)):
        policy = policy_pb2.CreatePolicyRequest(domain="global", policy_id=name)
        policy.spec.components["app"].target_version = f"2.0.{priority}"
        policy.spec.priority = priority
        await upgraded.stub.CreatePolicy(policy)
    chain = (await explain(upgraded, "target_version")).chain
    assert [(s.role, s.event.resource.rpartition("/")[2]) for s in chain] == [
        (DECIDES, "b"),
        (OVERRIDDEN, "z"),
        (OVERRIDDEN, "a"),
    ]
    assert all("it has a higher priority (1 > 0)" in step.note for step in chain)
    change = policy_pb2.UpdatePolicyRequest(policy=policy_pb2.Policy(name="domains/global/policies/b"))
    change.policy.spec.components["app"].target_version = "2.0.9"
    change.update_mask.paths[:] = ["spec.components", "spec.priority"]
    await upgraded.stub.UpdatePolicy(change)
    chain = (await explain(upgraded, "target_version")).chain
    assert all("its name sorts later" in step.note for step in chain)


async def test_every_drifted_field_can_be_explained_by_its_drift_field_name(upgraded: Controller) -> None:
    policy = policy_pb2.CreatePolicyRequest(domain="global", policy_id="base")
    policy.spec.components["app"].target_version, policy.spec.version = "2.0.0", "p2"
    policy.spec.components["app"].configuration.update({"stir": {"mode": "enforce", "a.b": 1}, "constraints": {"x": 1}})
    policy.spec.components["agent"].target_version = "1.5"
    policy.spec.components["agent"].configuration.update({"log": "debug"})
    await upgraded.stub.CreatePolicy(policy)
    actual = node_pb2.ActualState(components=running_app("1.0.0"), policy="other", policy_version="p1")
    actual.components.add(name="agent", version="1.4")
    await write_report(upgraded, actual, ACTUAL_STATE)
    node = (await upgraded.stub.GetNode(node_pb2.GetNodeRequest(name=NODE))).node
    shown = [str(row[0]) for row in build_field_rows(node.drift)]
    assert set(shown) == {
        "components.app.target_version", "policy_version",
        "components.app.configuration.stir.mode", 'components.app.configuration.stir."a.b"',
        "components.app.configuration.constraints.x", "components.agent.target_version",
        "components.agent.configuration.log",
    }  # fmt: skip
    for field in shown:
        reply = await explain(upgraded, field)
        assert reply.HasField("value"), field
        assert reply.chain, field
        governed = ".".join(field.split(".")[:3])
        assert reply.chain[0].note.partition(":")[0] in ("", governed)
    for field, value in (("version.agent", "1.4"), ("target_version.agent", "1.5")):
        assert (await explain(upgraded, field)).value.string_value == value
    assert "one of: agent, app" in (await expect_rpc_error(explain(upgraded, "target_version"))).message
    error = await expect_rpc_error(explain(upgraded, 'components.app.configuration.stir."a'))
    assert (error.code, error.info.metadata["field"]) == (grpc.StatusCode.INVALID_ARGUMENT, "field")


async def test_policy_version_is_explained_by_the_report_and_the_desired_policy(upgraded: Controller) -> None:
    policy = policy_pb2.CreatePolicyRequest(domain="global", policy_id="base")
    policy.spec.priority = 1
    await upgraded.stub.CreatePolicy(policy)
    await write_report(upgraded, node_pb2.ActualState(policy="other"))
    reply = await explain(upgraded, "policy_version")
    shown = reply.value.struct_value
    assert (shown["policy"], shown["actual_policy"]) == ("base", "other")
    assert [(s.role, s.event.resource) for s in reply.chain] == [(INPUT, NODE), (INPUT, "domains/global/policies/base")]


@pytest.mark.parametrize(
    ("winner", "loser", "reason"),
    [
        ({"hlc": 1, "last_write_wins": False}, {"hlc": 2, "unconfirmed": True}, "master-wins"),
        ({"hlc": 2}, {"hlc": 1}, "written later"),
        ({"hlc": 2}, {"hlc": 2}, "the timestamps are equal"),
    ],
)
async def test_losing_value_reports_the_deciding_reason(
    upgraded: Controller, winner: dict[str, Any], loser: dict[str, Any], reason: str
) -> None:
    def decide(proposal: Proposal) -> None:
        for version, claims in (("lost", loser), ("won", winner)):
            desired = node_pb2.DesiredState(components=app(version))
            proposal.write("global", NODE, DESIRED_STATE, desired, principal="user:a", context=(), **claims)

    await upgraded.replica.journal().submit(decide)
    decides, lost = (await explain(upgraded, "desired_state")).chain
    assert declared_version(decides) == "won"
    assert lost.role == history_pb2.EXPLANATION_ROLE_LOST
    assert reason in lost.note


async def test_modes_and_phases_are_explained_by_their_transitions(upgraded: Controller) -> None:
    for mode, reason in ((1, "first_contact"), (4, "connection_lost")):
        link = connectivity_pb2.LinkState(mode=mode, reason=reason, evidence="seen so")
        await write_report(upgraded, link, LINK_STATE)
    reply = await explain(upgraded, "mode")

    assert reply.value.string_value == "CONNECTIVITY_MODE_AUTONOMOUS"
    assert [s.role for s in reply.chain] == [DECIDES, EARLIER]
    assert reply.chain[0].note == "connection_lost: seen so"
    phase = await explain(upgraded, "lifecycle.phase")
    name = lifecycle_pb2.LifecyclePhase.Name(lifecycle_pb2.LIFECYCLE_PHASE_PROVISIONING)
    assert phase.value.string_value == name
    assert phase.chain[0].note == "created"


async def test_reports_drift_and_authority_are_explained(upgraded: Controller) -> None:
    declared = node_pb2.DesiredState(components=app("1.4.9"))
    await upgraded.stub.UpdateNode(node_pb2.UpdateNodeRequest(node=node_pb2.Node(name=NODE, desired_state=declared)))
    version = await explain(upgraded, "version")
    assert version.field == "actual_state.reported_version"
    assert [s.event.aspect for s in version.chain] == ["actual_state"]
    drift = await explain(upgraded, "drift.score")
    assert drift.value.number_value > 0
    assert [(s.role, s.event.aspect) for s in drift.chain] == [(INPUT, "actual_state"), (INPUT, "desired_state")]
    authority = await explain(upgraded, "authority.master_of_record")
    assert authority.value.string_value == "global-control"
    assert authority.chain[0].event.aspect == "genesis"
    nothing = await explain(upgraded, "inventory.hostname")
    assert not nothing.HasField("value")
    assert not nothing.chain


async def test_unknown_field_is_rejected_with_a_list_of_valid_fields(upgraded: Controller) -> None:
    for field in ("", "colour", "spec.colour"):
        request = node_pb2.ExplainNodeRequest(name=NODE, field=field)
        error = await expect_rpc_error(upgraded.stub.ExplainNode(request))
        assert (error.code, error.info.metadata["field"]) == (grpc.StatusCode.INVALID_ARGUMENT, "field")
        assert "is not a node field" in error.message
