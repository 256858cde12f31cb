"""Builds a node's update history, starting from its factory firmware, and its last known good state."""

from collections.abc import Iterable

from controller.fleet.supply.installed import list_installed_components, verify_component
from controller.fleet.supply.policy_evaluator import SupplyPolicyEvaluator
from souverix.known_good import extract_known_good_state
from souverix.v1 import node_pb2, observation_pb2
from souverix.v1.supply_chain_pb2 import COMPONENT_VERDICT_VERIFIED

#: The `program` value in events that the agent itself emits.
AGENT = "souverix-node"


def is_installation(event: observation_pb2.LocalEvent) -> bool:
    """Returns whether an event reports the successful installation of a different version."""
    if event.program != AGENT or event.type not in ("component_updated", "firmware_updated"):
        return False
    values = event.values
    is_new = values.get("version", "") not in ("", values.get("previous_version", ""))
    return is_new and values.get("state", "SUCCEEDED") == "SUCCEEDED"


def fill_update_history(node: node_pb2.Node, installations: Iterable[observation_pb2.LocalEvent]) -> None:
    """Fills `supply_chain.update_history`. `installations` are the installation events, oldest first."""
    hardware, history = node.spec.hardware, node.supply_chain.update_history
    if hardware.firmware_baseline:
        history.add(version=hardware.firmware_baseline, time=node.create_time)
    for event in installations:
        history.add(
            component=event.values.get("component", ""),
            version=event.values["version"],
            previous_version=event.values.get("previous_version", ""),
            time=event.event_time,
        )
    # The firmware may have changed between delivery and the node's first report.
    last_version = next((entry.version for entry in reversed(history) if not entry.component), "")
    current_version = node.inventory.firmware_version
    if current_version not in ("", last_version):
        history.add(version=current_version, previous_version=last_version)


def fill_last_known_good(
    node: node_pb2.Node, report: node_pb2.ActualState | None, supply_policy: SupplyPolicyEvaluator
) -> None:
    """Populates `last_known_good` from a node's last report, unless its trust score is 0.

    `node.trust` and `node.drift` must already be populated.
    """
    if report is None or not node.trust.trust_score:
        return
    good_state = extract_known_good_state(report)
    if good_state is not None or report.HasField("last_known_good"):
        node.last_known_good.CopyFrom(good_state or report.last_known_good)
        node.last_known_good.is_last_report = good_state is not None
        node.last_known_good.caveat = "; ".join(_caveats(node, supply_policy))


def _caveats(node: node_pb2.Node, supply_policy: SupplyPolicyEvaluator) -> Iterable[str]:
    """Yields problems with the last known good state that only the controller can detect."""
    good_state = node.last_known_good
    state = node_pb2.ActualState()
    for component in good_state.components:
        state.components.add(name=component.name, version=component.version, digest=component.digest)
    if any(
        verify_component(supply_policy, node.domain, installed)[0] != COMPONENT_VERDICT_VERIFIED
        for installed in list_installed_components(state)
    ):
        yield "some of the software is not verified"
    if good_state.is_last_report and node.drift.drifting_object_count:
        yield "differs from the desired state"
