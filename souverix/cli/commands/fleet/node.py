"""`souverixctl describe node`, which shows a node's digital twin, desired and actual state, and recent events.

With --why, the controller explains how a field got its value.
"""

import shlex
from collections.abc import Mapping
from typing import Any, NamedTuple

import click
import rfc8785
from google.protobuf.json_format import MessageToDict

from souverix.cli import options, verbs
from souverix.cli.commands.compliance import format_compliance
from souverix.cli.commands.fleet.drift import show_differences
from souverix.cli.commands.fleet.history import (
    build_event_columns,
    format_event_content,
    print_gap_notes,
    show_recent_changes,
)
from souverix.cli.commands.fleet.nodes import (
    NODES,
    format_connectivity_mode,
    format_drift,
    format_health,
    format_last_seen,
    format_trust_score,
)
from souverix.cli.commands.fleet.script_catalog import fetch_scripts, show_scripts
from souverix.cli.global_options import Format
from souverix.cli.output.describe import format_message
from souverix.cli.output.output import Cell, as_document
from souverix.cli.output.table import Abridged, Minor
from souverix.cli.output.times import format_time
from souverix.cli.results import (
    Columns,
    age,
    build_status_cell,
    cell,
    enum_cell,
    flags_cell,
    format_due_time,
    labels,
    present,
    present_details,
    print_data_age,
    reported_status_cell,
    show_table,
)
from souverix.cli.session import Session
from souverix.client.aspects import UNKNOWN_ASPECTS
from souverix.client.explanations import format_declared_value, format_value, get_author
from souverix.client.gauges import format_gauges
from souverix.client.software import (
    build_software_rows,
    declared_versions,
    describe_step_targets,
    get_component_field,
    reported_versions,
)
from souverix.client.waits import has_unstated_end, name_waiting_change
from souverix.formatting import enum_field_name, format_count
from souverix.settings.applications import REMOVALS
from souverix.settings.options import option
from souverix.trust.documents import sha256_digest, struct_to_document
from souverix.v1 import aspect_names, drift_pb2, history_pb2, lifecycle_pb2, node_pb2, supply_chain_pb2

#: Maximum number of components or policies on one line of the summary.
MAX_SUMMARY_ITEMS = 4

#: Display labels for the evidence behind each step of the trust chain.
TRUST_BASIS_LABELS = {
    supply_chain_pb2.TRUST_BASIS_NONE: "unverified",
    supply_chain_pb2.TRUST_BASIS_SOFTWARE: "self-reported",
    supply_chain_pb2.TRUST_BASIS_DECLARED: "declared",
    supply_chain_pb2.TRUST_BASIS_HARDWARE: "hardware-backed",
    supply_chain_pb2.TRUST_BASIS_FAILED: "failed",
}

#: The aspects included in the default timeline. Routine node reports are excluded because they are too frequent.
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


class _ComponentComparison(NamedTuple):
    """A component's desired and actual version or configuration hash."""

    component: str
    desired: str
    actual: str


def _format_last_update(component: node_pb2.ComponentState) -> str:
    """Formats a component's latest update, such as "2.0.1 ROLLED_BACK 5m ago: health check failed"."""
    if not component.updates:
        return ""
    latest_update = component.updates[0]
    parts = (latest_update.version, enum_field_name(latest_update, "state"), age(latest_update, "update_time"), "ago")
    return " ".join(filter(None, parts)) + (f": {latest_update.reason}" if latest_update.reason else "")


ROLLOUT_STEP_COLUMNS: Columns = {
    "ROLLOUT": lambda step: options.short_name(step.source),
    "REVISION": "revision",
    "STATE": lambda step: build_status_cell(step.state.upper()),
    "TARGET": describe_step_targets,
    Minor("STARTED"): "start_time",
    "SINCE": "update_time",
    "REASON": "reason",
}


def _build_component_columns(node: node_pb2.Node) -> Columns:
    return {
        "COMPONENT": "name",
        # An application also reports "removed" while its first release is staged, because its data directory exists.
        "VERSION": lambda component: "(not installed)" if component.updater in REMOVALS else component.version,
        "HEALTH": lambda component: reported_status_cell(node, enum_cell(component, "health")),
        "REASON": "health_reason",
        "LAST UPDATE": _format_last_update,
    }


