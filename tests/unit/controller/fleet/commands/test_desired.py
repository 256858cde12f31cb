"""Tests the messages that deliver a node's effective desired state."""

from typing import Any

from controller.fleet.assignment.report import compute_spec_digest
from controller.fleet.desired.change_rules import DEFAULT_UPDATE_S
from controller.fleet.dispatch.desired_state import DesiredStates
from controller.fleet.supply.policy_evaluator import spec_digest
from controller.fleet.supply.trust import effective_policy, trust_digest
from federation.events.codec import ASPECTS
from souverix.agent.v1 import action_pb2
from souverix.internal.v1 import records_pb2
from souverix.v1 import artifact_pb2, command_pb2, domain_pb2, node_pb2, policy_pb2
from tests.support.builders.components import APP, app
from tests.support.fakes.memory_controller import ROOT, MemoryController, root_controller
from tests.support.waits import read_maintained_state
from tools.lab.policies import write_policy

#: 2026-03-01, at midnight.
SUNDAY_MS = 1_772_323_200_000
HOUR_MS = 3_600_000

SPEC_DIGEST = compute_spec_digest(node_pb2.ComponentSpec(target_version="1.4.7"))

DESIRED = command_pb2.Action(apply_desired_state=command_pb2.ApplyDesiredState())


def write(controller: MemoryController, subject: str, **aspects: Any) -> None:
    def decide(proposal: Any) -> None:
        for aspect, body in aspects.items():
            proposal.write(ROOT, subject, ASPECTS[aspect], body, principal="user:test")

    controller.submit(decide)


def policy(controller: MemoryController, name: str, version: str, **configuration: Any) -> None:
    spec = policy_pb2.PolicySpec(version=version, components=app("", configuration or None))
    controller.submit(lambda p: write_policy(p, ROOT, name, spec, principal="user:test"))


def resolved_config(controller: MemoryController) -> action_pb2.ResolvedConfig:
    return read_maintained_state(controller.state, ROOT, "n1", SUNDAY_MS).apply


def evaluate(controller: MemoryController, spec: artifact_pb2.ArtifactSpec, state: Any, name: str = "a") -> None:
    """Declares an artifact with a verdict."""
    verdict = artifact_pb2.ArtifactVerdict(
        state=state,
        fulfilled=[artifact_pb2.REQUIREMENT_SIGNATURE],
        spec_digest=spec_digest(spec),
        trust_digest=trust_digest(effective_policy(controller.state, ROOT)),
    )
    existence = records_pb2.Existence(exists=True)
    write(controller, f"artifacts/{name}", existence=existence, artifact=spec, artifact_verdict=verdict)


def test_a_policys_configuration_is_sent_with_the_policy() -> None:
    root = root_controller()
    policy(root, "base", "v2.1", log="debug")
    apply = resolved_config(root)
    assert (apply.policy, apply.policy_version) == ("base", "v2.1")
    assert apply.components[APP].document["log"] == "debug"


def test_a_nodes_own_configuration_is_sent_with_the_policy_name() -> None:
    root = root_controller()
    policy(root, "base", "v2.1", log="debug")
    own = node_pb2.DesiredState(components=app("", {"log": "info"}))
    write(root, "nodes/n1", desired_state=own)
    apply = resolved_config(root)
    assert apply.policy == "base"
    assert apply.components[APP].document["log"] == "info"


def test_policy_without_configuration_sends_only_its_name() -> None:
    root = root_controller()
    policy(root, "base", "v3")
    apply = resolved_config(root)
    assert not apply.components
    assert (apply.policy, apply.policy_version) == ("base", "v3")


def test_a_repair_names_the_assigned_components_and_other_actions_are_unchanged() -> None:
    root = root_controller()

    def resolve_repair() -> action_pb2.ResolvedAction:
        return DesiredStates(root.state).action_for(ROOT, "n1", DESIRED)

    assert resolve_repair() == action_pb2.ResolvedAction(apply_desired_state={})
    policy(root, "base", "v1", log="debug")
    assert resolve_repair() == action_pb2.ResolvedAction(apply_desired_state={"components": [APP]})
    ping = command_pb2.Action(ping=command_pb2.Ping(payload="x"))
    assert DesiredStates(root.state).action_for(ROOT, "n1", ping).ping == ping.ping


