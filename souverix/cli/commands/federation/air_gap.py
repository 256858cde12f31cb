"""Formats the status of an air gap."""

from typing import Any

from rich.text import Text

from souverix.cli.output.output import styled
from souverix.cli.results import age
from souverix.formatting import format_count
from souverix.v1 import connectivity_pb2, domain_pb2


def describe_air_gap(domain: domain_pb2.Domain) -> Text | None:
    """Summarizes a domain's air gap in a few sentences. Returns None if it has none."""
    if not domain.HasField("air_gap"):
        return None
    air_gap, state = domain.air_gap, "Air-gapped"
    if air_gap.overdue:
        state += f", and the sync is overdue by {age(air_gap, 'overdue_time')}"
    last_sync = _describe_last_sync(air_gap)
    if air_gap.HasField("healthy_node_count") and air_gap.HasField("last_sync_time"):
        nodes = format_count(domain.summary.subtree_node_count, "node")
        last_sync += f": {air_gap.healthy_node_count} of {nodes} healthy"
    text = f"{state}. {last_sync}. {_describe_changes(air_gap)}."
    return styled(text, "yellow" if air_gap.overdue else "")


def format_changes(resource: Any) -> str:
    """Formats the pending changes of a domain or peer as a table cell."""
    if not resource.HasField("air_gap"):
        return ""
    if not resource.air_gap.HasField("changes"):
        return "unknown"
    changes = resource.air_gap.changes
    waiting = changes.waiting_count or ("automatic events" if changes.automatic_events_waiting else 0)
    return f"{waiting} waiting, {changes.exported_count} exported"


def _describe_last_sync(air_gap: connectivity_pb2.AirGap) -> str:
    source = "" if air_gap.remote_domain == air_gap.domain else f" from {air_gap.remote_domain}"
    if not air_gap.HasField("last_sync_time"):
        return f"Nothing received{source} yet"
    noun = "bundle" if air_gap.last_sync_by_bundle else "data"
    return f"Last {noun}{source} written {age(air_gap, 'last_sync_time')} ago"


def _describe_changes(air_gap: connectivity_pb2.AirGap) -> str:
    if air_gap.changes_unknown_until_export:
        return "Waiting changes are unknown until the next export"
    if not air_gap.HasField("changes"):
        return f"Waiting changes are unknown here; ask the leader of {air_gap.exporter}"
    changes = air_gap.changes
    if changes.waiting_count:
        waiting = format_count(changes.waiting_count, "change")
    else:
        waiting = "Reports or other automatic events" if changes.automatic_events_waiting else "No changes"
    exported = f", {changes.exported_count} exported and not yet confirmed"
    return f"{waiting} waiting{exported if changes.exported_count else ''}"
