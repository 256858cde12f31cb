"""The history of a node's updates: the firmware at delivery, then the updates that its agent reported."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from souverix.v1 import node_pb2, observation_pb2

#: The program of the agent's own events.
AGENT = "souverix-node"

#: How an update can end without success, and what this means for the component. `{}` is what it was to get.
UNSUCCESSFUL_STATES: Final = {
    node_pb2.UPDATE_STATE_STUCK: "did not work with {}, and the previous state could not be put back",
    node_pb2.UPDATE_STATE_ROLLED_BACK: "did not work with {}, and it was rolled back",
    node_pb2.UPDATE_STATE_FAILED: "did not get {}",
    node_pb2.UPDATE_STATE_UNDONE: "does not keep {}",
}


def is_replaced_soak(update: node_pb2.ComponentUpdate) -> bool:
    """Tells whether an update has ended only because another one began in its soak time. That is no fault."""
    return update.state == node_pb2.UPDATE_STATE_UNDONE and update.HasField("soak_start_time")


def is_installation(event: observation_pb2.LocalEvent) -> bool:
    """Tells whether an event says that another version was installed, and stays."""
    if event.program != AGENT or event.type not in ("component_updated", "firmware_updated"):
        return False
    values = event.values
    is_new = values.get("version", "") not in ("", values.get("previous_version", ""))
    return is_new and values.get("state", "SUCCEEDED") == "SUCCEEDED"


def fill_update_history(
    node: node_pb2.Node, installations: Iterable[observation_pb2.LocalEvent]
) -> None:
    """Fills `supply_chain.update_history`. `installations` are the installation events, oldest first."""
    hardware, history = node.spec.hardware, node.supply_chain.update_history
    if hardware.firmware_baseline or hardware.qc_signature:
        history.add(
            version=hardware.firmware_baseline,
            signature=hardware.qc_signature,
            time=node.create_time,
        )
    for event in installations:
        history.add(
            component=event.values.get("component", ""),
            version=event.values["version"],
            previous_version=event.values.get("previous_version", ""),
            time=event.event_time,
        )
    # The firmware may have changed between the delivery and the first report.
    last_version = next((each.version for each in reversed(history) if not each.component), "")
    current_version = node.inventory.firmware_version
    if current_version not in ("", last_version):
        history.add(version=current_version, previous_version=last_version)
