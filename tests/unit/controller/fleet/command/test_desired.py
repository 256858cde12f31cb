"""What a node is sent so that what governs it comes into force."""

from __future__ import annotations

from typing import Any

import pytest

from controller.fleet.command.desired_state import DesiredStates, MaintainedState
from controller.fleet.supply.admission_policy import spec_digest
from controller.fleet.supply.trust import effective_policy, trust_digest
from controller.fleet.twin.change_rules import DEFAULT_UPDATE_S
from federation.events.codec import ASPECTS
from souverix.agent.v1 import action_pb2
from souverix.internal.v1 import facts_pb2
from souverix.v1 import artifact_pb2, command_pb2, domain_pb2, node_pb2, policy_pb2, rollout_pb2
from tests.federation_fixture import ROOT, MemoryController, root_controller

#: 2026-03-01, at midnight.
SUNDAY_MS = 1_772_323_200_000
HOUR_MS = 3_600_000

DESIRED = command_pb2.Action(apply_desired_state=command_pb2.ApplyDesiredState())


def write(controller: MemoryController, subject: str, **aspects: Any) -> None:
    def decide(proposal: Any) -> None:
        for aspect, body in aspects.items():
            proposal.write(ROOT, subject, ASPECTS[aspect], body, principal="user:test")

    controller.submit(decide)


def policy(controller: MemoryController, name: str, version: str, **configuration: Any) -> None:
    spec = policy_pb2.PolicySpec(version=version)
    if configuration:
        spec.configuration.update(configuration)
    write(controller, f"policies/{name}", existence=facts_pb2.Existence(exists=True), policy=spec)


def sent(controller: MemoryController) -> action_pb2.ResolvedAction:
    return DesiredStates(controller.state).action_for(ROOT, "n1", DESIRED)


def evaluate(
    controller: MemoryController, spec: artifact_pb2.ArtifactSpec, state: Any, name: str = "a"
) -> None:
    """Declares an artifact with a verdict."""
    verdict = artifact_pb2.ArtifactVerdict(
        state=state,
        fulfilled=[artifact_pb2.REQUIREMENT_SIGNATURE],
        spec_digest=spec_digest(spec),
        trust_digest=trust_digest(effective_policy(controller.state, ROOT)),
    )
    existence = facts_pb2.Existence(exists=True)
    write(
        controller,
        f"artifacts/{name}",
        existence=existence,
        artifact=spec,
        artifact_verdict=verdict,
    )


def test_a_policys_configuration_is_sent_with_the_policy() -> None:
    root = root_controller()
    policy(root, "base", "v2.1", log="debug")
    apply = sent(root).apply_config
    assert (apply.policy, apply.policy_version) == ("base", "v2.1")
    assert apply.document["log"] == "debug"
    assert apply.config_name == ""


def test_a_nodes_own_configuration_keeps_its_name_and_names_the_policy_beside_it() -> None:
    root = root_controller()
    policy(root, "base", "v2.1", log="debug")
    own = node_pb2.DesiredState(config_name="gateway", policy="base")
    own.configuration.update({"log": "info"})
    write(root, "nodes/n1", desired_state=own)
    apply = sent(root).apply_config
    assert (apply.config_name, apply.policy) == ("gateway", "base")
    assert apply.document["log"] == "info"


def test_a_policy_without_a_configuration_is_named_alone() -> None:
    root = root_controller()
    policy(root, "base", "v3")
    apply = sent(root).apply_config
    assert not apply.HasField("document")
    assert (apply.policy, apply.policy_version) == ("base", "v3")


def test_where_nothing_governs_and_for_other_actions_the_action_stays() -> None:
    root = root_controller()
    assert sent(root).HasField("apply_desired_state")
    ping = command_pb2.Action(ping=command_pb2.Ping(payload="x"))
    assert DesiredStates(root.state).action_for(ROOT, "n1", ping).ping == ping.ping


@pytest.mark.parametrize(
    ("public", "resolved"),
    [
        (command_pb2.Action, action_pb2.ResolvedAction),
        (command_pb2.ApplyConfig, action_pb2.ResolvedConfig),
        (command_pb2.ApplyComponent, action_pb2.ResolvedComponent),
    ],
)
def test_a_resolved_message_has_every_client_field(public: Any, resolved: Any) -> None:
    def fields(message: Any) -> set[tuple[str, int, int]]:
        return {(field.name, field.number, field.type) for field in message.DESCRIPTOR.fields}

    assert fields(public) <= fields(resolved)


def test_a_version_comes_with_its_content_and_one_that_is_not_admitted_does_not_come() -> None:
    root = root_controller()
    write(root, "nodes/n1", desired_state=node_pb2.DesiredState(target_version="1.4.7"))
    write(root, "nodes/n1", node_spec=node_pb2.NodeSpec(component_type="rempart"))
    assert sent(root).apply_config == action_pb2.ResolvedConfig(target_version="1.4.7")
    spec = artifact_pb2.ArtifactSpec(
        component="rempart",
        version="1.4.7",
        digest=f"sha256:{'0' * 64}",
    )
    evaluate(root, spec, artifact_pb2.VERIFICATION_STATE_UNVERIFIABLE)
    expected = action_pb2.ResolvedConfig(target_version="1.4.7", payload_digest=spec.digest)
    expected.release.digest = expected.release.content.digest = spec.digest
    assert sent(root).apply_config == expected
    enforced = artifact_pb2.SupplyPolicySpec(enforcement=artifact_pb2.ENFORCEMENT_MODE_ENFORCE)
    write(root, f"domains/{ROOT}", supply_policy=enforced)
    assert sent(root).HasField("apply_desired_state")


