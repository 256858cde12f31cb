"""The node page: desired and actual state, history, and available actions."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from google.protobuf.json_format import MessageToDict, ParseDict
from google.protobuf.timestamp_pb2 import Timestamp

from souverix.client import AsyncClient
from souverix.client.aspects import UNKNOWN_ASPECTS
from souverix.client.rollouts import is_job
from souverix.client.software import build_software_rows, describe_step_targets
from souverix.console.display import enum_label, parse_time
from souverix.console.forms.action import ActionButton, get_denial_reason
from souverix.console.forms.node_actions import COMMANDS, TRANSITIONS
from souverix.console.lists import Columns, fetch_page
from souverix.console.pages.comparison import compare
from souverix.console.pages.nodes import quote_filter_value
from souverix.console.pages.rollouts import fetch_rollouts
from souverix.console.pages.timelines import SPANS, StateChange, TimeAxis
from souverix.console.view import PageView
from souverix.formatting import format_count
from souverix.v1 import (
    aspect_names,
    command_pb2,
    domain_pb2,
    history_pb2,
    lifecycle_pb2,
    node_pb2,
    observation_pb2,
    reconnect_pb2,
    rollout_pb2,
)

#: Maximum number of entries in each list on the page.
MAX_EVENTS = 20

#: Maximum number of changes in each timeline. A live page reads them from the event log every second.
MAX_STATE_CHANGES = 100

#: Maximum number of rollouts to search. Active rollouts are listed first.
MAX_ROLLOUTS = 1000

#: Aspects that users, policies and controllers write. Connectivity, lifecycle and node events have their own panels.
DECLARED_ASPECTS = (
    aspect_names.EXISTENCE,
    aspect_names.PLACEMENT,
    aspect_names.NODE_SPEC,
    aspect_names.DESIRED_STATE,
    aspect_names.DRIFT_WAIVER,
    aspect_names.RECONNECT_INCIDENT,
    *UNKNOWN_ASPECTS,
)

#: The kinds of events that the history page lists, in addition to the changes of `DECLARED_ASPECTS`.
HISTORY_KINDS = (
    history_pb2.EVENT_KIND_PHASE,
    history_pb2.EVENT_KIND_CONNECTIVITY,
    history_pb2.EVENT_KIND_LOCAL,
)

#: Display labels for aspects whose names are unclear to users.
_ASPECT_LABELS = {
    aspect_names.NODE_SPEC: "description",
    aspect_names.RECONNECT_INCIDENT: "agent problem",
}


class LiveNodeDetails(NamedTuple):
    """Node details that are not available in a point-in-time view."""

    offers: list[ActionButton]
    commands: list[command_pb2.Command]
    #: The progress of replaying the node's backlog after a reconnect, if any.
    replay: reconnect_pb2.Reconnect | None
    #: The rollouts of the node's domain and its ancestors, by name. For an inherited rollout, the counts cover only the
    #: node's domain.
    rollouts: dict[str, rollout_pb2.Rollout]


async def show_node(
    client: AsyncClient, path: Mapping[str, str], query: Mapping[str, str]
) -> PageView:
    """Shows a node's current state, or its state at the time given by `at`."""
    name, as_of_time = f"nodes/{path['node']}", parse_time(query.get("at", ""))

    async def list_events(limit: int, **selection: Any) -> node_pb2.ListEventsResponse:
        return await client.call(
            node_pb2.ListEventsRequest(
                node=path["node"], end_time=as_of_time, page_size=limit, **selection
            )
        )

    # The node is read first, because its errors explain a deleted node or a missing role.
    node, live_details = await _load_node(client, name, as_of_time)
    changes, phases, modes, local = await asyncio.gather(
        list_events(MAX_EVENTS, aspects=DECLARED_ASPECTS),
        list_events(MAX_STATE_CHANGES, kinds=[history_pb2.EVENT_KIND_PHASE]),
        list_events(MAX_STATE_CHANGES, kinds=[history_pb2.EVENT_KIND_CONNECTIVITY]),
        list_events(MAX_EVENTS, kinds=[history_pb2.EVENT_KIND_LOCAL]),
    )
    change_events = [event.record for event in changes.events]
    authors = (
        event.principal for event in change_events if event.aspect == aspect_names.DESIRED_STATE
    )
    values = {
        "node": node,
        "live_details": live_details,
        "comparison": compare(node),
        "installed": build_software_rows(node),
        "writer": next(authors, ""),
        "steps": [(step, describe_step_targets(step)) for step in node.steps],
        "events": [build_event_row(event) for event in change_events],
        "lifecycle_events": [
            (event, _parse_document(event.record, lifecycle_pb2.LifecycleState()))
            for event in phases.events[:MAX_EVENTS]
        ],
        "phases_incomplete_until_time": phases.incomplete_until_time,
        "local_events": [
            _parse_document(event.record, observation_pb2.LocalEvent()) for event in local.events
        ],
        **_build_timelines(node, modes.events, phases.events, query.get("span", ""), as_of_time),
        "quote_filter_value": quote_filter_value,
        "counted": format_count,
        "as_of_time": as_of_time,
    }
    return PageView("node", node.id, values, node.domain)


