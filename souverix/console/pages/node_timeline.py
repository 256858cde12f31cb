"""Merges a node's events, rollout steps and commands into one timeline."""

import asyncio
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from google.protobuf.json_format import MessageToDict
from google.protobuf.timestamp_pb2 import Timestamp

from souverix.client import AsyncClient, BadInput
from souverix.client.aspects import UNKNOWN_ASPECTS
from souverix.client.software import describe_step_targets
from souverix.console.display import (
    enum_label,
    format_date,
    humanize_message,
    humanize_name,
    short_name,
    state_css_class,
)
from souverix.console.pages.commands import format_action, format_result
from souverix.console.pages.timelines import StateChange, StatePeriod, TimeAxis
from souverix.protojson import parse_message
from souverix.v1 import (
    aspect_names,
    command_pb2,
    connectivity_pb2,
    history_pb2,
    lifecycle_pb2,
    node_pb2,
    observation_pb2,
)
from souverix.v1.history_pb2 import TimelineEvent

#: Maximum number of entries that the timeline shows.
MAX_ENTRIES = 25

#: Maximum number of changes in each state bar. A live page reads them from the event log every second.
MAX_STATE_CHANGES = 100

#: Maps the values of the `kind` query parameter to their labels.
KINDS = {
    "": "All",
    "connectivity": "Connectivity",
    "lifecycle": "Lifecycle",
    "update": "Updates",
    "rollback": "Rollbacks",
    "drift": "Drift",
    "command": "Commands",
    "edit": "Edits",
    "observation": "Observations",
}

#: Aspects that users, policies and controllers write.
DECLARED_ASPECTS = (
    aspect_names.EXISTENCE,
    aspect_names.PLACEMENT,
    aspect_names.NODE_SPEC,
    aspect_names.DESIRED_STATE,
    aspect_names.DRIFT_WAIVER,
    aspect_names.RECONNECT_INCIDENT,
    *UNKNOWN_ASPECTS,
)

#: The kinds of events in a node's history, in addition to the changes of `DECLARED_ASPECTS`.
HISTORY_KINDS = (
    history_pb2.EVENT_KIND_DRIFT,
    history_pb2.EVENT_KIND_PHASE,
    history_pb2.EVENT_KIND_UPDATE,
    history_pb2.EVENT_KIND_CONNECTIVITY,
    history_pb2.EVENT_KIND_ATTESTATION,
    history_pb2.EVENT_KIND_LOCAL,
)

#: Display labels for aspects whose names are unclear to users.
_ASPECT_LABELS = {aspect_names.NODE_SPEC: "description", aspect_names.RECONNECT_INCIDENT: "agent problem"}

_AGENT_PROGRAM = "souverix-node"

#: An agent announces a finished update twice, in its report and as a local event, within this time.
_DUPLICATE_WINDOW_S = 60


class Entry(NamedTuple):
    """One row of the timeline."""

    #: A key of `KINDS`.
    kind: str
    time: Timestamp
    title: str
    #: The outcome, severity or precise state, if any.
    state: str = ""
    detail: str = ""
    #: The user, controller or program that caused the event, if known.
    actor: str = ""
    #: The name of the command, policy or job that the entry is about, if any.
    resource: str = ""
    #: The component of an update or rollback.
    component: str = ""
    #: The `ConnectivityMode` of a connectivity change.
    mode: int = 0

    @property
    def tone(self) -> str:
        """The CSS class of the entry's marker."""
        severities = {"warning": "warn", "error": "bad"}
        label = self.title if self.kind == "lifecycle" else self.state
        return severities.get(label) or state_css_class(label)

    @property
    def summary(self) -> str:
        """The entry as one line of text."""
        text = ": ".join(filter(None, (self.title, self.detail)))
        return f"{text} ({self.state})" if self.state else text


