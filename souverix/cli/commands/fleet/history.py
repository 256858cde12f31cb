"""Commands that show a node's recorded history, its observations, and the events derived from them."""

from collections.abc import Iterable, Sequence
from typing import Any

import click
from google.protobuf.json_format import MessageToDict
from google.protobuf.timestamp_pb2 import Timestamp

from souverix.cli import listing, options, verbs
from souverix.cli.commands import projections
from souverix.cli.global_options import Format
from souverix.cli.output.table import Abridged, Minor
from souverix.cli.output.times import format_time, time_ago
from souverix.cli.requests import apply_options
from souverix.cli.results import (
    Columns,
    age,
    build_status_cell,
    exact_time,
    format_row,
    present,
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
_TRANSITION_COLUMNS: Columns = {
    "FROM": lambda event: build_status_cell(event.previous_state),
    "TO": lambda event: build_status_cell(event.state),
}
#: For each value of `get history --type`: the event kind, the type of its stored record, and that record's columns.
HISTORY_TYPES: dict[str, tuple[history_pb2.EventKind, type[Any], Columns]] = {
    "lifecycle": (
        history_pb2.EVENT_KIND_PHASE,
        lifecycle_pb2.LifecycleState,
        {
            "STATE": "state",
            "REASON": "reason",
            "UNTIL": exact_time("expire_time"),
            "DONE": _format_decommission_progress,
        },
    ),
    "connectivity": (
        history_pb2.EVENT_KIND_CONNECTIVITY,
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
        history_pb2.EVENT_KIND_ATTESTATION,
        attestation_pb2.NodeAttestation,
        {"REASON": "reason", "MISMATCHES": lambda entry: ", ".join(finding.register for finding in entry.findings)},
    ),
    "events": (
        history_pb2.EVENT_KIND_LOCAL,
        observation_pb2.LocalEvent,
        {"SEVERITY": "severity", "EVENT": "type", "MESSAGE": "text", "VALUES": _format_values},
    ),
}


def build_event_columns(events: Iterable[history_pb2.NodeEvent]) -> Columns:
    """Returns the table columns for a node's events. DOMAIN is included only if the node has moved."""
    if len({event.domain for event in events}) > 1:
        return EVENT_COLUMNS
    return {name: source for name, source in EVENT_COLUMNS.items() if name != "DOMAIN"}


def _show_history_table(session: Session, history_type: str, events: Sequence[history_pb2.TimelineEvent]) -> None:
    """Prints the events of one of `HISTORY_TYPES`, oldest first. `events` are ordered newest first."""
    kind, message_type, columns = HISTORY_TYPES[history_type]
    is_local = kind == history_pb2.EVENT_KIND_LOCAL
    common_columns: Columns = {"SINCE": "event_time", **({} if is_local else _TRANSITION_COLUMNS)}
    rows = []
    for event in reversed(events):
        if event.kind == kind:
            # A phase that follows from an update has no stored record.
            document = MessageToDict(event.record.document) or {"reason": event.text}
            body = parse_message(document, message_type(), ignore_unknown_fields=True)
            author = body.program if is_local else event.principal
            rows.append([*format_row(common_columns, event), *format_row(columns, body), author])
    empty_note = f"no {'local' if is_local else history_type} events recorded for this node"
    session.output.table((*common_columns, *columns, "BY"), rows, empty_note)


@verbs.get.command("history")
@options.node_argument
@option(
    "--type",
    "Type of history to show. Repeatable. `events` are generated by the node's agent and applications.",
    "types",
    multiple=True,
    type=click.Choice(list(HISTORY_TYPES)),
    default=("lifecycle", "connectivity", "events"),
)
@option(
    "--severity",
    "Minimum severity of the node-generated events to show.",
    type=click.Choice(["info", "warning", "error"]),
)
@options.limit_option
@listing.options(formats=[Format.CSV])
def get_history(session: Session, name: str, types: Sequence[str], severity: str | None, limit: int) -> None:
    """Show a node's lifecycle changes, connectivity changes and local events, oldest first.

    Use `get events` to also see individual updates and drift.

    \b
    souverixctl get history a1-gw-1 --type connectivity
    souverixctl get history a1-gw-1 --type events --severity warning
    """
    kinds = [HISTORY_TYPES[history_type][0] for history_type in types]
    request = node_pb2.ListEventsRequest(node=options.short_name(name), kinds=kinds)
    apply_options(request, {"min_severity": severity})
    reply = session.connection.fetch_all(request, limit)

    def show() -> None:
        for index, history_type in enumerate(types):
            if index and not session.output.rows_only:
                session.output.line()
            _show_history_table(session, history_type, reply.events)

    present(session, reply, show)
    print_gap_notes(session, reply)
    print_data_age(session, reply)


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


@verbs.get.command("events")
@options.name_argument("nodes/*", "NODE", required=False)
@options.scope_options
@projections.node_options("filter")
@option(
    "--kind",
    "Filter by event kind. Repeatable. `local` events are generated by the node's agent and applications.",
    "kinds",
    multiple=True,
    type=options.EnumChoice(history_pb2.EventKind),
)
@option(
    "--since TIME",
    "Show only events received since this time: 2026-02-27T03:45:00Z, or a relative duration such as 7d.",
    "start_time",
    type=time_ago,
    default="24h",
)
@option("--until TIME", "Show only events received before this time.", "end_time", type=time_ago)
@listing.options(node_pb2.ListEventsRequest, limit=100, has_node_filter=True, formats=[Format.CSV])
def get_events(session: Session, name: str, **option_values: Any) -> None:
    """List node events, such as updates, drift, and phase and connectivity changes, newest first.

    \b
    souverixctl get events a1-gw-1 --since 7d
    souverixctl get events --domain region-a --filter tags:lab --kind update --kind drift
    """
    request = node_pb2.ListEventsRequest(node=options.short_name(name))
    empty_note = f"no events since {format_time(option_values['start_time'])}"
    reply = listing.send_list(session, request, option_values, TIMELINE_COLUMNS, empty_note)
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
        session.output.note(f"for earlier events, run: souverixctl get events {node.id} --since 30d")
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