async def _load_node(
    client: AsyncClient, name: str, as_of_time: Timestamp | None
) -> tuple[node_pb2.Node, LiveNodeDetails | None]:
    reply = await client.call(node_pb2.GetNodeRequest(name=name, as_of_time=as_of_time))
    if as_of_time:
        return reply.node, None
    node = reply.node
    # One check is enough, because the role that allows lifecycle transitions also allows commands.
    disabled_reason, commands, replays, rollouts = await asyncio.gather(
        get_denial_reason(client, "NodeService/TransitionNode", node.domain),
        client.call(
            command_pb2.ListCommandsRequest(domain=node.domain, node=node.id, page_size=MAX_EVENTS)
        ),
        client.call(node_pb2.ListReconnectsRequest(domain=node.domain, node=node.id)),
        _load_rollouts(client, node),
    )
    replay = next(iter(replays.reconnects), None)
    return node, LiveNodeDetails(
        _action_buttons(reply, disabled_reason), list(commands.commands), replay, rollouts
    )


async def _load_rollouts(
    client: AsyncClient, node: node_pb2.Node
) -> dict[str, rollout_pb2.Rollout]:
    rollouts_reply, domain_reply = await asyncio.gather(
        fetch_rollouts(client, node.domain, MAX_ROLLOUTS),
        client.call(domain_pb2.ListDomainsRequest(domain=node.domain, page_size=1)),
    )
    domain_path = {domain for node_domain in domain_reply.domains for domain in node_domain.path}
    return {
        f"domains/{rollout.domain}/{'jobs' if is_job(rollout) else 'policies'}/{rollout.id}": rollout
        for rollout in (rollouts_reply.rollouts if rollouts_reply else ())
        if rollout.domain in domain_path
    }


def _action_buttons(reply: node_pb2.GetNodeResponse, disabled_reason: str) -> list[ActionButton]:
    """Returns a node's action buttons. A non-empty `disabled_reason` disables all of them."""
    phase_reason = (
        f"unavailable while the node is {enum_label(reply.node.lifecycle, 'phase') or 'new'}"
    )
    buttons = [ActionButton(action, disabled_reason) for action in COMMANDS]
    for action in TRANSITIONS:
        enum_name = f"LIFECYCLE_TRANSITION_{action.upper().replace('-', '_')}"
        transition = lifecycle_pb2.LifecycleTransition.Value(enum_name)
        is_allowed = transition in reply.allowed_transitions
        buttons.append(
            ActionButton(action, disabled_reason or ("" if is_allowed else phase_reason))
        )
    return buttons


async def list_history(
    client: AsyncClient, path: Mapping[str, str], query: Mapping[str, str]
) -> PageView:
    """Lists a node's full event history."""
    node = (await client.call(node_pb2.GetNodeRequest(name=f"nodes/{path['node']}"))).node
    request = node_pb2.ListEventsRequest(
        node=node.id, kinds=HISTORY_KINDS, aspects=DECLARED_ASPECTS
    )
    columns: Columns = {
        "Time": lambda event: event.event_time,
        "Event": _summarize_timeline_event,
        "Principal": lambda event: event.record.principal,
    }
    values = {"node": node, "events": await fetch_page(client, request, query, columns)}
    return PageView("node-history", f"History of {node.id}", values, node.domain)