class Timeline(NamedTuple):
    """A node's recent history."""

    #: The selected key of `KINDS`.
    kind: str
    #: The entries of that kind, newest first.
    entries: list[Entry]
    #: Whether older entries may exist.
    is_truncated: bool
    #: Events up to this time may be missing. Zero if none are.
    incomplete_until_time: Timestamp
    axis: TimeAxis
    #: The periods of each state bar, by its label.
    bars: dict[str, list[StatePeriod]]
    #: The principal that last wrote the node's own desired state, if that edit is recent.
    override_author: str


async def load_timeline(
    client: AsyncClient, node: node_pb2.Node, query: Mapping[str, str], as_of_time: Timestamp | None, now_s: float
) -> Timeline:
    """Loads the timeline that the query parameters `kind` and `span` select, up to the Unix time `now_s`.

    Commands are omitted if `as_of_time` is set, because the API has only their current state.

    Raises:
        ClientError: If the kind is unknown or an RPC fails.
    """
    kind = query.get("kind", "")
    if kind not in KINDS:
        raise BadInput(f"unknown event kind; expected one of: {', '.join(filter(None, KINDS))}")
    replies, commands = await asyncio.gather(
        _fetch_events(client, node, as_of_time), _fetch_commands(client, node, as_of_time)
    )
    events = [event for reply in replies for event in reply.events]
    entries = [*_describe_events(events), *map(_describe_step, node.steps), *map(_describe_command, commands)]
    entries = [entry for entry in entries if _matches(entry, kind)]
    entries.sort(key=lambda entry: -entry.time.ToMilliseconds())
    modes, phases = _list_modes_and_phases(node, events)
    axis = TimeAxis.for_span(query.get("span", ""), modes[-1][0] if modes else now_s, now_s)
    authors = (event.principal for event in events if event.record.aspect == aspect_names.DESIRED_STATE)
    return Timeline(
        kind=kind,
        entries=entries[:MAX_ENTRIES],
        is_truncated=len(entries) > MAX_ENTRIES or any(reply.next_page_token for reply in replies),
        incomplete_until_time=Timestamp(seconds=max(reply.incomplete_until_time.seconds for reply in replies)),
        axis=axis,
        bars={"Connectivity": axis.periods(modes), "Lifecycle": axis.periods(phases)},
        override_author=next(authors, ""),
    )


async def _fetch_events(
    client: AsyncClient, node: node_pb2.Node, as_of_time: Timestamp | None
) -> Sequence[node_pb2.ListEventsResponse]:
    """Reads each source separately, so that a flapping link or a noisy program cannot displace the other kinds."""

    async def fetch(limit: int, **selection: Any) -> node_pb2.ListEventsResponse:
        return await client.call(
            node_pb2.ListEventsRequest(node=node.id, end_time=as_of_time, page_size=limit, **selection)
        )

    # Phases and updates share a request, because the controller derives both from the same reports.
    derived_kinds = [history_pb2.EVENT_KIND_PHASE, history_pb2.EVENT_KIND_UPDATE]
    return await asyncio.gather(
        fetch(2 * MAX_STATE_CHANGES, kinds=derived_kinds),
        fetch(MAX_STATE_CHANGES, kinds=[history_pb2.EVENT_KIND_CONNECTIVITY]),
        fetch(MAX_ENTRIES, kinds=[history_pb2.EVENT_KIND_DRIFT]),
        fetch(MAX_ENTRIES, kinds=[history_pb2.EVENT_KIND_LOCAL]),
        fetch(MAX_ENTRIES, kinds=[history_pb2.EVENT_KIND_ATTESTATION], aspects=DECLARED_ASPECTS),
    )


async def _fetch_commands(
    client: AsyncClient, node: node_pb2.Node, as_of_time: Timestamp | None
) -> Sequence[command_pb2.Command]:
    if as_of_time:
        return []
    request = command_pb2.ListCommandsRequest(domain=node.domain, node=node.id, page_size=MAX_ENTRIES + 1)
    return list((await client.call(request)).commands)


