"""Agent and relay metrics, and telemetry startup. The metrics are listed in docs/reference/metrics.md."""

from pathlib import Path

from souverix.node.errors import SettingsInvalid
from souverix.telemetry.port import Metric, Telemetry, TelemetryUnavailable
from souverix.telemetry.settings import TelemetrySettings
from souverix.telemetry.startup import start

SERVICE_NAME = "souverix-node"
RELAY_SERVICE_NAME = "souverix-relay"

BACKLOG = Metric("souverix.agent.backlog", "gauge", "{report}", "Reports that the controller has not acknowledged")
LINKED = Metric(
    "souverix.agent.linked", "gauge", "{link}", "1 if the agent is connected to its controller, otherwise 0"
)
AGENT_METRICS = (BACKLOG, LINKED)

RELAYED_NODES = Metric("souverix.relay.nodes", "gauge", "{node}", "Nodes that are connected through the relay")
BUFFERED_REPORTS = Metric(
    "souverix.relay.buffered.reports",
    "gauge",
    "{report}",
    "Reports buffered by the relay while the controller is unreachable",
)
BUFFERED_BYTES = Metric("souverix.relay.buffered.size", "gauge", "By", "Size of the reports buffered by the relay")
RELAY_METRICS = (RELAYED_NODES, BUFFERED_REPORTS, BUFFERED_BYTES)


def start_telemetry(
    settings: TelemetrySettings, node: str, state_dir: Path, service_name: str = SERVICE_NAME
) -> Telemetry:
    """Starts telemetry for an agent or relay. Raises SettingsInvalid if telemetry is unavailable.

    Args:
        settings: The telemetry configuration.
        node: The node ID, exported as `service.instance.id`.
        state_dir: The process's state directory.
        service_name: The name exported as `service.name`.
    """
    try:
        return start(settings, service_name, {"service.instance.id": node}, state_dir)
    except TelemetryUnavailable as error:
        raise SettingsInvalid(str(error)) from error
