"""One node: its twin, the desired state beside the reported one, its events and histories, and the reason for a value.

The controller computes the explanations.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from typing import Any

import click
from google.protobuf.json_format import MessageToDict, ParseDict

from souverix.cli import listing, options, verbs
from souverix.cli.commands.fleet.drift import FIELD_COLUMNS, field_rows
from souverix.cli.commands.fleet.nodes import NODES
from souverix.cli.global_options import Format
from souverix.cli.output.output import Cell, as_document
from souverix.cli.output.table import Abridged, Minor
from souverix.cli.output.times import format_time
from souverix.cli.requests import fill
from souverix.cli.results import (
    Columns,
    age,
    cells,
    coloured,
    exact_time,
    note_freshness,
    present,
    present_details,
    present_rows,
    show_table,
    word,
)
from souverix.cli.session import Session
from souverix.client.aspects import UNKNOWN_ASPECTS
from souverix.client.software import brought_by, software_of
from souverix.formatting import enum_field_name, whole_numbers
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

#: The aspects in a timeline: all except the node's own reports, which are too frequent.
TIMELINE_ASPECTS = (
    aspect_names.EXISTENCE,
    aspect_names.PLACEMENT,
    aspect_names.NODE_SPEC,
    aspect_names.DESIRED_STATE,
    aspect_names.DRIFT_WAIVER,
    aspect_names.LIFECYCLE,
    aspect_names.LINK_STATE,
    aspect_names.INVENTORY,
    aspect_names.AGENT_KEY,
    aspect_names.RETURN_INCIDENT,
    aspect_names.LOCAL_EVENT,
    *UNKNOWN_ASPECTS,
)

#: The aspects that a node observes itself.
OBSERVED = (
    aspect_names.INVENTORY,
    aspect_names.ACTUAL_STATE,
    aspect_names.LINK_STATE,
    aspect_names.LOCAL_EVENT,
)


def _standing(event: history_pb2.NodeEvent) -> str:
    standing = enum_field_name(event, "standing").lower()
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


def _content(event: history_pb2.NodeEvent) -> str:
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


def _declared(event: history_pb2.NodeEvent, field: str) -> str:
    """Returns what an event declares for a field of the desired state; else its whole content."""
    value: Any = MessageToDict(event.document)
    for key in field.removeprefix("effective_desired_state.desired_state.").split("."):
        if not (isinstance(value, dict) and key in value):
            return _content(event)
        value = value[key]
    return f"{key}={_as_text(value)}"


def _as_text(value: Any) -> str:
    return value if isinstance(value, str) else json.dumps(whole_numbers(value), ensure_ascii=False)


def _completed_steps(lifecycle: lifecycle_pb2.LifecycleState) -> str:
    if lifecycle.wipe_not_confirmed:
        return "wipe not confirmed"
    if lifecycle_pb2.DECOMMISSION_STEP_WIPED in lifecycle.completed_steps:
        return "wiped"
    # All steps but the unspecified one and the wipe.
    steps = len(lifecycle_pb2.DecommissionStep.keys()) - 2
    return f"{len(lifecycle.completed_steps)}/{steps}" if lifecycle.completed_steps else ""


def _last_update(component: node_pb2.ComponentState) -> str:
    """Returns the newest update, such as "2.0.1 ROLLED_BACK 5m ago: the port does not answer"."""
    if not component.updates:
        return ""
    newest = component.updates[0]
    parts = (newest.version, enum_field_name(newest, "state"), age(newest, "update_time"), "ago")
    return " ".join(filter(None, parts)) + (f": {newest.reason}" if newest.reason else "")


ATTEMPTS: Columns = {
    "ROLLOUT": lambda attempt: options.short_name(attempt.rollout),
    "STATE": lambda attempt: coloured(attempt.state.upper()),
    "BRINGS": brought_by,
    Minor("BEGAN"): "begin_time",
    "SINCE": "update_time",
    "REASON": "reason",
}

COMPONENTS: Columns = {
    "COMPONENT": "name",
    "VERSION": "version",
    "HEALTH": "health",
    "REASON": "health_reason",
    "LAST UPDATE": _last_update,
}
EVENTS: Columns = {
    "RECEIVED": "receive_time",
    "TIME": _time,
    "DOMAIN": "domain",
    "ASPECT": "aspect",
    "STANDING": _standing,
    "BY": "principal",
    Minor("AT"): "controller",
    Abridged("CONTENT"): _content,
}
REASONS: Columns = {
    "ROLE": lambda reason: enum_field_name(reason, "role").lower(),
    "SOURCE": "event.resource",
    "TIME": "event.write_time",
    "BY": "event.principal",
    Minor("AT"): "event.controller",
    Abridged("CONTENT"): lambda reason: _content(reason.event),
    "NOTE": "note",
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


@verbs.describe.command("node")
@options.node_argument
@option(
    "--why FIELD",
    "Show the events behind one field, such as mode, target_version or drift.score.",
    "field",
)
@options.as_of_option
@option(
    "--events N",
    "Number of newest events in the timeline.",
    type=click.IntRange(min=0, max=1000),
    default=20,
)
@option("--reports", "Include the node's own reports in the timeline.")
@option("--summary", "Leave out the list of all fields.")
def describe_node(
    session: Session,
    name: str,
    field: str | None,
    events: int,
    reports: bool,
    summary: bool,
    **as_of: Any,
) -> None:
    """Show all fields of a node, then its desired beside its reported state, and its newest events.

    \b
    souverixctl describe node a1-gw-1
    souverixctl describe node a1-gw-1 --why target_version
    souverixctl describe node a1-gw-1 --summary --as-of 2h
    """
    as_of_time = as_of["as_of_time"]
    if field:
        options.refuse_others("--why", "name", "field")
        _show_why(session, node_pb2.ExplainNodeRequest(name=name, field=field))
        return
    reply, node = NODES.fetch(session, name, **as_of)
    query = node_pb2.ListNodeEventsRequest(
        name=name,
        page_size=events,
        aspects=() if reports else TIMELINE_ASPECTS,
        end_time=as_of_time,
    )
    timeline = session.connection.call(query) if events else node_pb2.ListNodeEventsResponse()
    if not session.output.is_table:
        session.output.document({"node": as_document(node), **as_document(timeline)})
        return
    if as_of_time:
        session.output.note(f"state as known at {format_time(as_of_time)}")
    if not summary:
        present_details(session, reply, node)
        session.output.line()
    show_table(session, NODES.columns, [node])
    session.output.line()
    session.output.table(("", "DESIRED", "ACTUAL", ""), _side_by_side(node), "")
    obstacle = node.effective_desired_state.change_obstacle
    if obstacle.reasons:
        end = (
            f"; it may be from {format_time(obstacle.end_time)}"
            if obstacle.end_time.seconds
            else ""
        )
        session.output.line(f"it must not be changed now: {'; '.join(obstacle.reasons)}{end}")
    for restriction in node.kept_data:
        session.output.line(
            f"{enum_field_name(restriction, 'kind').lower()} are kept in {restriction.domain} by its data policy"
        )
    session.output.line()
    session.output.table(FIELD_COLUMNS, field_rows(node.drift), "no differences")
    if node.actual_state.components:
        session.output.line()
        show_table(session, COMPONENTS, node.actual_state.components)
    if node.attempts:
        session.output.line()
        show_table(session, ATTEMPTS, node.attempts)
    _show_software(session, node)
    if events:
        _show_timeline(session, timeline)


def _show_software(session: Session, node: node_pb2.Node) -> None:
    """Shows the node's operating system, containers, firmware and other components, and what is not proved of them."""
    software = software_of(node)
    if not software:
        return
    rows: list[list[Cell]] = [
        [
            each.name,
            each.kind,
            each.version,
            each.short_digest,
            coloured(each.verdict),
            each.origin,
            each.by_node,
        ]
        for each in software
    ]
    session.output.line()
    headers = ("SOFTWARE", "KIND", "VERSION", "MEASURED", "VERDICT", "ORIGIN", "VERIFIED BY NODE")
    session.output.table(headers, rows, "")
    for each in software:
        if each.reason:
            session.output.line(f"{each.name}: {each.reason}")


