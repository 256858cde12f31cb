"""Generates the page of metrics from their declarations."""

from controller.telemetry import catalogue
from souverix.export import metrics
from souverix.node import telemetry
from souverix.telemetry.port import Metric
from tools.docs.markdown import escape, table

HEAD = """\
# Metrics

See [Monitoring](../operate/monitoring.md) for how to enable metrics. In Prometheus, dots become underscores and the
unit is appended, as in `souverix_log_commit_duration_seconds`. Counters also have the suffix `_total`.
"""

PROGRAMS = {"Controller": catalogue, "Agent and relay": telemetry, "Kafka exporter": metrics}


def page() -> str:
    """Returns the page."""
    sections = [HEAD]
    for title, module in PROGRAMS.items():
        rows = [_row(value) for value in vars(module).values() if isinstance(value, Metric)]
        header = ("Metric", "Type", "Unit", "Attributes", "Description")
        sections += [f"## {title}\n", table(header, sorted(rows))]
    return "\n".join(sections)


def _row(metric: Metric) -> tuple[str, ...]:
    attributes = ", ".join(f"`{name}`" for name in metric.attributes)
    description = escape(metric.description)
    return f"`{metric.name}`", metric.kind, f"`{metric.unit}`", attributes, description
