"""What happened to nodes: their recorded histories and observations, and the events that follow from them."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

import click
from google.protobuf.json_format import MessageToDict, ParseDict
from google.protobuf.timestamp_pb2 import Timestamp

from souverix.cli import listing, options, verbs
from souverix.cli.commands import projections
from souverix.cli.global_options import Format
from souverix.cli.output.table import Abridged, Minor
from souverix.cli.output.times import format_time, time_ago
from souverix.cli.requests import fill
from souverix.cli.results import (
    Columns,
    age,
    cells,
    coloured,
    exact_time,
    note_freshness,
    present,
    present_rows,
    show_table,
)
from souverix.cli.session import Session
from souverix.formatting import enum_field_name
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

#: The aspects that a node observes itself.
OBSERVED = (
    aspect_names.INVENTORY,
    aspect_names.ACTUAL_STATE,
    aspect_names.LINK_STATE,
    aspect_names.LOCAL_EVENT,
)


def _standing(event: history_pb2.NodeEvent) -> str:
    standing = enum_field_name(event, "status").lower()
    return f"{standing}, unconfirmed" if event.unconfirmed else standing


def _local(event: history_pb2.NodeEvent) -> observation_pb2.LocalEvent:
    """Returns the node's own event from a log event with the aspect "local_event"."""
    document = MessageToDict(event.document)
    return ParseDict(document, observation_pb2.LocalEvent(), ignore_unknown_fields=True)


def _time(event: history_pb2.NodeEvent) -> str:
    """Returns the age of an event. A node's own event can be much older than its entry in the log."""
    if event.aspect == aspect_names.LOCAL_EVENT:
        return age(_local(event), "event_time")
    return age(event, "write_time")


def _values(local_event: observation_pb2.LocalEvent) -> str:
    return " ".join(f"{name}={value}" for name, value in sorted(local_event.values.items()))


def event_content(event: history_pb2.NodeEvent) -> str:
    """Returns the content of an event as one line."""
    if event.aspect == aspect_names.LOCAL_EVENT:
        local = _local(event)
        return f"{enum_field_name(local, 'severity')} {local.program}: {local.type} {local.text}".strip()
    parts = []
    for name, value in MessageToDict(event.document).items():
        if isinstance(value, (dict, list)):
            value = "{...}" if isinstance(value, dict) else f"[{len(value)}]"
        parts.append(f"{name}={value}")
    return " ".join(parts)


def _completed_steps(lifecycle: lifecycle_pb2.LifecycleState) -> str:
    if lifecycle.wipe_not_confirmed:
        return "wipe not confirmed"
    if lifecycle_pb2.DECOMMISSION_STEP_WIPED in lifecycle.completed_steps:
        return "wiped"
    # All steps but the unspecified one and the wipe.
    steps = len(lifecycle_pb2.DecommissionStep.keys()) - 2
    return f"{len(lifecycle.completed_steps)}/{steps}" if lifecycle.completed_steps else ""


EVENTS: Columns = {
    "RECEIVED": "receive_time",
    "TIME": _time,
    "DOMAIN": "domain",
    "ASPECT": "aspect",
    "STATUS": _standing,
    "BY": "principal",
    Minor("AT"): "controller",
    Abridged("CONTENT"): event_content,
}
#: How the transitions of an aspect are shown: the message, and its columns.
HISTORIES: dict[str, tuple[type[Any], Columns]] = {
    aspect_names.LIFECYCLE: (
        lifecycle_pb2.LifecycleState,
        {
            "FROM": "previous_phase",
            "TO": "phase",
            "STATE": "state",
            "REASON": "reason",
            "UNTIL": exact_time("expire_time"),
            "DONE": _completed_steps,
        },
    ),
    aspect_names.LINK_STATE: (
        connectivity_pb2.LinkState,
        {
            "FROM": "previous_mode",
            "TO": "mode",
            "REASON": "reason",
            "RTT": "quality.rtt",
            "INTERVAL": "sync_interval",
            "BACKLOG": "backlog_messages",
            "EVIDENCE": "evidence",
        },
    ),
    aspect_names.ATTESTATION: (
        attestation_pb2.NodeAttestation,
        {
            "FROM": "previous_state",
            "TO": "state",
            "REASON": "reason",
            "WRONG": lambda entry: ", ".join(each.register for each in entry.findings),
        },
    ),
    aspect_names.LOCAL_EVENT: (
        observation_pb2.LocalEvent,
        {"SEVERITY": "severity", "EVENT": "type", "TEXT": "text", "VALUES": _values},
    ),
}


def event_columns(events: Iterable[history_pb2.NodeEvent]) -> Columns:
    """Returns the columns for events of a node. The domain is shown only if the node has moved."""
    if len({event.domain for event in events}) > 1:
        return EVENTS
    return {name: source for name, source in EVENTS.items() if name != "DOMAIN"}


def _show_history(
    session: Session, name: str, limit: int, *aspects: str, severity: str | None = None
) -> None:
    """Shows the history of a node, oldest first, in a table for each aspect. Raises Refused."""
    request = node_pb2.ListNodeEventsRequest(name=name, aspects=aspects)
    fill(request, {"min_severity": severity})
    reply = session.connection.fetch_all(request, limit)

    def show() -> None:
        for aspect in aspects:
            type_, columns = HISTORIES[aspect]
            rows = []
            # Skip the copy of the last transition that a move makes, and renewals of an attestation.
            for event in (e for e in reversed(reply.events) if not e.moved_from_domain):
                document = MessageToDict(event.document)
                if event.aspect == aspect and not document.get("renewal"):
                    body = ParseDict(document, type_(), ignore_unknown_fields=True)
                    author = body.program if aspect == aspect_names.LOCAL_EVENT else event.principal
                    rows.append([_time(event), *cells(columns, body), author])
            empty_note = f"the controller knows no {aspect} events of this node"
            session.output.table(("SINCE", *columns, "BY"), rows, empty_note)

    present(session, reply, show)
    note_freshness(session, reply)