EXPLANATION_COLUMNS: Columns = {
    "ROLE": lambda reason: enum_field_name(reason, "role").lower(),
    "SOURCE": "event.resource",
    "TIME": lambda reason: cell(get_author(reason), "write_time"),
    "BY": lambda reason: get_author(reason).principal,
    Minor("CONTROLLER"): lambda reason: get_author(reason).controller,
    Abridged("CONTENT"): lambda reason: format_event_content(reason.event),
    "NOTE": "note",
}


@verbs.describe.command("node")
@options.node_argument
@option(
    "--why FIELD",
    "Show the events that determined a field's value, such as mode, components.sip.target_version or drift.score.",
    "field",
)
@options.as_of_option
@option(
    "--events N", "Number of recent events to show in the timeline.", type=click.IntRange(min=0, max=1000), default=10
)
@option("--reports", "Include the node's own reports in the timeline.")
@option("--summary", "Show only a short status summary.")
def describe_node(
    session: Session, name: str, field: str | None, events: int, reports: bool, summary: bool, **as_of: Any
) -> None:
    """Show a summary of a node, followed by its desired and actual state and recent events.

    With -o wide, every field of the digital twin follows.

    \b
    souverixctl describe node a1-gw-1
    souverixctl describe node a1-gw-1 --why components.sip.target_version
    souverixctl describe node a1-gw-1 --summary --as-of 2h
    """
    as_of_time = as_of["as_of_time"]
    if field:
        options.reject_other_options("--why", "name", "field")
        _explain_field(session, node_pb2.ExplainNodeRequest(name=name, field=field))
        return
    if summary:
        options.reject_other_options("--summary", "name", "summary", "as_of_time")
        events = 0
    reply, node = NODES.fetch(session, name, **as_of)
    events_request = node_pb2.ListEventsRequest(
        node=node.id,
        kinds=[history_pb2.EVENT_KIND_RECORD],
        page_size=events,
        aspects=() if reports else TIMELINE_ASPECTS,
        end_time=as_of_time,
    )
    timeline = session.connection.call(events_request) if events else node_pb2.ListEventsResponse()
    # Only the current catalogue is known.
    scripts = None if summary or as_of_time else fetch_scripts(session, node.name)
    if not session.output.is_table:
        catalog = {} if scripts is None else {"scripts": as_document(scripts)}
        session.output.document({"node": as_document(node), **as_document(timeline), **catalog})
        return
    if as_of_time:
        session.output.note(f"state as of {format_time(as_of_time)}")
    _show_summary(session, node)
    if summary:
        return
    session.output.line()
    session.output.table(("", "DESIRED", "ACTUAL", ""), _build_comparison_rows(node), "")
    session.output.line(f"last known good: {_format_last_known_good(node)}")
    blocker = node.effective_desired_state.change_blocker
    if blocker.reasons:
        end_time_suffix = (
            f"; changes are allowed from {format_time(blocker.end_time)}" if blocker.end_time.seconds else ""
        )
        session.output.line(f"changes are blocked: {'; '.join(blocker.reasons)}{end_time_suffix}")
    for restriction in node.restricted_data:
        session.output.line(
            f"{enum_field_name(restriction, 'kind').lower()} are restricted to {restriction.domain} by its data policy"
        )
    session.output.line()
    show_differences(session, node)
    if node.actual_state.components:
        session.output.line()
        show_table(session, _build_component_columns(node), node.actual_state.components)
    _show_gauges(session, node)
    if node.steps:
        session.output.line()
        show_table(session, ROLLOUT_STEP_COLUMNS, node.steps)
    _show_software(session, node)
    if scripts is not None:
        show_scripts(session, scripts)
    _show_trust(session, node)
    if events:
        show_recent_changes(session, node, events, as_of_time)
        _show_timeline(session, timeline)
    if session.output.format is Format.WIDE:
        session.output.line()
        present_details(session, reply, node)
    else:
        session.output.note("use -o wide to also see every field of the node")


