"""The node page: a summary, desired and actual state, the timeline, the chain of custody and available actions."""

import asyncio
import time
from collections.abc import Mapping
from typing import NamedTuple

from google.protobuf.json_format import MessageToDict
from google.protobuf.timestamp_pb2 import Timestamp

from souverix.client import AsyncClient
from souverix.client.absences import Absences, fetch_absences
from souverix.client.explanations import format_declared_value, format_value, get_author
from souverix.client.rollouts import is_job
from souverix.console.display import enum_label, humanize_message, parse_time
from souverix.console.forms.action import ActionButton, get_denial_reason
from souverix.console.forms.node_actions import COMMANDS, TRANSITIONS
from souverix.console.lists import Columns, fetch_page
from souverix.console.pages.comparison import compare, field_label
from souverix.console.pages.custody import build_chain
from souverix.console.pages.node_summary import (
    group_fields_by_source,
    is_policy_stale,
    list_failed_updates,
    list_versions,
)
from souverix.console.pages.node_timeline import (
    DECLARED_ASPECTS,
    HISTORY_KINDS,
    KINDS,
    describe_event,
    load_timeline,
    summarize_record,
)
from souverix.console.pages.nodes import quote_filter_value
from souverix.console.pages.rollouts import fetch_rollouts
from souverix.console.pages.timelines import SPANS
from souverix.console.view import PageView
from souverix.v1 import domain_pb2, lifecycle_pb2, node_pb2, reconnect_pb2, rollout_pb2

#: Maximum number of rollouts to search. Active rollouts are listed first.
MAX_ROLLOUTS = 1000


class LiveNodeDetails(NamedTuple):
    """Node details that are not available in a point-in-time view."""

    offers: list[ActionButton]
    #: The progress of replaying the node's backlog after a reconnect, if any.
    replay: reconnect_pb2.Reconnect | None
    #: The rollouts of the node's domain and its ancestors, by name. For an inherited rollout, the counts cover only the
    #: node's domain.
    rollouts: dict[str, rollout_pb2.Rollout]


async def show_node(client: AsyncClient, path: Mapping[str, str], query: Mapping[str, str]) -> PageView:
    """Shows a node's current state, or its state at the time given by `at`."""
    name, as_of_time = f"nodes/{path['node']}", parse_time(query.get("at", ""))
    now_s = as_of_time.seconds if as_of_time else time.time()
    # The node is read first, because its errors explain a deleted node or a missing role.
    node, live_details = await _load_node(client, name, as_of_time)
    is_unreachable = node.connectivity.HasField("unreachable_since_time")
    absences = await fetch_absences(client, node.domain, as_of_time) if is_unreachable else Absences()
    values = {
        "node": node,
        "is_site_on_schedule": bool(absences.only(node.domain).on_schedule),
        "live_details": live_details,
        "comparison": compare(node),
        "versions": list_versions(node),
        "is_policy_stale": is_policy_stale(node),
        "failed_updates": list_failed_updates(node, now_s),
        "fields_by_source": group_fields_by_source(node),
        "custody": build_chain(node),
        "timeline": await load_timeline(client, node, query, as_of_time, now_s),
        "selection": {parameter: query.get(parameter, "") for parameter in ("kind", "span")},
        "kinds": KINDS,
        "spans": SPANS,
        "quote_filter_value": quote_filter_value,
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
    disabled_reason, replays, rollouts = await asyncio.gather(
        get_denial_reason(client, "NodeService/TransitionNode", node.domain),
        client.call(node_pb2.ListReconnectsRequest(domain=node.domain, node=node.id)),
        _load_rollouts(client, node),
    )
    replay = next(iter(replays.reconnects), None)
    return node, LiveNodeDetails(_action_buttons(reply, disabled_reason), replay, rollouts)


async def _load_rollouts(client: AsyncClient, node: node_pb2.Node) -> dict[str, rollout_pb2.Rollout]:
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
    phase_reason = f"unavailable while the node is {enum_label(reply.node.lifecycle, 'phase') or 'new'}"
    buttons = [ActionButton(action, disabled_reason) for action in COMMANDS]
    for action in TRANSITIONS:
        enum_name = f"LIFECYCLE_TRANSITION_{action.upper().replace('-', '_')}"
        transition = lifecycle_pb2.LifecycleTransition.Value(enum_name)
        is_allowed = transition in reply.allowed_transitions
        buttons.append(ActionButton(action, disabled_reason or ("" if is_allowed else phase_reason)))
    return buttons


async def list_history(client: AsyncClient, path: Mapping[str, str], query: Mapping[str, str]) -> PageView:
    """Lists a node's full event history."""
    node = (await client.call(node_pb2.GetNodeRequest(name=f"nodes/{path['node']}"))).node
    request = node_pb2.ListEventsRequest(node=node.id, kinds=HISTORY_KINDS, aspects=DECLARED_ASPECTS)
    columns: Columns = {
        "Time": lambda event: event.event_time,
        "Event": lambda event: describe_event(event).summary,
        "Principal": lambda event: event.record.principal,
    }
    values = {"node": node, "events": await fetch_page(client, request, query, columns)}
    return PageView("node-history", f"History of {node.id}", values, node.domain)


async def explain_value(client: AsyncClient, path: Mapping[str, str], query: Mapping[str, str]) -> PageView:
    """Shows the signed events that determine the value of a node field."""
    reply = await client.call(
        node_pb2.ExplainNodeRequest(name=f"nodes/{path['node']}", field=query.get("field", "mode"))
    )
    node = (await client.call(node_pb2.GetNodeRequest(name=f"nodes/{path['node']}"))).node
    desired_field = reply.field.removeprefix("effective_desired_state.").removeprefix("desired_state.")
    is_desired = desired_field != reply.field
    value = format_value(MessageToDict(reply.value)) if reply.HasField("value") else "not set"
    values = {
        "node": node.id,
        "reply": reply,
        "field": field_label(desired_field) if is_desired else reply.field.rpartition(".")[2].replace("_", " "),
        "is_desired": is_desired,
        "value": value if is_desired else humanize_message(value),
        "reported_value": format_value(MessageToDict(reply.reported.value)),
        "chain": [
            (
                link,
                get_author(link),
                format_declared_value(link.event, reply.field) or humanize_message(summarize_record(link.event)),
            )
            for link in reply.chain
        ],
    }
    return PageView("why", "Value origin", values, node.domain)
