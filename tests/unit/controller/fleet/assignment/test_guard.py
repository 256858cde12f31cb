"""Components that are withheld from a delivery."""

import pytest

from controller.features.policies.risks import NodeUpdate
from controller.fleet.assignment.states import StepPhase
from controller.fleet.assignment.stepping import StartResult
from controller.fleet.dispatch.desired_state import DesiredStates
from controller.fleet.rollouts.preconditions import describe_changed_release
from federation.events.aspects import ARTIFACT, EXISTENCE
from souverix.internal.v1 import records_pb2
from souverix.v1 import artifact_pb2, domain_pb2, node_pb2
from tests.support.fakes.memory_controller import ROOT
from tests.support.waits import read_maintained_state
from tests.unit.controller.fleet.assignment.assigned_node import (
    DOWN,
    USER,
    V1,
    V2,
    V3,
    AssignmentHarness,
    component_spec,
    site_on_stable_revision,
)


def site_with_drift_correction(components: dict[str, node_pb2.ComponentSpec]) -> AssignmentHarness:
    """Returns a site with drift correction, in which sip 2.0 has `irreversibleReason`."""
    site = site_on_stable_revision(components)
    site.configure(drift_correction=domain_pb2.DRIFT_CORRECTION_CORRECT)
    artifact = artifact_pb2.ArtifactSpec(
        component="sip", version="2.0", digest=f"sha256:{'0' * 64}", irreversible_reason="new schema"
    )
    site.write(EXISTENCE, records_pb2.Existence(exists=True), "artifacts/sip")
    site.write(ARTIFACT, artifact, "artifacts/sip")
    return site


@pytest.mark.parametrize("installed", ["2.0", "3.0"])
@pytest.mark.parametrize("source", ["staged", "unstaged", "override"])
def test_irreversible_release_is_never_downgraded_and_other_components_proceed(installed: str, source: str) -> None:
    site = site_with_drift_correction({"sip": component_spec(installed), "db": component_spec("5.0")})
    if source == "override":
        site.override(sip=component_spec("1.0"), db=component_spec("6.0"))
    else:
        site.edit(V1 | {"db": component_spec("6.0")}, strategy={} if source == "staged" else None)
        site.step()
    assert site.delivered() == {"db": component_spec("6.0")}
    assert list(DesiredStates(site.root.state).resolve_spec("a", "n1").components) == ["db"]
    assert "new schema" in site.node.rendered.guarded["sip"]


def test_unblocked_components_are_delivered_without_drift_correction() -> None:
    site = site_with_drift_correction(V2)
    site.configure()
    site.edit(V1)
    assert site.step() is StartResult.PINNED
    assert not site.delivered()
    artifact = ARTIFACT.require(site.root.state, "a", "artifacts/sip")
    artifact.ClearField("irreversible_reason")
    site.write(ARTIFACT, artifact, "artifacts/sip")
    assert site.delivered() == V1


def test_other_downgrades_are_delivered() -> None:
    site = site_with_drift_correction(V3)
    site.edit(V2)
    site.step()
    assert site.delivered() == V2


def test_abort_does_not_roll_a_stuck_node_back_from_an_irreversible_release() -> None:
    site = site_with_drift_correction(V1)
    site.edit(V2)
    site.step()
    site.report(V2, DOWN)
    site.control("ABORT")
    site.step()
    site.follow()
    assert (site.delivered(), site.state()) == ({}, StepPhase.STUCK)


def publish_sip_1(site: AssignmentHarness, digest: str) -> None:
    """Writes the root's artifact for sip 1.0, without admission."""
    artifact = artifact_pb2.ArtifactSpec(component="sip", version="1.0", digest=digest)
    site.submit(lambda p: p.write(ROOT, "artifacts/sip", EXISTENCE, records_pb2.Existence(exists=True), principal=USER))
    site.submit(lambda p: p.write(ROOT, "artifacts/sip", ARTIFACT, artifact, principal=USER))