def _show_summary(session: Session, node: node_pb2.Node) -> None:
    """Shows whether a node is well, whether it runs what it should, and who decides that. One line per topic."""
    last_known = f"(as of {age(node, 'last_known_time')} ago)" if node.HasField("last_known_time") else ""
    incident, next_contact = node.reconnect_incident, format_due_time(node.connectivity, "return_eta")
    has_incident = incident.kind and not incident.HasField("resolve_time")
    holds = [delay.message for delay in node.drift.delays if delay.reason == drift_pb2.DELAY_REASON_HELD]
    # A topic without cells is omitted. A topic whose cells are all empty is unknown.
    cells_by_topic: dict[str, list[Cell]] = {
        "node": [node.id, node.spec.display_name, flags_cell(node)],
        "domain": [node.domain],
        "labels": [labels(node) or "none"],
        "connectivity": [format_connectivity_mode(node)],
        "last seen": [format_last_seen(node)],
        "next contact": [next_contact] if next_contact else [],
        "incident": [enum_cell(incident, "kind"), incident.evidence] if has_incident else [],
        "lifecycle": [enum_cell(node.lifecycle, "phase"), _explain_phase(node.lifecycle)],
        "health": [format_health(node), node.actual_state.runtime.health_reason],
        "version": [_format_comparisons(_compare_versions(node)), last_known],
        "configuration": [_format_comparisons(_compare_configurations(node)), last_known],
        "drift": [format_drift(node), _explain_unknown_drift(node.drift)],
        "hold": [_join_for_summary(holds)] if holds else [],
        "desired by": [_format_sources(node)],
        "master-of-record": [node.authority.master_of_record],
        "trust score": [format_trust_score(node)],
        "as of": [f"{age(node, 'as_of_time')} ago" if node.HasField("as_of_time") else ""],
    }
    width = max(map(len, cells_by_topic)) + 1
    for topic, cells in cells_by_topic.items():
        if cells:
            session.output.line(f"{topic}:".ljust(width), *([value for value in cells if value] or ["unknown"]))
    for wait in node.waits:
        session.output.line("waiting:".ljust(width), enum_cell(wait, "reason"), _describe_wait(wait))
        if wait.remedy:
            warning = ["# can cause an outage"] if wait.reason == drift_pb2.WAIT_REASON_GROUP else []
            session.output.line("  to proceed:".ljust(width), wait.remedy, *warning)


def _describe_wait(wait: drift_pb2.NodeWait) -> str:
    """Says which change waits, why, who has caused that, and until when."""
    details = [f"set by {wait.principal}"] if wait.principal else []
    details += [f"until {format_time(wait.end_time)}"] if has_unstated_end(wait) else []
    return f"{name_waiting_change(wait)}: {wait.message}" + (f" ({', '.join(details)})" if details else "")


def _explain_phase(lifecycle: lifecycle_pb2.LifecycleState) -> str:
    return "" if lifecycle.phase == lifecycle_pb2.LIFECYCLE_PHASE_ACTIVE else lifecycle.reason


def _explain_unknown_drift(drift: drift_pb2.Drift) -> str:
    if drift.state != drift_pb2.DRIFT_STATE_UNKNOWN:
        return ""
    unknown_fields = set(drift.unknown_fields)
    return "; ".join(delay.message for delay in drift.delays if unknown_fields.intersection(delay.fields))


def _format_sources(node: node_pb2.Node) -> str:
    """Lists the declarations that decide the node's desired state."""
    sources = [
        "the node's own desired state" if source == node.name else f"policy {options.short_name(source)}"
        for source in sorted(set(node.effective_desired_state.decided_by.values()))
    ]
    return _join_for_summary(sources) or "no policy"


def _join_for_summary(items: list[str]) -> str:
    omitted_count = len(items) - MAX_SUMMARY_ITEMS
    return ", ".join(items[:MAX_SUMMARY_ITEMS]) + (f" and {omitted_count} more" if omitted_count > 0 else "")


def _compare_versions(node: node_pb2.Node) -> list[_ComponentComparison]:
    desired_versions = declared_versions(node.effective_desired_state.desired_state)
    return _pair_by_component(desired_versions, reported_versions(node.actual_state))


def _compare_configurations(node: node_pb2.Node) -> list[_ComponentComparison]:
    desired_hashes = {
        name: _short_hash(sha256_digest(rfc8785.dumps(struct_to_document(spec.configuration))))
        for name, spec in node.effective_desired_state.desired_state.components.items()
        if spec.HasField("configuration")
    }
    actual_hashes = {component.name: _short_hash(component.config_hash) for component in node.actual_state.components}
    return _pair_by_component(desired_hashes, actual_hashes)


