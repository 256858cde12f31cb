"""One node: its twin, the desired state beside the reported one, its newest events, and the reason for a value.

The controller computes the explanations.
"""

from __future__ import annotations

import json
import shlex
from collections.abc import Mapping
from typing import Any, NamedTuple

import click
import rfc8785
from google.protobuf.json_format import MessageToDict

from souverix.cli import options, verbs
from souverix.cli.commands.compliance import format_compliance
from souverix.cli.commands.fleet.drift import show_differences
from souverix.cli.commands.fleet.history import event_columns, event_content, show_changes
from souverix.cli.commands.fleet.nodes import NODES, health, last_seen, mode, trust_score
from souverix.cli.output.output import Cell, as_document
from souverix.cli.output.table import Abridged, Minor
from souverix.cli.output.times import format_time
from souverix.cli.results import (
    Columns,
    age,
    coloured,
    labels,
    marks,
    note_freshness,
    present,
    present_details,
    show_table,
    word,
)
from souverix.cli.session import Session
from souverix.client.aspects import UNKNOWN_ASPECTS
from souverix.client.software import (
    brought_by,
    component_field,
    declared_versions,
    reported_versions,
    software_of,
)
from souverix.formatting import counted, enum_field_name, whole_numbers
from souverix.settings.applications import REMOVALS
from souverix.settings.options import option
from souverix.trust.documents import document_of, sha256_digest
from souverix.v1 import (
    aspect_names,
    history_pb2,
    node_pb2,
    supply_chain_pb2,
)

#: What a step of the trust chain rests on, for people.
TRUST_BASES = {
    supply_chain_pb2.TRUST_BASIS_NONE: "not proved",
    supply_chain_pb2.TRUST_BASIS_SOFTWARE: "software says",
    supply_chain_pb2.TRUST_BASIS_DECLARED: "declared",
    supply_chain_pb2.TRUST_BASIS_HARDWARE: "hardware proves",
    supply_chain_pb2.TRUST_BASIS_FAILED: "failed",
}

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
    aspect_names.RECONNECT_INCIDENT,
    aspect_names.LOCAL_EVENT,
    *UNKNOWN_ASPECTS,
)


class _Value(NamedTuple):
    """The desired and the reported version, or configuration hash, of a component."""

    component: str
    desired: str
    actual: str


def _declared(event: history_pb2.NodeEvent, field: str) -> str:
    """Returns what an event declares for a field of the desired state; else its whole content."""
    value: Any = MessageToDict(event.document)
    for key in field.removeprefix("effective_desired_state.desired_state.").split("."):
        if not (isinstance(value, dict) and key in value):
            return event_content(event)
        value = value[key]
    return f"{key}={_as_text(value)}"


def _as_text(value: Any) -> str:
    return value if isinstance(value, str) else json.dumps(whole_numbers(value), ensure_ascii=False)


def _last_update(component: node_pb2.ComponentState) -> str:
    """Returns the newest update, such as "2.0.1 ROLLED_BACK 5m ago: the port does not answer"."""
    if not component.updates:
        return ""
    newest = component.updates[0]
    parts = (newest.version, enum_field_name(newest, "state"), age(newest, "update_time"), "ago")
    return " ".join(filter(None, parts)) + (f": {newest.reason}" if newest.reason else "")


STEPS: Columns = {
    "ROLLOUT": lambda step: options.short_name(step.source),
    "REVISION": "revision",
    "STATE": lambda step: coloured(step.state.upper()),
    "TARGET": brought_by,
    Minor("STARTED"): "start_time",
    "SINCE": "update_time",
    "REASON": "reason",
}

COMPONENTS: Columns = {
    "COMPONENT": "name",
    "VERSION": lambda each: f"({each.updater})" if each.updater in REMOVALS else each.version,
    "HEALTH": "health",
    "REASON": "health_reason",
    "LAST UPDATE": _last_update,
}
REASONS: Columns = {
    "ROLE": lambda reason: enum_field_name(reason, "role").lower(),
    "SOURCE": "event.resource",
    "TIME": "event.write_time",
    "BY": "event.principal",
    Minor("AT"): "event.controller",
    Abridged("CONTENT"): lambda reason: event_content(reason.event),
    "NOTE": "note",
}


