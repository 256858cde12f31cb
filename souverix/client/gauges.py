"""Formats a node's gauges for display. `Node.gauge_time` dates all of them."""

from souverix.v1 import node_pb2


def format_gauges(node: node_pb2.Node) -> dict[str, str]:
    """Returns the battery charge and the components' measured values, by name, such as "gateway.peers"."""
    runtime = node.actual_state.runtime
    battery = {"battery": f"{runtime.battery_pct}%"} if runtime.HasField("battery_pct") else {}
    return battery | {
        f"{component.name}.{name}": value
        for component in node.actual_state.components
        for name, value in sorted(component.values.items())
    }