def _pair_by_component(desired: Mapping[str, str], actual: Mapping[str, str]) -> list[_ComponentComparison]:
    return [
        _ComponentComparison(name, desired.get(name, ""), actual.get(name, ""))
        for name in sorted({*desired, *actual})
        if desired.get(name) or actual.get(name)
    ]


def _format_comparisons(comparisons: list[_ComponentComparison]) -> str:
    """Formats a summary line. Differences come first, so that they are the last to be omitted."""
    parts = [
        f"{name} {actual or 'not reported'}" + (f" (desired: {desired})" if desired not in ("", actual) else "")
        for name, desired, actual in sorted(comparisons, key=lambda pair: pair.desired in ("", pair.actual))
    ]
    return _join_for_summary(parts) or "not reported"


def _format_last_known_good(node: node_pb2.Node) -> str:
    if not node.HasField("last_known_good"):
        return "unknown"
    good_state = node.last_known_good
    parts = [
        f"{component.name} {component.version}".strip()
        + (f" with configuration {_short_hash(component.config_hash)}" if component.config_hash else "")
        + ("" if component.is_health_measured else " (health not measured)")
        for component in good_state.components
    ] or ["no components"]
    suffix = f" at {format_time(good_state.report_time)}" if good_state.HasField("report_time") else ""
    suffix += f"; caveat: {good_state.caveat}" if good_state.caveat else ""
    return f"{', '.join(parts)}; from {'the latest' if good_state.is_last_report else 'an earlier'} report{suffix}"


def _show_software(session: Session, node: node_pb2.Node) -> None:
    """Prints the node's operating system, containers, firmware and other components, with their verification
    results.
    """
    software = build_software_rows(node)
    if not software:
        return
    rows: list[list[Cell]] = [
        [
            item.name,
            item.kind,
            item.version,
            item.short_digest,
            build_status_cell(item.verdict),
            item.origin,
            item.by_node,
        ]
        for item in software
    ]
    session.output.line()
    headers = ("SOFTWARE", "KIND", "VERSION", "MEASURED", "VERDICT", "ORIGIN", "VERIFIED BY NODE")
    session.output.table(headers, rows, "")
    for item in software:
        if item.reason:
            session.output.line(f"{item.name}: {item.reason}")


def _show_gauges(session: Session, node: node_pb2.Node) -> None:
    """Prints the node's measured values and their age, if it has any."""
    rows: list[list[Cell]] = [[name, value, age(node, "gauge_time")] for name, value in format_gauges(node).items()]
    if rows:
        session.output.line()
        session.output.table(("MEASUREMENT", "VALUE", "AGE"), rows, "")


def _show_trust(session: Session, node: node_pb2.Node) -> None:
    """Prints the trust chain and score, hardware mismatches, compliance, and pending updates."""
    print_line = session.output.line
    print_line()
    if node.trust.steps:
        print_line("trust chain:")
    for step in node.trust.steps:
        print_line(f"  {step.name:<16} {TRUST_BASIS_LABELS.get(step.basis, '?'):<16} {step.message}")
    print_line(f"trust score: {format_trust_score(node)}")
    for reason in node.trust.reasons:
        print_line(f"  capped at {reason.score_limit:g}: {reason.message}")
    accept_flags = []
    for difference in node.supply_chain.hardware_check.differences:
        print_line(f"hardware: {difference.field} is {difference.reported!r}, expected {difference.expected!r}")
        accept_flags.append(f"--{difference.field.replace('serial', 'hardware-serial')}={difference.reported}")
    if any(reason.reason == "SERIAL_VANISHED" for reason in node.trust.reasons):
        print_line("hardware: the serial number is no longer reported")
        accept_flags.append("--hardware-serial=none")
    if accept_flags:
        print_line(f"  to accept the change: souverixctl set node {node.id} {shlex.join(accept_flags)}")
    if node.supply_chain.hardware_caveat:
        print_line(f"hardware: {node.supply_chain.hardware_caveat}")
    if compliance := format_compliance(node):
        print_line(f"compliance: {compliance}")
    if backlog := _format_backlog(node):
        print_line(f"pending: {backlog}")
    for field, explanation in sorted(node.connectivity.unknown.items()):
        print_line(f"{field} is unknown: {explanation}")


