"""The history of a node's updates: the firmware at delivery, then what its agent told."""

from __future__ import annotations

from collections.abc import Iterable

from souverix.v1 import node_pb2, observation_pb2

#: The program of the agent's own events.
AGENT = "souverix-node"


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
    """Fills `supply_chain.update_history`. `installations` are the events that tell of one, in order."""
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
    known = next((each.version for each in reversed(history) if not each.component), "")
    present = node.inventory.firmware_version
    if present not in ("", known):
        history.add(version=present, previous_version=known)