def _matches(entry: Entry, kind: str) -> bool:
    """Applies the kind filter. Updates include rollbacks, without which they would seem to be unfinished."""
    return kind in ("", entry.kind) or (kind, entry.kind) == ("update", "rollback")


def _list_modes_and_phases(
    node: node_pb2.Node, events: Sequence[TimelineEvent]
) -> tuple[list[StateChange], list[StateChange]]:
    """Returns the changes for both state bars, which show "unknown" while the node's controller is unreachable."""

    def list_changes(kind: int) -> list[StateChange]:
        return [(event.event_time.seconds, humanize_name(event.state)) for event in events if event.kind == kind]

    modes = list_changes(history_pb2.EVENT_KIND_CONNECTIVITY)
    phases = list_changes(history_pb2.EVENT_KIND_PHASE)
    # The report that started the current phase may no longer be retained.
    phase = enum_label(node.lifecycle, "phase")
    since_s = node.lifecycle.last_transition_time.seconds
    if since_s and (not phases or phases[0][1] != phase):
        phases.insert(0, (since_s, phase))
    if unreachable_since_s := node.connectivity.unreachable_since_time.seconds:
        for changes in (modes, phases):
            changes.insert(0, (unreachable_since_s, "unknown"))
    return modes, phases


def _describe_events(events: Iterable[TimelineEvent]) -> Iterator[Entry]:
    """Yields an entry for each event, except for local events that repeat a reported update.

    Other local events about updates are kept, because a report lists only the last few updates.
    """
    described = [(event.kind, describe_event(event)) for event in events]
    updates = [entry for kind, entry in described if kind == history_pb2.EVENT_KIND_UPDATE]
    for kind, entry in described:
        is_duplicate = kind == history_pb2.EVENT_KIND_LOCAL and any(
            (update.component, update.state) == (entry.component, entry.state)
            and abs(update.time.seconds - entry.time.seconds) <= _DUPLICATE_WINDOW_S
            for update in updates
        )
        if not is_duplicate:
            yield entry


def describe_event(event: TimelineEvent) -> Entry:
    """Converts an event of `HISTORY_KINDS` or `DECLARED_ASPECTS` to a timeline entry."""
    time, state = event.event_time, humanize_name(event.state)
    match event.kind:
        case history_pb2.EVENT_KIND_CONNECTIVITY:
            mode = _parse_document(event, connectivity_pb2.LinkState()).mode
            reason = event.text.replace("_", " ")
            return Entry("connectivity", time, state, detail=reason, mode=mode)
        case history_pb2.EVENT_KIND_PHASE:
            return _describe_phase(event)
        case history_pb2.EVENT_KIND_UPDATE:
            change, _, reason = event.text.partition(": ")
            return _describe_update(time, event.component, change, state, reason)
        case history_pb2.EVENT_KIND_DRIFT:
            return Entry("drift", time, state, detail=event.text)
        case history_pb2.EVENT_KIND_ATTESTATION:
            # The chain of custody reserves "verified" for a TPM's proof, which the event does not show.
            result = "measurements match" if state == "verified" else state
            return Entry("observation", time, "attestation", result, humanize_name(event.text))
        case history_pb2.EVENT_KIND_LOCAL:
            return _describe_local_event(event)
    record = event.record
    kind = "observation" if record.aspect == aspect_names.RECONNECT_INCIDENT else "edit"
    title, _, detail = humanize_message(summarize_record(record)).partition(": ")
    actor = " at ".join(filter(None, (record.principal, record.controller)))
    if record.unconfirmed:
        actor += ", while disconnected"
    return Entry(kind, time, title, detail=detail, actor=actor)


def _describe_phase(event: TimelineEvent) -> Entry:
    lifecycle = _parse_document(event, lifecycle_pb2.LifecycleState())
    # A phase that is computed from an update has no record.
    detail = lifecycle.reason if event.HasField("record") else humanize_message(event.text)
    if event.principal.startswith("controller:"):
        detail = humanize_message(detail).replace("_", " ")
    if lifecycle.expire_time.seconds:
        detail += f", until {format_date(lifecycle.expire_time)}"
    if lifecycle.exit_condition:
        detail += f"; exit condition: {lifecycle.exit_condition}"
    phase, state = humanize_name(event.state), humanize_name(lifecycle.state)
    return Entry("lifecycle", event.event_time, phase, state, detail, event.principal)