def _format_backlog(node: node_pb2.Node) -> str:
    """Formats a node's pending updates, such as "2 version updates, 1 rollout"."""
    backlog = node.connectivity.sync_debt.backlog
    counts = {
        "version update": backlog.version_updates,
        "configuration update": backlog.config_updates,
        "policy update": backlog.policy_updates,
        "rollout": backlog.pending_rollouts,
    }
    return ", ".join(format_count(count, noun) for noun, count in counts.items() if count)


def _build_comparison_rows(node: node_pb2.Node) -> list[list[Cell]]:
    """Builds the table rows that compare the node's desired and actual state."""
    actual, drift = node.actual_state, node.drift
    sources = dict(node.effective_desired_state.decided_by)
    # Use the controller's drift results too, because two builds can share a version number but differ in content.
    drifting_fields = {
        *(difference.field for difference in drift.component_drifts),
        *(get_component_field(difference.component, "target_version") for difference in drift.version_drifts),
        *(get_component_field(difference.component, "configuration") for difference in drift.config_drift.details),
    }
    rows: list[list[Cell]] = []
    for label, field, values in (
        ("version", "target_version", _compare_versions(node)),
        ("configuration", "configuration", _compare_configurations(node)),
    ):
        for name, desired, reported in values:
            path = get_component_field(name, field)
            state = "" if desired in ("", reported) else "differs" if reported else "UNKNOWN"
            state = "differs" if path in drifting_fields else state
            source = f" by {sources.pop(path)}" if path in sources else ""
            rows.append([f"{name} {label}", desired + source, reported, build_status_cell(state)])
    rows += [
        [path, f"by {source}", "", ""] for path, source in sorted(sources.items()) if "configuration" in path.split(".")
    ]
    rows.append(_build_policy_row(node))
    rows.append(["health", "", format_health(node), actual.runtime.health_reason])
    return rows


def _build_policy_row(node: node_pb2.Node) -> list[Cell]:
    """Builds the table row that compares the node's desired and active policy."""
    actual, policy_drift = node.actual_state, node.drift.policy_drift
    active_text = f"{actual.policy} {actual.policy_version}".strip()
    desired_text = f"{policy_drift.policy} {policy_drift.policy_version}".strip()
    is_match = not desired_text or active_text in (desired_text, f"{desired_text} {actual.policy_version}")
    # A node reports no policy after a rollback. The missing policy is not shown as a difference if the node is fully
    # compliant.
    is_compliant = node.drift.compliance.score == 1 and not active_text
    difference = "differs" if active_text or policy_drift.violations else "UNKNOWN"
    return ["policy", desired_text, active_text, build_status_cell("" if is_match or is_compliant else difference)]


def _short_hash(digest: str) -> str:
    return digest.removeprefix("sha256:")[:12]


def _show_timeline(session: Session, timeline: node_pb2.ListEventsResponse) -> None:
    session.output.line()
    records = [event.record for event in timeline.events]
    show_table(session, build_event_columns(records), records, "no events in the log")
    if timeline.next_page_token:
        session.output.note("older events are not shown; use a larger --events to see them")
    print_gap_notes(session, timeline)


def _describe_reported_value(reported: node_pb2.ReportedValue) -> str:
    value = format_value(MessageToDict(reported.value)) if reported.HasField("value") else "no value"
    if reported.HasField("last_known_time"):
        return f"this is the desired value; {age(reported, 'last_known_time')} ago, the node reported {value}"
    return f"this is the desired value; the node reports {value}"


def _explain_field(session: Session, request: node_pb2.ExplainNodeRequest) -> None:
    reply = session.connection.call(request)

    def show() -> None:
        if reply.value.struct_value.fields or reply.value.list_value.values:
            session.output.line(f"{reply.field}:")
            for line in format_message(reply.value, depth=1):
                session.output.line(line)
        else:
            value = MessageToDict(reply.value) if reply.HasField("value") else "not set"
            session.output.line(f"{reply.field}: {format_value(value)}")
        if reply.HasField("reported"):
            session.output.line(_describe_reported_value(reply.reported))
        session.output.line()
        columns = {
            **EXPLANATION_COLUMNS,
            "CONTENT": lambda reason: (
                format_declared_value(reason.event, reply.field) or format_event_content(reason.event)
            ),
        }
        show_table(session, columns, reply.chain, "no event has affected this field")

    present(session, reply, show)
    print_data_age(session, reply)
