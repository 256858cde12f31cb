"""One node in full: what it should be, what it is, what happened to it, and what can be done."""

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
from souverix.client.software import brought_by, software_of
from souverix.console.display import label, parse_time
from souverix.console.forms.action import Offer, denial_reason
from souverix.console.forms.node_actions import COMMANDS, TRANSITIONS
from souverix.console.lists import Columns, paged
from souverix.console.pages.comparison import compare
from souverix.console.pages.nodes import quoted
from souverix.console.pages.rollouts import rollouts_of
from souverix.console.pages.time_bars import SPANS, Axis, Change
from souverix.console.view import View
from souverix.formatting import counted
from souverix.v1 import (
    aspect_names,
    command_pb2,
    connectivity_pb2,
    domain_pb2,
    history_pb2,
    lifecycle_pb2,
    node_pb2,
    observation_pb2,
    reconnect_pb2,
    rollout_pb2,
)

#: Entries of each list on the page.
MAX_EVENTS = 20

#: Changes in the bar of connectivity. An open page reads them from the log each second.
MAX_MODE_CHANGES = 100

#: Most rollouts that are looked through. Those that are not finished come first.
MAX_ROLLOUTS = 1000

#: What people, policies and controllers changed. Connectivity, lifecycle and the node's own events are shown apart.
DECLARED_ASPECTS = (
    aspect_names.EXISTENCE,
    aspect_names.PLACEMENT,
    aspect_names.NODE_SPEC,
    aspect_names.DESIRED_STATE,
    aspect_names.DRIFT_WAIVER,
    aspect_names.RECONNECT_INCIDENT,
    *UNKNOWN_ASPECTS,
)


#: Names of what an event is about, if its aspect says it badly.
_SUBJECTS = {
    aspect_names.NODE_SPEC: "description",
    aspect_names.RECONNECT_INCIDENT: "problem with its agent",
}


class Present(NamedTuple):
    """What is only known of the present."""

    offers: list[Offer]
    commands: list[command_pb2.Command]
    #: Its return after an absence, with a backlog.
    replay: reconnect_pb2.Reconnect | None
    #: Those of its domain and above, by their names. Of those above, it is the share of its domain.
    rollouts: dict[str, rollout_pb2.Rollout]


async def show_node(client: AsyncClient, path: Mapping[str, str], query: Mapping[str, str]) -> View:
    """Shows one node, now or in the past."""
    name, past = f"nodes/{path['node']}", parse_time(query.get("at", ""))
    (node, present), declared, stages, links, local_events = await asyncio.gather(
        _node(client, name, past),
        _events(client, name, DECLARED_ASPECTS, past),
        _events(client, name, (aspect_names.LIFECYCLE,), past),
        _events(client, name, (aspect_names.LINK_STATE,), past, MAX_MODE_CHANGES),
        _events(client, name, (aspect_names.LOCAL_EVENT,), past),
    )
    writers = (each.principal for each in declared if each.aspect == aspect_names.DESIRED_STATE)
    values = {
        "node": node,
        "present": present,
        "compared": compare(node),
        "installed": software_of(node),
        "writer": next(writers, ""),
        "steps": [(each, brought_by(each)) for each in node.steps],
        "events": [event_row(event) for event in declared],
        "stages": [(each, _content(each, lifecycle_pb2.LifecycleState())) for each in stages],
        "local_events": [_content(each, observation_pb2.LocalEvent()) for each in local_events],
        **_over_time(node, links, stages, query.get("span", ""), past),
        "quoted": quoted,
        "counted": counted,
        "past": past,
    }
    return View("node", node.id, values, (node.domain,))


async def _node(
    client: AsyncClient, name: str, past: Timestamp | None
) -> tuple[node_pb2.Node, Present | None]:
    found = await client.call(node_pb2.GetNodeRequest(name=name, as_of_time=past))
    if past:
        return found.node, None
    node = found.node
    # The role that changes the lifecycle of nodes can also send them commands.
    disabled_reason, commands, replays, rollouts = await asyncio.gather(
        denial_reason(client, "NodeService/TransitionNode", node.domain),
        client.call(
            command_pb2.ListCommandsRequest(domain=node.domain, node=node.id, page_size=MAX_EVENTS)
        ),
        client.call(node_pb2.ListReconnectsRequest(domain=node.domain, node=node.id)),
        _rollouts(client, node),
    )
    replay = next(iter(replays.reconnects), None)
    return node, Present(_offers(found, disabled_reason), list(commands.commands), replay, rollouts)


async def _rollouts(client: AsyncClient, node: node_pb2.Node) -> dict[str, rollout_pb2.Rollout]:
    listed, placed = await asyncio.gather(
        rollouts_of(client, node.domain, MAX_ROLLOUTS),
        client.call(domain_pb2.ListDomainsRequest(domain=node.domain, page_size=1)),
    )
    above = {domain for each in placed.domains for domain in each.path}
    return {
        f"domains/{each.domain}/{'jobs' if is_job(each) else 'policies'}/{each.id}": each
        for each in (listed.rollouts if listed else ())
        if each.domain in above
    }