def _side_by_side(node: node_pb2.Node) -> list[list[Cell]]:
    """Returns rows with the desired and the reported state of the node."""
    desired, actual = node.effective_desired_state.desired_state, node.actual_state
    decided_by = node.effective_desired_state.decided_by
    version = (desired.target_version, actual.reported_version)
    # Configurations with the same content are the same, whatever their names.
    hashes = (desired.config_hash, actual.config_hash)
    pairs = [
        ("version", *version, version, "target_version"),
        ("configuration", _digest(desired), _digest(actual), hashes, "configuration"),
    ]
    installed = {each.name: each.version for each in actual.components}
    for name, spec in sorted(desired.components.items()):
        if spec.target_version:
            version = (spec.target_version, installed.get(name, ""))
            field = f"components.{name}.target_version"
            pairs.append((f"version of {name}", *version, version, field))
    # The same version can have another content.
    differing = {each.field for each in node.drift.component_drifts}
    differing |= {"target_version"} if node.drift.version_drifts else set()
    rows: list[list[Cell]] = []
    for label, desired_text, actual_text, (expected, reported), path in pairs:
        same = "" if expected in ("", reported) else "differs" if reported else "UNKNOWN"
        same = "differs" if path in differing else same
        source = f"by {decided_by[path]}" if path in decided_by else ""
        rows.append([label, f"{desired_text} {source}".strip(), actual_text, coloured(same)])
    rows += [
        [path, f"by {source}", "", ""]
        for path, source in sorted(decided_by.items())
        if "configuration" in path.split(".") and path != "configuration"
    ]
    rows.append(_policies(node))
    rows.append(["health", "", word(actual.runtime, "health"), actual.runtime.health_reason])
    return rows