def test_a_node_without_a_type_gets_the_content_of_its_main_component_or_none() -> None:
    root = root_controller()
    write(root, "nodes/n1", desired_state=node_pb2.DesiredState(target_version="2.0"))
    digests = {"camera": f"sha256:{'0' * 64}", "gateway": f"sha256:{'1' * 64}"}
    for name, digest in digests.items():
        spec = artifact_pb2.ArtifactSpec(component=name, version="2.0", digest=digest)
        evaluate(root, spec, artifact_pb2.VERIFICATION_STATE_VERIFIED, name)

    def content_for(*components: str, main: str = "") -> str:
        reported = node_pb2.ActualState(
            components=[{"name": name} for name in components], main_component=main
        )
        write(root, "nodes/n1", actual_state=reported)
        return sent(root).apply_config.payload_digest

    assert content_for("gateway") == digests["gateway"]
    assert content_for("camera", "gateway", main="gateway") == digests["gateway"]
    assert content_for() == content_for("modem") == content_for("camera", "gateway") == ""
    enforced = artifact_pb2.SupplyPolicySpec(enforcement=artifact_pb2.ENFORCEMENT_MODE_ENFORCE)
    write(root, f"domains/{ROOT}", supply_policy=enforced)
    content_for("modem")
    assert sent(root).HasField("apply_desired_state")


def test_a_node_keeps_to_its_desired_state_only_where_drift_is_corrected() -> None:
    root = root_controller()
    write(root, "nodes/n1", desired_state=node_pb2.DesiredState(target_version="1.4.7"))
    assert not DesiredStates(root.state).maintained_state(ROOT, "n1", SUNDAY_MS).apply.ByteSize()
    correct = domain_pb2.DomainSpec(drift_correction=domain_pb2.DRIFT_CORRECTION_CORRECT)
    write(root, f"domains/{ROOT}", domain_spec=correct)
    kept = DesiredStates(root.state).maintained_state(ROOT, "n1", SUNDAY_MS)
    assert (kept.apply.target_version, kept.until_ms) == ("1.4.7", None)


def test_a_node_keeps_to_nothing_while_its_window_is_closed() -> None:
    root = root_controller()
    write(root, "nodes/n1", desired_state=node_pb2.DesiredState(target_version="1.4.7"))
    window = node_pb2.Constraints(maintenance_window="Sun 02:00-04:00")
    correct = domain_pb2.DRIFT_CORRECTION_CORRECT
    spec = domain_pb2.DomainSpec(drift_correction=correct, constraints=window)
    write(root, f"domains/{ROOT}", domain_spec=spec)
    opens_ms = SUNDAY_MS + 2 * HOUR_MS
    desired = DesiredStates(root.state)
    assert desired.maintained_state(ROOT, "n1", SUNDAY_MS) == MaintainedState(
        action_pb2.ResolvedConfig(), opens_ms
    )
    last_begin_ms = SUNDAY_MS + 4 * HOUR_MS - DEFAULT_UPDATE_S * 1000
    kept = desired.maintained_state(ROOT, "n1", opens_ms)
    assert (kept.apply.target_version, kept.until_ms) == ("1.4.7", last_begin_ms)
    assert (
        desired.maintained_state(ROOT, "n1", last_begin_ms + 1000).apply
        == action_pb2.ResolvedConfig()
    )


def test_an_update_by_a_rollout_uses_the_whole_window_and_an_emergency_needs_none() -> None:
    root = root_controller()
    write(root, "nodes/n1", desired_state=node_pb2.DesiredState(target_version="1.4.7"))
    window = node_pb2.Constraints(maintenance_window="Sun 02:00-04:00")
    write(root, f"domains/{ROOT}", domain_spec=domain_pb2.DomainSpec(constraints=window))
    updating = facts_pb2.NodeAttempts(count=1)
    updating.attempts.add(
        rollout=f"domains/{ROOT}/rollouts/r1", state=facts_pb2.ROLLOUT_ATTEMPT_STATE_UPDATING
    )
    write(root, "nodes/n1", node_attempts=updating)
    desired, end_ms = DesiredStates(root.state), SUNDAY_MS + 4 * HOUR_MS
    assert desired.maintained_state(ROOT, "n1", end_ms - 60_000).apply.target_version == "1.4.7"
    assert desired.maintained_state(ROOT, "n1", end_ms).apply == action_pb2.ResolvedConfig()
    write(root, "rollouts/r1", rollout=rollout_pb2.RolloutSpec(override_constraints="CVE-2026-1"))
    assert desired.maintained_state(ROOT, "n1", end_ms).apply.target_version == "1.4.7"


def test_other_components_come_with_the_content_of_their_own_versions() -> None:
    root = root_controller()
    desired = node_pb2.DesiredState(target_version="1.5")
    desired.components["agent"].target_version = "1.5"
    desired.components["agent"].configuration.update({"log": "debug"})
    write(root, "nodes/n1", desired_state=desired, node_spec=node_pb2.NodeSpec(component_type="gw"))
    spec = artifact_pb2.ArtifactSpec(component="agent", version="1.5", digest=f"sha256:{'0' * 64}")
    evaluate(root, spec, artifact_pb2.VERIFICATION_STATE_VERIFIED)
    apply = sent(root).apply_config
    assert (apply.target_version, apply.payload_digest) == ("1.5", "")
    agent = apply.components["agent"]
    assert (agent.target_version, agent.payload_digest) == ("1.5", spec.digest)
    assert agent.document["log"] == "debug"