def test_a_resolved_action_has_every_client_field() -> None:
    def fields(message: Any) -> set[tuple[str, int, int]]:
        return {(field.name, field.number, field.type) for field in message.DESCRIPTOR.fields}

    assert fields(command_pb2.Action) <= fields(action_pb2.ResolvedAction)


def test_version_is_sent_with_its_content_only_if_admitted() -> None:
    root = root_controller()
    write(root, "nodes/n1", desired_state=node_pb2.DesiredState(components=app("1.4.7")))
    assert resolved_config(root).components[APP] == action_pb2.ResolvedComponent(
        target_version="1.4.7", spec_digest=SPEC_DIGEST
    )
    spec = artifact_pb2.ArtifactSpec(component=APP, version="1.4.7", digest=f"sha256:{'0' * 64}")
    evaluate(root, spec, artifact_pb2.VERIFICATION_STATE_UNVERIFIABLE)
    expected = action_pb2.ResolvedComponent(target_version="1.4.7", payload_digest=spec.digest, spec_digest=SPEC_DIGEST)
    expected.release.digest = expected.release.content.digest = spec.digest
    assert resolved_config(root).components[APP] == expected
    enforced = artifact_pb2.SupplyPolicySpec(enforcement=artifact_pb2.ENFORCEMENT_MODE_ENFORCE)
    write(root, f"domains/{ROOT}", supply_policy=enforced)
    assert not resolved_config(root).components


def test_drift_is_repaired_only_with_drift_correction() -> None:
    root = root_controller()
    write(root, "nodes/n1", desired_state=node_pb2.DesiredState(components=app("1.4.7")))
    drifted = node_pb2.ComponentState(name=APP, version="1.0", applied_spec_digest=SPEC_DIGEST)
    write(root, "nodes/n1", actual_state=node_pb2.ActualState(components=[drifted]))
    assert not read_maintained_state(root.state, ROOT, "n1", SUNDAY_MS).apply.ByteSize()
    correct = domain_pb2.DomainSpec(drift_correction=domain_pb2.DRIFT_CORRECTION_CORRECT)
    write(root, f"domains/{ROOT}", domain_spec=correct)
    kept = read_maintained_state(root.state, ROOT, "n1", SUNDAY_MS)
    assert (kept.apply.components[APP].target_version, kept.until_ms) == ("1.4.7", None)


def test_no_desired_state_is_pushed_while_the_window_is_closed() -> None:
    root = root_controller()
    write(root, "nodes/n1", desired_state=node_pb2.DesiredState(components=app("1.4.7")))
    window = node_pb2.Constraints(maintenance_window="Sun 02:00-04:00")
    correct = domain_pb2.DRIFT_CORRECTION_CORRECT
    spec = domain_pb2.DomainSpec(drift_correction=correct, constraints=window)
    write(root, f"domains/{ROOT}", domain_spec=spec)
    opens_ms = SUNDAY_MS + 2 * HOUR_MS
    assert read_maintained_state(root.state, ROOT, "n1", SUNDAY_MS)[:2] == (action_pb2.ResolvedConfig(), opens_ms)
    last_begin_ms = SUNDAY_MS + 4 * HOUR_MS - DEFAULT_UPDATE_S * 1000
    kept = read_maintained_state(root.state, ROOT, "n1", opens_ms)
    assert (kept.apply.components[APP].target_version, kept.until_ms) == ("1.4.7", last_begin_ms + 1)
    assert read_maintained_state(root.state, ROOT, "n1", last_begin_ms + 1000).apply == action_pb2.ResolvedConfig()


def test_other_components_include_the_content_for_their_versions() -> None:
    root = root_controller()
    desired = node_pb2.DesiredState(components=app("1.5"))
    desired.components["agent"].target_version = "1.5"
    desired.components["agent"].configuration.update({"log": "debug"})
    write(root, "nodes/n1", desired_state=desired)
    spec = artifact_pb2.ArtifactSpec(component="agent", version="1.5", digest=f"sha256:{'0' * 64}")
    evaluate(root, spec, artifact_pb2.VERIFICATION_STATE_VERIFIED)
    apply = resolved_config(root)
    assert (apply.components[APP].target_version, apply.components[APP].payload_digest) == ("1.5", "")
    agent = apply.components["agent"]
    assert (agent.target_version, agent.payload_digest) == ("1.5", spec.digest)
    assert agent.document["log"] == "debug"