def _policies(node: node_pb2.Node) -> list[Cell]:
    """Returns a row with the desired and the active policy. The active version is shown if the two differ."""
    actual, compared = node.actual_state, node.drift.policy_drift
    in_force = f"{actual.policy} {actual.policy_version}".strip()
    desired_text = f"{compared.policy} {compared.policy_version}".strip()
    desired_text = desired_text or node.effective_desired_state.desired_state.policy
    same = not desired_text or in_force in (desired_text, f"{desired_text} {actual.policy_version}")
    difference = "" if same else "differs" if in_force else "UNKNOWN"
    return ["policy", desired_text, in_force, coloured(difference)]


def _digest(state: Any) -> str:
    """Returns the name of a configuration and the first digits of its hash."""
    digest = state.config_hash.removeprefix("sha256:")[:12]
    return f"{state.config_name} {digest}".strip()


def _event_columns(events: Iterable[history_pb2.NodeEvent]) -> Columns:
    """Returns the columns for events of a node. The domain is shown only if the node has moved."""
    if len({event.domain for event in events}) > 1:
        return EVENTS
    return {name: source for name, source in EVENTS.items() if name != "DOMAIN"}


def _show_timeline(session: Session, timeline: node_pb2.ListNodeEventsResponse) -> None:
    session.output.line()
    show_table(session, _event_columns(timeline.events), timeline.events, "no events in the log")
    if timeline.next_page_token:
        session.output.note("older events are not shown; use a larger --events to see them")
    if timeline.earlier_events_missing:
        session.output.note("the log no longer contains the first events")


def _show_why(session: Session, request: node_pb2.ExplainNodeRequest) -> None:
    reply = session.connection.call(request)

    def show() -> None:
        value = _as_text(MessageToDict(reply.value)) if reply.HasField("value") else "not set"
        session.output.line(f"{reply.field}: {value}")
        session.output.line()
        columns = {**REASONS, "CONTENT": lambda reason: _declared(reason.event, reply.field)}
        show_table(session, columns, reply.chain, "no event has affected this field")

    present(session, reply, show)
    note_freshness(session, reply)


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
    """Show a node's lifecycle, its connectivity and its own events, oldest first.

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
    present_rows(session, reply, _event_columns(reply.events), reply.events, "no observations")
    note_freshness(session, reply)
