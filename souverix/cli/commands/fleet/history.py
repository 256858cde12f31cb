"""Commands that show a node's recorded history, its observations, and the events derived from them."""

import time
from collections.abc import Iterable, Sequence
from functools import partial
from typing import Any

import click
from google.protobuf.json_format import MessageToDict
from google.protobuf.timestamp_pb2 import Timestamp

from souverix.cli import listing, options, verbs
from souverix.cli.commands import projections
from souverix.cli.global_options import Format
from souverix.cli.output.table import Abridged, Minor
from souverix.cli.output.times import format_time, time_ago
from souverix.cli.results import (
    Columns,
    age,
    build_status_cell,
    exact_time,
    format_row,
    present_rows,
    print_data_age,
    show_table,
)
from souverix.cli.session import Session
from souverix.formatting import enum_field_name
from souverix.protojson import parse_message
from souverix.settings.options import option
from souverix.v1 import (
    aspect_names,
    attestation_pb2,
    connectivity_pb2,
    history_pb2,
    lifecycle_pb2,
    node_pb2,
    observation_pb2,
)

#: The aspects (categories of node state) that a node reports about itself.
OBSERVED_ASPECTS = (
    aspect_names.INVENTORY,
    aspect_names.ACTUAL_STATE,
    aspect_names.LOCAL_REPORT,
    aspect_names.LINK_STATE,
    aspect_names.LOCAL_EVENT,
)

#: The default period of `get events` without a node.
FLEET_EVENTS_PERIOD_H = 24


def _format_status(event: history_pb2.NodeEvent) -> str:
    status = enum_field_name(event, "status").lower()
    return f"{status}, unconfirmed" if event.unconfirmed else status


def _parse_local_event(event: history_pb2.NodeEvent) -> observation_pb2.LocalEvent:
    """Parses the node-generated event from a log event of type "local_event"."""
    document = MessageToDict(event.document)
    return parse_message(document, observation_pb2.LocalEvent(), ignore_unknown_fields=True)


def _format_event_age(event: history_pb2.NodeEvent) -> str:
    """Formats an event's age. Node-generated events use their own timestamp, because they may be logged much later."""
    if event.aspect == aspect_names.LOCAL_EVENT:
        return age(_parse_local_event(event), "event_time")
    return age(event, "write_time")


def _format_values(local_event: observation_pb2.LocalEvent) -> str:
    return " ".join(f"{name}={value}" for name, value in sorted(local_event.values.items()))


def format_event_content(event: history_pb2.NodeEvent) -> str:
    """Formats an event's content on a single line."""
    if event.aspect == aspect_names.LOCAL_EVENT:
        local_event = _parse_local_event(event)
        severity = enum_field_name(local_event, "severity")
        return f"{severity} {local_event.program}: {local_event.type} {local_event.text}".strip()
    parts = []
    for name, value in MessageToDict(event.document).items():
        if isinstance(value, (dict, list)):
            value = "{...}" if isinstance(value, dict) else f"[{len(value)}]"
        parts.append(f"{name}={value}")
    return " ".join(parts)


def _format_decommission_progress(lifecycle: lifecycle_pb2.LifecycleState) -> str:
    if lifecycle.wipe_not_confirmed:
        return "wipe not confirmed"
    if lifecycle_pb2.DECOMMISSION_STEP_WIPED in lifecycle.completed_steps:
        return "wiped"
    # Do not count the UNSPECIFIED and WIPED enum values.
    step_count = len(lifecycle_pb2.DecommissionStep.keys()) - 2
    return f"{len(lifecycle.completed_steps)}/{step_count}" if lifecycle.completed_steps else ""


EVENT_COLUMNS: Columns = {
    "RECEIVED": "receive_time",
    "TIME": _format_event_age,
    "DOMAIN": "domain",
    "ASPECT": "aspect",
    "STATUS": _format_status,
    "BY": "principal",
    Minor("CONTROLLER"): "controller",
    Abridged("CONTENT"): format_event_content,
}


def build_event_columns(events: Iterable[history_pb2.NodeEvent]) -> Columns:
    """Returns the table columns for a node's events. DOMAIN is included only if the node has moved."""
    if len({event.domain for event in events}) > 1:
        return EVENT_COLUMNS
    return {name: source for name, source in EVENT_COLUMNS.items() if name != "DOMAIN"}


@verbs.get.command("observations")
@options.node_argument
@option(
    "--type",
    "Filter by observation type. Repeatable.",
    "aspects",
    multiple=True,
    type=click.Choice(OBSERVED_ASPECTS),
    default=OBSERVED_ASPECTS,
    show_default=False,
)
@options.limit_option
@listing.options(formats=[Format.CSV])
def get_observations(session: Session, name: str, aspects: Sequence[str], limit: int) -> None:
    """List the observations reported by a node, newest first.

    \b
    souverixctl get observations a1-gw-1 --type inventory --limit 5 -o yaml
    """
    request = node_pb2.ListEventsRequest(node=options.short_name(name), aspects=aspects)
    reply = session.connection.fetch_all(request, limit)
    records = [event.record for event in reply.events]
    present_rows(session, reply, build_event_columns(records), records, "no observations")
    print_gap_notes(session, reply)
    print_data_age(session, reply)


