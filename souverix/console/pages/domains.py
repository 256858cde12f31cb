"""The first screen: a domain and everything below it."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import replace

from google.protobuf.timestamp_pb2 import Timestamp

from souverix.client import AsyncClient
from souverix.console.display import MODES, format_number, parse_time
from souverix.console.forms.action import denial_reason
from souverix.console.pages import heat_map
from souverix.console.pages.lag import WINDOWS, load_lag
from souverix.console.pages.rollouts import rollouts_of
from souverix.console.view import View
from souverix.v1 import attention_pb2, controller_pb2, domain_pb2, node_pb2
from souverix.v1.connectivity_pb2 import ConnectivityMode

#: As many as fit beside the heat map on a screen that is 900 pixels high. Each list links to the whole one.
SHOWN_ITEMS, SHOWN_ROLLOUTS = 5, 3

_ABSENT = (
    ConnectivityMode.CONNECTIVITY_MODE_AUTONOMOUS,
    ConnectivityMode.CONNECTIVITY_MODE_DISCONNECTED,
)

#: The nodes that `DomainSummary.healths` counts as OK.
_HEALTHY = "health = OK AND (mode = LIVE OR mode = DELAYED OR mode = EDGE_CACHED)"


async def site_of(client: AsyncClient) -> controller_pb2.GetSiteResponse:
    """Returns where the controller is, and the domain to begin with."""
    return await client.call(controller_pb2.GetSiteRequest())


async def show_domain(
    client: AsyncClient, path: Mapping[str, str], query: Mapping[str, str]
) -> View:
    """Shows a domain, those below it, and what needs attention there. By default, it is the site's own domain."""
    site = await site_of(client)
    name, past = path.get("domain", site.home_domain), parse_time(query.get("at", ""))
    if not name:
        return View("empty", "No domain", {})
    request = domain_pb2.ListDomainsRequest(
        domain=name, view=domain_pb2.DOMAIN_VIEW_SUMMARY, as_of_time=past, page_size=1
    )
    found, below, attention, rollouts, denied = await asyncio.gather(
        client.call(request),
        heat_map.list_domains(client, name, query),
        _attention(client, name, past),
        rollouts_of(client, name, SHOWN_ROLLOUTS) if past is None else asyncio.sleep(0),
        denial_reason(client, "EnrollmentService/CreateJoinToken", name),
    )
    if not found.domains:
        return View("empty", name, {"past": past})
    domain, lag = found.domains[0], None
    if domain.controller_mode and past is None:
        lag = await load_lag(client, name, query.get("window", "day"))
    if below.total is None and not query.get("below"):
        below = replace(below, total=domain.summary.subtree_domain_count + 1)
    counts: dict[int, domain_pb2.ModeCount] = {each.mode: each for each in domain.summary.modes}
    values = {
        "site": site,
        "domain": domain,
        "modes": [counts[mode] for mode in MODES if mode in counts],
        "healths": _healths(domain.summary),
        "below": below,
        "heat_map": heat_map,
        "unusual": unusual,
        "past": past,
        "attention": attention,
        "rollouts": rollouts,
        "may_add": not denied,
        # A busy fleet always has a few such nodes. After a start, it can be all.
        "is_counting": 100 * found.read_model.pending_node_count
        > domain.summary.subtree_node_count,
        "lag": lag,
        "windows": WINDOWS,
    }
    first = next((n for n, each in enumerate(domain.path) if each in site.visible_domains), -1)
    return View("domain", name, values, tuple(domain.path[first:]))


def _healths(summary: domain_pb2.DomainSummary) -> list[tuple[str, int, str]]:
    """Returns each health as a word, its number of nodes, and the filter that finds them."""
    counts = {each.health: each.node_count for each in summary.healths}
    known = [
        ("healthy", counts.get(node_pb2.RUNTIME_HEALTH_OK, 0), _HEALTHY),
        ("degraded", counts.get(node_pb2.RUNTIME_HEALTH_DEGRADED, 0), "health = DEGRADED"),
        ("failed", counts.get(node_pb2.RUNTIME_HEALTH_FAILED, 0), "health = FAILED"),
    ]
    others = summary.subtree_node_count - sum(count for _, count, _ in known)
    return [*known, ("unknown", others, " AND ".join(f"NOT ({text})" for _, _, text in known))]


def unusual(domain: domain_pb2.Domain) -> list[str]:
    """Returns for people which numbers of nodes are higher than usual in a domain."""
    if not domain.HasField("usual_node_counts"):
        return []
    usual = domain.usual_node_counts
    absent = sum(each.node_count for each in domain.summary.modes if each.mode in _ABSENT)
    drifting = domain.summary.drift.drifting_node_count
    return [
        f"{format_number(count)} nodes {what}, usually at most {format_number(most)}"
        for count, most, what in (
            (absent, usual.absent_node_count, "are absent"),
            (drifting, usual.drifting_node_count, "are off their desired state"),
        )
        if count > most
    ]


async def _attention(
    client: AsyncClient, name: str, past: Timestamp | None
) -> attention_pb2.ListAttentionItemsResponse:
    request = attention_pb2.ListAttentionItemsRequest(
        domain=name,
        include_subtree=True,
        states=[attention_pb2.ATTENTION_STATE_OPEN],
        page_size=SHOWN_ITEMS,
        as_of_time=past,
    )
    return await client.call(request)


async def show_children(client: AsyncClient, name: str, at: str, reason: str) -> View:
    """Lists the domains below one that had too many nodes to be shown as it was. Without a name, it is the site's
    own.
    """
    name, past = name or (await site_of(client)).home_domain, parse_time(at)
    reply = await client.call(domain_pb2.ListDomainsRequest(domain=name, as_of_time=past))
    domain, *others = reply.domains
    below = [each for each in others if each.parent == domain.id]
    values = {"domain": domain, "below": below, "reason": reason, "past": past}
    return View("past-too-large", domain.id, values, (domain.id,))