def test_an_undo_unblocks_a_rollback_to_replaced_content() -> None:
    site, replacement = AssignmentHarness(), f"sha256:{'1' * 64}"
    publish_sip_1(site, f"sha256:{'0' * 64}")
    stable = site.edit(V1, strategy={"needs_approval": True})
    site.control("APPROVE")
    site.promote()
    site.join()
    site.report(V1)
    site.edit(V2, strategy={"needs_approval": True})
    site.control("APPROVE")
    site.step()
    site.report(V2, DOWN)
    publish_sip_1(site, replacement)
    site.control("ABORT")
    site.step()

    # A retry would roll out 2.0 again.
    advice = f"`souverixctl rollout undo {ROOT}/base --to-revision {stable}`"
    assert advice in site.sent().components["sip"].release.rejection
    assert advice in describe_changed_release(site.root.state, site.history().revisions[-1])
    site.control("UNDO")
    site.control("APPROVE")
    site.step()
    assert site.sent().components["sip"].payload_digest == replacement


@pytest.mark.parametrize("is_covered", [True, False])
def test_a_waiting_node_prefetches_only_approved_content(is_covered: bool) -> None:
    site = AssignmentHarness()
    site.configure(constraints={"maintenance_window": "03:00-03:01"})
    if is_covered:
        publish_sip_1(site, f"sha256:{'0' * 64}")
    site.edit(V1, strategy={"needs_approval": True})
    site.control("APPROVE")
    site.promote()
    site.join()
    site.report({"sip": component_spec("0.9")})
    publish_sip_1(site, f"sha256:{'0' * 64}")
    assert bool(read_maintained_state(site.root.state, "a", "n1", site.root.now_ms).upcoming) == is_covered


def test_a_plan_warns_that_a_rollback_cannot_use_unapproved_content() -> None:
    site = AssignmentHarness()
    site.edit(V1, strategy={"needs_approval": True})
    site.control("APPROVE")
    site.promote()
    site.join()
    site.report(V1)
    artifact = artifact_pb2.ArtifactSpec(component="sip", version="1.0", digest=f"sha256:{'0' * 64}")
    site.write(EXISTENCE, records_pb2.Existence(exists=True), "artifacts/sip")
    site.write(ARTIFACT, artifact, "artifacts/sip")
    site.edit(V2)
    site.control("APPROVE")
    node = site.node
    warnings = NodeUpdate(node, node.effective, node.desired, lambda _: True).warnings()
    assert any(warning.startswith("a rollback to sip 1.0 will not use its artifact") for warning in warnings)


def test_agent_receives_the_irreversible_versions() -> None:
    assert site_with_drift_correction(V1).sent().components["sip"].irreversible_versions["2.0"] == "new schema"
    assert "2.0" not in site_with_drift_correction(V3).sent().components["sip"].irreversible_versions


@pytest.mark.parametrize("was_declared", [True, False])
def test_values_without_a_version_are_accepted_only_if_none_was_ever_declared(was_declared: bool) -> None:
    site = site_with_drift_correction({"sip": component_spec("1.0", password="secret")})
    site.edit({"sip": component_spec(port=1)}, "site", strategy=None)
    site.report({"sip": component_spec("1.0", password="secret", port=1)})
    actual = node_pb2.ActualState()
    actual.CopyFrom(site.node.report.actual)
    actual.components[0].version_was_declared = was_declared
    site.write_report(actual)
    site.edit(None)
    site.step()
    assert site.delivered() == ({} if was_declared else {"sip": component_spec(port=1)})


@pytest.mark.parametrize("was_declared", [True, False])
def test_removing_the_last_value_clears_only_a_declared_configuration(was_declared: bool) -> None:
    site = site_with_drift_correction({"sip": component_spec("1.0", port=1)})
    site.report({"sip": component_spec("1.0", port=1)}, declared=was_declared)
    site.edit(V1)
    assert site.step() is (StartResult.TOOK_SLOT if was_declared else StartResult.PINNED)
    assert site.delivered() == V1
    assert site.sent().components["sip"].HasField("document") == was_declared