#: The aspects of a node's history, by their words in `get history --type`.
HISTORY_TYPES = {
    "lifecycle": aspect_names.LIFECYCLE,
    "connectivity": aspect_names.LINK_STATE,
    "events": aspect_names.LOCAL_EVENT,
    "attestation": aspect_names.ATTESTATION,
}


@verbs.get.command("history")
@options.node_argument
@option(
    "--type",
    "Only this history. Repeatable. `events` are those of the node's programs and agent.",
    "types",
    multiple=True,
    type=click.Choice(list(HISTORY_TYPES)),
    default=("lifecycle", "connectivity", "events"),
)
@option(
    "--severity",
    "Only events of the node that are at least this serious.",
    type=click.Choice(["info", "warning", "error"]),
)
@options.limit_option
@listing.options(formats=[Format.CSV])
def get_history(
    session: Session, name: str, types: Sequence[str], severity: str | None, limit: int
) -> None:
    """Show a node's recorded lifecycle, its connectivity and its own events, oldest first.

    `get events` also has its updates, the phases that follow from them, and its drift.

    \b
    souverixctl get history a1-gw-1 --type connectivity
    souverixctl get history a1-gw-1 --type events --severity warning
    """
    _show_history(session, name, limit, *(HISTORY_TYPES[each] for each in types), severity=severity)


@verbs.get.command("observations")
@options.node_argument
@option(
    "--type",
    "Only observations of this type. Repeatable.",
    "aspects",
    multiple=True,
    type=click.Choice(OBSERVED),
    default=OBSERVED,
    show_default=False,
)
@options.limit_option
@listing.options(formats=[Format.CSV])
def get_observations(session: Session, **given: Any) -> None:
    """List what a node observed, newest first.

    \b
    souverixctl get observations a1-gw-1 --type inventory --limit 5 -o yaml
    """
    request = node_pb2.ListNodeEventsRequest()
    fill(request, given)
    reply = session.connection.fetch_all(request, given["limit"])
    present_rows(session, reply, event_columns(reply.events), reply.events, "no observations")
    note_freshness(session, reply)


TIMELINE: Columns = {
    "NODE": "node",
    "TIME": "event_time",
    Minor("RECEIVED"): "receive_time",
    Minor("DOMAIN"): "domain",
    "KIND": lambda event: enum_field_name(event, "kind").lower(),
    Minor("FROM"): "previous_state",
    "STATE": lambda event: coloured(event.state),
    Minor("BY"): "principal",
    "TEXT": "text",
}


@verbs.get.command("events")
@options.name_argument("nodes/*", "NODE", required=False)
@options.scope_options
@projections.node_options("filter")
@option(
    "--kind",
    "Only events of this kind. Repeatable. `local` are those of the node's programs and agent.",
    "kinds",
    multiple=True,
    type=options.EnumChoice(history_pb2.EventKind),
)
@option(
    "--since TIME",
    "Only events received since this time: 2026-02-27T03:45:00Z, or a DURATION ago.",
    "start_time",
    type=time_ago,
    default="24h",
)
@option("--until TIME", "Only events received before this time.", "end_time", type=time_ago)
@listing.options(node_pb2.ListEventsRequest, limit=100, of_nodes=True, formats=[Format.CSV])
def get_events(session: Session, name: str, **given: Any) -> None:
    """List what happened to one node or many, newest first: updates, drift, phases, connectivity and more.

    \b
    souverixctl get events a1-gw-1 --since 7d
    souverixctl get events --domain region-a --filter tags:lab --kind update --kind drift
    """
    request = node_pb2.ListEventsRequest(node=options.short_name(name))
    empty_note = f"no events since {format_time(given['start_time'])}"
    reply = listing.send_list(session, request, given, TIMELINE, empty_note)
    _note_gaps(session, reply)
    note_freshness(session, reply)


def show_changes(session: Session, node: node_pb2.Node, count: int, end: Timestamp | None) -> None:
    """Shows the newest updates of a node, and the changes of its drift and phase. Raises `Refused`."""
    request = node_pb2.ListEventsRequest(
        node=node.id,
        domain=node.domain,
        kinds=("EVENT_KIND_UPDATE", "EVENT_KIND_DRIFT", "EVENT_KIND_PHASE"),
        end_time=end,
        page_size=count,
    )
    reply = session.connection.call(request)
    columns = {name: source for name, source in TIMELINE.items() if name not in ("NODE", "DOMAIN")}
    session.output.line()
    show_table(
        session, columns, reply.events, "no recent updates, and no changes of drift or phase"
    )
    if reply.next_page_token:
        session.output.note(f"for earlier ones: souverixctl get events {node.id} --since 30d")
    _note_gaps(session, reply)


def _note_gaps(session: Session, reply: node_pb2.ListEventsResponse) -> None:
    if reply.HasField("incomplete_until_time"):
        session.output.note(
            f"events until {format_time(reply.incomplete_until_time)} may be missing: the log no longer has all of"
            " that time, or too much was written since"
        )
    for domain in sorted({each.domain for each in reply.restricted_data}):
        session.output.note(f"local events are kept in {domain} by its data policy")