def _offers(found: node_pb2.GetNodeResponse, disabled_reason: str) -> list[Offer]:
    """Returns the actions on a node. `disabled_reason` is why the person may do none of them, or empty."""
    phase = f"not while it is {label(found.node.lifecycle, 'phase') or 'new'}"
    offers = [Offer(action, disabled_reason) for action in COMMANDS]
    for action in TRANSITIONS:
        constant = f"LIFECYCLE_TRANSITION_{action.upper().replace('-', '_')}"
        transition = lifecycle_pb2.LifecycleTransition.Value(constant)
        is_allowed = transition in found.allowed_transitions
        offers.append(Offer(action, disabled_reason or ("" if is_allowed else phase)))
    return offers


async def _events(
    client: AsyncClient,
    name: str,
    aspects: Iterable[str],
    past: Timestamp | None,
    limit: int = MAX_EVENTS,
) -> list[history_pb2.NodeEvent]:
    """Returns the newest events of a node, as known now or in the past."""
    request = node_pb2.ListNodeEventsRequest(
        name=name, aspects=aspects, end_time=past, page_size=limit
    )
    return list((await client.call(request)).events)


async def list_history(
    client: AsyncClient, path: Mapping[str, str], query: Mapping[str, str]
) -> View:
    """Lists all events of which the node's page shows the newest."""
    node = (await client.call(node_pb2.GetNodeRequest(name=f"nodes/{path['node']}"))).node
    aspects = (aspect_names.LIFECYCLE, aspect_names.LINK_STATE, aspect_names.LOCAL_EVENT)
    request = node_pb2.ListNodeEventsRequest(name=node.name, aspects=(*DECLARED_ASPECTS, *aspects))
    columns: Columns = {
        "When": lambda event: event.write_time,
        "What": lambda event: event_row(event)["text"],
        "Who": lambda event: event.principal,
    }
    values = {"node": node, "events": await paged(client, request, query, columns)}
    return View("node-history", f"History of {node.id}", values, (node.domain,))


async def explain_value(
    client: AsyncClient, path: Mapping[str, str], query: Mapping[str, str]
) -> View:
    """Shows the signed events behind one value of a node."""
    reply = await client.call(
        node_pb2.ExplainNodeRequest(name=f"nodes/{path['node']}", field=query.get("field", "mode"))
    )
    values = {
        "node": path["node"],
        "reply": reply,
        "value": MessageToDict(reply.value) if reply.HasField("value") else "not set",
        "chain": [(label(each, "role"), event_row(each.event), each.note) for each in reply.chain],
    }
    return View("why", "Why", values)


def _over_time(
    node: node_pb2.Node,
    links: Iterable[history_pb2.NodeEvent],
    stages: Iterable[history_pb2.NodeEvent],
    span: str,
    past: Timestamp | None,
) -> dict[str, Any]:
    """Returns the bars of connectivity and lifecycle. Both are unknown since the node's controller is unreachable."""
    cut_s = node.connectivity.unreachable_since_time.seconds

    def changes(events: Iterable[history_pb2.NodeEvent], kind: Any, field: str) -> list[Change]:
        known = [(each.write_time.seconds, label(_content(each, kind()), field)) for each in events]
        return [*([(cut_s, "unknown")] if cut_s else []), *known]

    modes = changes(links, connectivity_pb2.LinkState, "mode")
    phases = changes(stages, lifecycle_pb2.LifecycleState, "phase")
    now_s = past.seconds if past else time.time()
    axis = Axis.of(span, modes[-1][0] if modes else now_s, now_s)
    bars = {"Connectivity": axis.periods(modes), "Lifecycle": axis.periods(phases)}
    return {"axis": axis, "bars": bars, "spans": SPANS}


def _content(event: history_pb2.NodeEvent, message: Any) -> Any:
    """Returns the content of an event, in a message of its type."""
    return ParseDict(MessageToDict(event.document), message, ignore_unknown_fields=True)


def event_row(event: history_pb2.NodeEvent) -> dict[str, Any]:
    """Returns what a row about an event shows."""
    content = MessageToDict(event.document)
    return {"event": event, "text": _summary(event.aspect, content)}


def _summary(aspect: str, content: Mapping[str, Any]) -> str:
    """Summarises an event in a few words."""
    match aspect:
        case aspect_names.EXISTENCE:
            return "it was registered" if content.get("exists") else "it was deleted"
        case aspect_names.PLACEMENT:
            return f"it came to {content.get('domain', 'another domain')}"
        case aspect_names.LIFECYCLE | aspect_names.LINK_STATE:
            name = "phase" if aspect == aspect_names.LIFECYCLE else "mode"
            constant = str(content.get(name, "")).rpartition(f"{name.upper()}_")[2]
            reason = str(content.get("reason", "")).replace("_", " ")
            return f"{constant.replace('_', ' ').lower()}: {reason}"
        case aspect_names.LOCAL_EVENT:
            parts = (content.get(name, "") for name in ("program", "type", "text"))
            return " ".join(filter(None, parts))
        case _ if aspect in UNKNOWN_ASPECTS:
            return "unknown: only a later release can read it"
    details = ", ".join(
        _format_field(name, value) for name, value in sorted(content.items()) if "hash" not in name
    )
    return f"{_SUBJECTS.get(aspect, aspect.replace('_', ' '))}: {details}"


def _format_field(name: str, value: object) -> str:
    """Formats a field of an event. Of nested values, only the name."""
    field_name = name.replace("_", " ")
    if not isinstance(value, str):
        return field_name
    constant = value.isupper() and "_" in value
    return f"{field_name} {value.rpartition('_')[2].lower() if constant else value}"