def _describe_update(time: Timestamp, component: str, title: str, state: str, reason: str) -> Entry:
    kind = "rollback" if state in ("rolled back", "stuck") else "update"
    return Entry(kind, time, title, state, humanize_message(reason), component=component)


def _describe_local_event(event: TimelineEvent) -> Entry:
    local = _parse_document(event, observation_pb2.LocalEvent())
    component = local.values.get("component", "")
    release = f"{component} {local.values.get('version', '')}".strip()
    is_from_agent = local.program == _AGENT_PROGRAM
    is_update = local.type == "component_updated" or local.type.startswith("update_")
    if is_from_agent and is_update and "state" in local.values:
        state = humanize_name(local.values["state"])
        return _describe_update(event.event_time, component, release, state, local.text)
    severity = enum_label(local, "severity")
    return Entry(
        "observation",
        event.event_time,
        title=local.type.replace("_", " ") + (f" ({release})" if release != component else ""),
        state="" if severity == "info" else severity,
        detail=local.text,
        actor="autonomous action" if is_from_agent else local.program,
    )


def _describe_step(step: node_pb2.NodeStep) -> Entry:
    is_job = "/jobs/" in step.source
    details = (describe_step_targets(step), humanize_message(step.reason))
    return Entry(
        "command" if is_job else "update",
        step.update_time if step.update_time.seconds else step.start_time,
        title=f"{'job' if is_job else 'rollout'} {short_name(step.source)}",
        state=step.state,
        detail=": ".join(filter(None, details)),
        resource=step.source,
    )


def _describe_command(command: command_pb2.Command) -> Entry:
    return Entry(
        "command",
        command.issue_time,
        title=format_action(command.action),
        state=enum_label(command.delivery, "state"),
        detail=format_result(command.delivery),
        actor=command.principal,
        resource=command.name,
    )


def _parse_document(event: TimelineEvent, message: Any) -> Any:
    """Parses the document of an event's record into `message`, and returns the message."""
    return parse_message(MessageToDict(event.record.document), message, ignore_unknown_fields=True)


def summarize_record(record: history_pb2.NodeEvent) -> str:
    """Summarises a stored event in a few words."""
    aspect, content = record.aspect, MessageToDict(record.document)
    match aspect:
        case aspect_names.EXISTENCE:
            return "node registered" if content.get("exists") else "node deleted"
        case aspect_names.PLACEMENT:
            return f"placed in {content.get('domain', 'another domain')}"
        case aspect_names.LIFECYCLE | aspect_names.LINK_STATE:
            name = "phase" if aspect == aspect_names.LIFECYCLE else "mode"
            state_name = str(content.get(name, "")).rpartition(f"{name.upper()}_")[2]
            reason = str(content.get("reason", "")).replace("_", " ")
            return f"{state_name.replace('_', ' ').lower()}: {reason}"
        case aspect_names.LOCAL_EVENT:
            parts = (content.get(name, "") for name in ("program", "type", "text"))
            return " ".join(filter(None, parts))
        case _ if aspect in UNKNOWN_ASPECTS:
            return "unknown event type (written by a newer release)"
    details = ", ".join(_format_field(name, value) for name, value in sorted(content.items()) if "hash" not in name)
    return f"{_ASPECT_LABELS.get(aspect, aspect.replace('_', ' '))}: {details}"


def _format_field(name: str, value: object) -> str:
    """Formats an event field as its name and value. Non-string values are omitted."""
    field_name = name.replace("_", " ")
    if not isinstance(value, str):
        return field_name
    is_enum_name = value.isupper() and "_" in value
    return f"{field_name} {value.rpartition('_')[2].lower() if is_enum_name else value}"