TIMELINE_COLUMNS: Columns = {
    "NODE": "node",
    "TIME": "event_time",
    Minor("RECEIVED"): "receive_time",
    Minor("DOMAIN"): "domain",
    "KIND": lambda event: enum_field_name(event, "kind").lower(),
    Minor("FROM"): "previous_state",
    "STATE": lambda event: build_status_cell(event.state),
    Minor("BY"): "principal",
    "MESSAGE": "text",
}
#: For each `--kind` whose events have a stored record: its type, and the columns that show its fields.
_RECORD_COLUMNS: dict[str, tuple[type[Any], Columns]] = {
    "phase": (
        lifecycle_pb2.LifecycleState,
        {
            "DETAIL": "state",
            "UNTIL": exact_time("expire_time"),
            "DONE": _format_decommission_progress,
            "REASON": "reason",
        },
    ),
    "connectivity": (
        connectivity_pb2.LinkState,
        {
            "REASON": "reason",
            "RTT": "quality.rtt",
            "INTERVAL": "sync_interval",
            "BACKLOG": "backlog_messages",
            "EVIDENCE": "evidence",
        },
    ),
    "attestation": (
        attestation_pb2.NodeAttestation,
        {"REASON": "reason", "MISMATCHES": lambda entry: ", ".join(finding.register for finding in entry.findings)},
    ),
    "local": (
        observation_pb2.LocalEvent,
        {"SEVERITY": "severity", "PROGRAM": "program", "EVENT": "type", "MESSAGE": "text", "VALUES": _format_values},
    ),
}


def _select_timeline_columns(kinds: Sequence[str]) -> Columns:
    """Returns the columns for events of these kinds. A single kind has room for the fields of its stored record."""
    if len(set(kinds)) != 1 or kinds[0] not in _RECORD_COLUMNS:
        return TIMELINE_COLUMNS
    record_type, record_columns = _RECORD_COLUMNS[kinds[0]]

    def format_cell(heading: str, event: history_pb2.TimelineEvent) -> Any:
        # A phase that follows from an update has no stored record.
        document = MessageToDict(event.record.document) or {"reason": event.text}
        record = parse_message(document, record_type(), ignore_unknown_fields=True)
        [cell] = format_row({heading: record_columns[heading]}, record)
        return cell

    columns = {
        name: source for name, source in TIMELINE_COLUMNS.items() if name in ("NODE", "TIME", "RECEIVED", "DOMAIN")
    }
    if record_type is not observation_pb2.LocalEvent:
        columns |= {"FROM": "previous_state", "STATE": TIMELINE_COLUMNS["STATE"], "BY": "principal"}
    return columns | {heading: partial(format_cell, heading) for heading in record_columns}


@verbs.get.command("events", short_help="List the history of one node or of many, newest first.")
@options.name_argument("nodes/*", "NODE", required=False)
@options.scope_options
@projections.node_options("filter")
@option(
    "--kind",
    "Filter by event kind. Repeatable; a single kind is shown in more detail. `local` events are generated by the "
    "node's agent and applications.",
    "kinds",
    multiple=True,
    type=options.EnumChoice(history_pb2.EventKind),
)
@option(
    "--severity",
    "Omit `local` events below this severity.",
    "min_severity",
    type=options.EnumChoice(observation_pb2.EventSeverity),
)
@option(
    "--since TIME",
    "Show only events received since this time: 2026-02-27T03:45:00Z, or a relative duration such as 7d. "
    f"Default: no limit for one NODE, and otherwise {FLEET_EVENTS_PERIOD_H}h before --until.",
    "start_time",
    type=time_ago,
)
@option("--until TIME", "Show only events received before this time.", "end_time", type=time_ago)
@listing.options(node_pb2.ListEventsRequest, limit=100, has_node_filter=True, formats=[Format.CSV])
def get_events(session: Session, name: str, **option_values: Any) -> None:
    """List node events, such as updates, drift, and phase and connectivity changes, newest first.

    \b
    souverixctl get events a1-gw-1
    souverixctl get events a1-gw-1 --kind connectivity --since 7d
    souverixctl get events --kind local --severity warning
    souverixctl get events --domain region-a --filter tags:lab --kind update --kind drift
    """
    request = node_pb2.ListEventsRequest(node=options.short_name(name))
    if option_values["start_time"] is None and not name:
        end_s = time.time() if option_values["end_time"] is None else option_values["end_time"].seconds
        option_values["start_time"] = Timestamp(seconds=max(0, int(end_s) - FLEET_EVENTS_PERIOD_H * 3600))
    start_time = option_values["start_time"]
    empty_note = "no events" if start_time is None else f"no events since {format_time(start_time)}"
    columns = _select_timeline_columns(option_values["kinds"])
    reply = listing.send_list(session, request, option_values, columns, empty_note)
    print_gap_notes(session, reply)
    print_data_age(session, reply)


def show_recent_changes(session: Session, node: node_pb2.Node, count: int, end: Timestamp | None) -> None:
    """Prints up to `count` of a node's latest update, drift and phase events before `end`. Raises `ApiError`."""
    request = node_pb2.ListEventsRequest(
        node=node.id,
        domain=node.domain,
        kinds=("EVENT_KIND_UPDATE", "EVENT_KIND_DRIFT", "EVENT_KIND_PHASE"),
        end_time=end,
        page_size=count,
    )
    reply = session.connection.call(request)
    columns = {name: source for name, source in TIMELINE_COLUMNS.items() if name not in ("NODE", "DOMAIN")}
    session.output.line()
    show_table(session, columns, reply.events, "no recent updates, drift changes or phase changes")
    if reply.next_page_token:
        session.output.note(f"for earlier events, run: souverixctl get events {node.id}")
    print_gap_notes(session, reply)


def print_gap_notes(session: Session, reply: node_pb2.ListEventsResponse) -> None:
    """Prints a note if events may be missing because of retention limits or a data policy."""
    if reply.HasField("incomplete_until_time"):
        session.output.note(
            f"events before {format_time(reply.incomplete_until_time)} may be missing, because they "
            "are no longer retained, belong to another domain, or too many events have been written since"
        )
    for domain in sorted({restriction.domain for restriction in reply.restricted_data}):
        session.output.note(f"local events are restricted to {domain} by its data policy")
