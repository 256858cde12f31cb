"""Presents `Node.waits`. Shared by the CLI and the console."""

from souverix.v1 import drift_pb2, node_pb2


def name_waiting_change(wait: drift_pb2.NodeWait) -> str:
    """Names the change that waits, such as "global/sip 2-9f86d081", "restart sip (command 6f3c)" or "sip"."""
    source, components = "/".join(wait.source.split("/")[1::2]), ", ".join(wait.components)
    if wait.action:
        return " ".join(filter(None, (wait.action.replace("_", "-"), components, f"(command {source})")))
    return " ".join(filter(None, (source, wait.revision))) or components


def has_unstated_end(wait: drift_pb2.NodeWait) -> bool:
    """Returns whether a wait has an end time that its message does not state."""
    return wait.HasField("end_time") and wait.reason != drift_pb2.WAIT_REASON_SOAK


def list_other_delays(node: node_pb2.Node) -> list[drift_pb2.DriftDelay]:
    """Returns the drift delays that do not repeat one of the node's waits."""
    revisions = {(wait.source, wait.revision) for wait in node.waits if wait.revision}
    return [
        delay
        for delay in node.drift.delays
        if (delay.policy, delay.revision) not in revisions
        and (delay.policy or not any(delay.message.endswith(wait.message) for wait in node.waits))
    ]
