"""The metrics of agents and relays, and the start of their telemetry. docs/reference/metrics.md lists them."""

from __future__ import annotations

from pathlib import Path

from souverix.node.errors import SettingsInvalid
from souverix.telemetry.port import Metric, Telemetry, TelemetryUnavailable
from souverix.telemetry.settings import TelemetrySettings
from souverix.telemetry.started import start

SERVICE_NAME = "souverix-node"
RELAY_SERVICE_NAME = "souverix-relay"

BACKLOG = Metric(
    "souverix.agent.backlog",
    "gauge",
    "{report}",
    "Reports that the controller has not acknowledged",
)
LINKED = Metric(
    "souverix.agent.linked",
    "gauge",
    "{link}",
    "1 if the agent is connected to its controller, otherwise 0",
)
AGENT_METRICS = (BACKLOG, LINKED)

CARRIED = Metric(
    "souverix.relay.nodes", "gauge", "{node}", "Nodes that are connected through the relay"
)
BUFFERED_REPORTS = Metric(
    "souverix.relay.kept.reports",
    "gauge",
    "{report}",
    "Reports that the relay stores for an unreachable controller",
)
KEPT_BYTES = Metric("souverix.relay.kept.size", "gauge", "By", "Size of the stored reports")
RELAY_METRICS = (CARRIED, BUFFERED_REPORTS, KEPT_BYTES)


def start_telemetry(
    settings: TelemetrySettings, node: str, state_dir: Path, service_name: str = SERVICE_NAME
) -> Telemetry:
    """Starts telemetry for one node's agent, or for a relay. Raises SettingsInvalid if it is not available here."""
    try:
        return start(settings, service_name, {"service.instance.id": node}, state_dir)
    except TelemetryUnavailable as error:
        raise SettingsInvalid(str(error)) from error