@verbs.describe.command("node")
@options.node_argument
@option(
    "--why FIELD",
    "Show the events behind one field, such as mode, components.sip.target_version or drift.score.",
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
@option("--summary", "Show only the node's status, in about twelve lines.")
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
    souverixctl describe node a1-gw-1 --why components.sip.target_version
    souverixctl describe node a1-gw-1 --summary --as-of 2h
    """
    as_of_time = as_of["as_of_time"]
    if field:
        options.refuse_others("--why", "name", "field")
        _show_why(session, node_pb2.ExplainNodeRequest(name=name, field=field))
        return
    if summary:
        options.refuse_others("--summary", "name", "summary", "as_of_time")
        events = 0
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
    if summary:
        _show_summary(session, node)
        return
    present_details(session, reply, node)
    session.output.line()
    show_table(session, NODES.columns, [node])
    session.output.line()
    session.output.table(("", "DESIRED", "ACTUAL", ""), _side_by_side(node), "")
    session.output.line(f"last known good: {_last_known_good(node)}")
    blocker = node.effective_desired_state.change_blocker
    if blocker.reasons:
        end = (
            f"; it may be from {format_time(blocker.end_time)}" if blocker.end_time.seconds else ""
        )
        session.output.line(f"it must not be changed now: {'; '.join(blocker.reasons)}{end}")
    for restriction in node.restricted_data:
        session.output.line(
            f"{enum_field_name(restriction, 'kind').lower()} are kept in {restriction.domain} by its data policy"
        )
    session.output.line()
    show_differences(session, node.drift)
    if node.actual_state.components:
        session.output.line()
        show_table(session, COMPONENTS, node.actual_state.components)
    if node.steps:
        session.output.line()
        show_table(session, STEPS, node.steps)
    _show_software(session, node)
    _show_trust(session, node)
    if events:
        show_changes(session, node, events, as_of_time)
        _show_timeline(session, timeline)


def _show_summary(session: Session, node: node_pb2.Node) -> None:
    """Shows a node's status, one topic per line."""
    actual = node.actual_state
    lines: dict[str, list[Cell]] = {
        "node": [node.id, marks(node)],
        "domain": [node.domain],
        "labels": [labels(node) or "none"],
        "connectivity": [mode(node)],
        "last seen": [last_seen(node)],
        "lifecycle": [word(node.lifecycle, "phase")],
        "health": [health(node), actual.runtime.health_reason],
        "version": [_summarize(_versions(node))],
        "configuration": [_summarize(_configurations(node))],
        "drift": [word(node.drift, "state")],
        "trust score": [trust_score(node)],
        "as of": [f"{age(node, 'as_of_time')} ago" if node.HasField("as_of_time") else ""],
    }
    width = max(map(len, lines)) + 1
    for topic, cells in lines.items():
        session.output.line(
            f"{topic}:".ljust(width), *([each for each in cells if each] or ["unknown"])
        )


def _versions(node: node_pb2.Node) -> list[_Value]:
    desired = declared_versions(node.effective_desired_state.desired_state)
    return _pair(desired, reported_versions(node.actual_state))


def _configurations(node: node_pb2.Node) -> list[_Value]:
    desired = {
        name: _short_hash(sha256_digest(rfc8785.dumps(document_of(spec.configuration))))
        for name, spec in node.effective_desired_state.desired_state.components.items()
        if spec.HasField("configuration")
    }
    actual = {each.name: _short_hash(each.config_hash) for each in node.actual_state.components}
    return _pair(desired, actual)


def _pair(desired: Mapping[str, str], actual: Mapping[str, str]) -> list[_Value]:
    return [
        _Value(name, desired.get(name, ""), actual.get(name, ""))
        for name in sorted({*desired, *actual})
        if desired.get(name) or actual.get(name)
    ]


def _summarize(values: list[_Value]) -> str:
    parts = [
        f"{name} {actual or 'not reported'}"
        + (f" (desired: {desired})" if desired not in ("", actual) else "")
        for name, desired, actual in values
    ]
    return ", ".join(parts) or "not reported"


def _last_known_good(node: node_pb2.Node) -> str:
    if not node.HasField("last_known_good"):
        return "unknown"
    good = node.last_known_good
    parts = [
        f"{each.name} {each.version}".strip()
        + (f" with configuration {_short_hash(each.config_hash)}" if each.config_hash else "")
        + ("" if each.is_health_measured else " (health not measured)")
        for each in good.components
    ] or ["no components"]
    when = f" at {format_time(good.report_time)}" if good.HasField("report_time") else ""
    when += f"; but {good.caveat}" if good.caveat else ""
    return f"{', '.join(parts)}; {'its last' if good.is_last_report else 'an earlier'} report{when}"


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


def _show_trust(session: Session, node: node_pb2.Node) -> None:
    """Shows the trust chain, the score with its reasons, hardware that differs, and why times are unknown."""
    line = session.output.line
    line()
    if node.trust.steps:
        line("trust chain:")
    for step in node.trust.steps:
        line(f"  {step.name:<16} {TRUST_BASES.get(step.basis, '?'):<16} {step.message}")
    line(f"trust score: {trust_score(node)}")
    for reason in node.trust.reasons:
        line(f"  at most {reason.score_limit:g}: {reason.message}")
    accepted = []
    for each in node.supply_chain.hardware_check.differences:
        line(f"hardware: the {each.field} is {each.reported!r}, expected is {each.expected!r}")
        accepted.append(f"--{each.field.replace('serial', 'hardware-serial')}={each.reported}")
    if any(each.reason == "SERIAL_VANISHED" for each in node.trust.reasons):
        line("hardware: the serial is no longer reported")
        accepted.append("--hardware-serial=none")
    if accepted:
        line(f"  to accept it: souverixctl set node {node.id} {shlex.join(accepted)}")
    if node.supply_chain.hardware_caveat:
        line(f"hardware: {node.supply_chain.hardware_caveat}")
    if compliance := format_compliance(node.drift):
        line(f"compliance: {compliance}")
    if waiting := _waiting(node):
        line(f"waits for it: {waiting}")
    for field, why in sorted(node.connectivity.unknown.items()):
        line(f"{field} is unknown: {why}")


def _waiting(node: node_pb2.Node) -> str:
    """Returns what waits for a node, such as "2 version updates, 1 rollout"."""
    backlog = node.connectivity.sync_debt.backlog
    counts = {
        "version update": backlog.version_updates,
        "configuration update": backlog.config_updates,
        "policy update": backlog.policy_updates,
        "rollout": backlog.pending_rollouts,
    }
    return ", ".join(counted(count, noun) for noun, count in counts.items() if count)


def _side_by_side(node: node_pb2.Node) -> list[list[Cell]]:
    """Returns rows with the desired and the reported state of the node."""
    actual, drift = node.actual_state, node.drift
    sources = dict(node.effective_desired_state.decided_by)
    # Equal versions can still differ in content.
    differing = {
        *(each.field for each in drift.component_drifts),
        *(component_field(each.component, "target_version") for each in drift.version_drifts),
        *(component_field(each.component, "configuration") for each in drift.config_drift.details),
    }
    rows: list[list[Cell]] = []
    for label, field, values in (
        ("version", "target_version", _versions(node)),
        ("configuration", "configuration", _configurations(node)),
    ):
        for name, desired, reported in values:
            path = component_field(name, field)
            state = "" if desired in ("", reported) else "differs" if reported else "UNKNOWN"
            state = "differs" if path in differing else state
            source = f" by {sources.pop(path)}" if path in sources else ""
            rows.append([f"{name} {label}", desired + source, reported, coloured(state)])
    rows += [
        [path, f"by {source}", "", ""]
        for path, source in sorted(sources.items())
        if "configuration" in path.split(".")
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
    # After a rollback, a node names no policy. Its compliance tells whether that matters.
    is_compliant = node.drift.compliance.score == 1 and not in_force
    difference = "differs" if in_force or compared.violations else "UNKNOWN"
    return ["policy", desired_text, in_force, coloured("" if same or is_compliant else difference)]


def _short_hash(digest: str) -> str:
    return digest.removeprefix("sha256:")[:12]


def _show_timeline(session: Session, timeline: node_pb2.ListNodeEventsResponse) -> None:
    session.output.line()
    show_table(session, event_columns(timeline.events), timeline.events, "no events in the log")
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