async def explain_value(
    client: AsyncClient, path: Mapping[str, str], query: Mapping[str, str]
) -> PageView:
    """Shows the signed events that determine the value of a node field."""
    reply = await client.call(
        node_pb2.ExplainNodeRequest(name=f"nodes/{path['node']}", field=query.get("field", "mode"))
    )
    node = (await client.call(node_pb2.GetNodeRequest(name=f"nodes/{path['node']}"))).node
    values = {
        "node": node.id,
        "reply": reply,
        "value": MessageToDict(reply.value) if reply.HasField("value") else "not set",
        "chain": [
            (enum_label(link, "role"), build_event_row(link.event), link.note)
            for link in reply.chain
        ],
    }
    return PageView("why", "Value origin", values, node.domain)


def _build_timelines(
    node: node_pb2.Node,
    link_events: Iterable[history_pb2.TimelineEvent],
    lifecycle_events: Iterable[history_pb2.TimelineEvent],
    span: str,
    as_of_time: Timestamp | None,
) -> dict[str, Any]:
    """Builds the connectivity and lifecycle timelines. Both show "unknown" while the node's controller is
    unreachable.
    """
    modes, phases = _list_state_changes(link_events), _list_state_changes(lifecycle_events)
    # The report that started the current phase may no longer be retained.
    phase, since_s = (
        enum_label(node.lifecycle, "phase"),
        node.lifecycle.last_transition_time.seconds,
    )
    if since_s and (not phases or phases[0][1] != phase):
        phases.insert(0, (since_s, phase))
    if unreachable_since_s := node.connectivity.unreachable_since_time.seconds:
        for changes in (modes, phases):
            changes.insert(0, (unreachable_since_s, "unknown"))
    now_s = as_of_time.seconds if as_of_time else time.time()
    axis = TimeAxis.for_span(span, modes[-1][0] if modes else now_s, now_s)
    bars = {"Connectivity": axis.periods(modes), "Lifecycle": axis.periods(phases)}
    return {"axis": axis, "bars": bars, "spans": SPANS}


def _list_state_changes(events: Iterable[history_pb2.TimelineEvent]) -> list[StateChange]:
    return [(event.event_time.seconds, _format_state(event)) for event in events]


def _format_state(event: history_pb2.TimelineEvent) -> str:
    return event.state.replace("_", " ").lower()


def _summarize_timeline_event(event: history_pb2.TimelineEvent) -> str:
    content = MessageToDict(event.record.document)
    if event.kind == history_pb2.EVENT_KIND_PHASE:
        return f"{_format_state(event)}: {content.get('reason', event.text).replace('_', ' ')}"
    return _summarize_event(event.record.aspect, content)


def _parse_document(event: history_pb2.NodeEvent, message: Any) -> Any:
    """Parses an event's document into `message`, and returns the message."""
    return ParseDict(MessageToDict(event.document), message, ignore_unknown_fields=True)


def build_event_row(event: history_pb2.NodeEvent) -> dict[str, Any]:
    """Returns the template values for an event's table row."""
    content = MessageToDict(event.document)
    return {"event": event, "text": _summarize_event(event.aspect, content)}


def _summarize_event(aspect: str, content: Mapping[str, Any]) -> str:
    """Summarises an event in a few words."""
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
    details = ", ".join(
        _format_field(name, value) for name, value in sorted(content.items()) if "hash" not in name
    )
    return f"{_ASPECT_LABELS.get(aspect, aspect.replace('_', ' '))}: {details}"


def _format_field(name: str, value: object) -> str:
    """Formats an event field as its name and value. Non-string values are omitted."""
    field_name = name.replace("_", " ")
    if not isinstance(value, str):
        return field_name
    is_enum_name = value.isupper() and "_" in value
    return f"{field_name} {value.rpartition('_')[2].lower() if is_enum_name else value}"
