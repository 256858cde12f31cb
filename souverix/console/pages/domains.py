"""A domain and everything below it. The page of the root domain shows the whole fleet."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import Any

from google.protobuf.timestamp_pb2 import Timestamp

from souverix.client import AsyncClient
from souverix.console.display import MODES, format_number, parse_time
from souverix.console.pages.lag import WINDOWS, load_lag
from souverix.console.view import View, if_implemented
from souverix.v1 import attention_pb2, conflict_pb2, domain_pb2, rollout_pb2
from souverix.v1.connectivity_pb2 import ConnectivityMode

#: Most rows of each list on the page. Each list links to the whole one.
PREVIEW_ROWS = 8

#: Most domains in the table. With more, only those directly below are shown.
MAX_ROWS = 40

_OPEN = attention_pb2.ATTENTION_STATE_OPEN
_ABSENT = (
    ConnectivityMode.CONNECTIVITY_MODE_AUTONOMOUS,
    ConnectivityMode.CONNECTIVITY_MODE_DISCONNECTED,
)


async def show_fleet(
    client: AsyncClient, path: Mapping[str, str], query: Mapping[str, str]
) -> View:
    """Shows the topmost domain that the user may see."""
    listed = await client.call(domain_pb2.ListDomainsRequest(page_size=1))
    if not listed.domains:
        return View("empty", "No domain", {})
    return await show_domain(client, {"domain": listed.domains[0].id}, query)


async def show_domain(
    client: AsyncClient, path: Mapping[str, str], query: Mapping[str, str]
) -> View:
    """Shows one domain, those below it, and what needs attention there."""
    name, past = path["domain"], parse_time(query.get("at", ""))
    (domains, is_complete), problems, present = await asyncio.gather(
        _domains(client, name, past),
        _problems(client, name, past),
        _present(client, name, query.get("window", "day")) if past is None else _nothing(),
    )
    if not domains:
        return View("empty", name, {"past": past})
    domain, *below = domains
    counts: dict[int, domain_pb2.ModeCount] = {each.mode: each for each in domain.summary.modes}
    values = {
        "domain": domain,
        "modes": [counts[mode] for mode in MODES if mode in counts and counts[mode].node_count],
        "below": below,
        "unusual": unusual,
        "is_complete": is_complete,
        "past": past,
        "problems": problems,
        "present": present,
        "windows": WINDOWS,
    }
    return View("domain", name, values, tuple(domain.path))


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


async def _domains(
    client: AsyncClient, name: str, past: Timestamp | None
) -> tuple[Sequence[domain_pb2.Domain], bool]:
    """Returns a domain and all below it, or only those directly below if there are too many; and whether it is all."""
    request = domain_pb2.ListDomainsRequest(
        domain=name, view=domain_pb2.DOMAIN_VIEW_SUMMARY, as_of_time=past
    )
    found = await client.fetch_all(request)
    count = found.domains[0].summary.subtree_domain_count if found.domains else 0
    if len(found.domains) <= count <= MAX_ROWS:
        request.include_subtree = True
        found = await client.fetch_all(request)
    return found.domains, len(found.domains) > count


async def _problems(client: AsyncClient, name: str, past: Timestamp | None) -> dict[str, Any]:
    """Returns what needs attention, and conflicts, as known now or in the past."""
    attention, conflicts = await asyncio.gather(
        client.call(
            attention_pb2.ListAttentionItemsRequest(
                domain=name,
                include_subtree=True,
                states=[_OPEN],
                page_size=PREVIEW_ROWS,
                as_of_time=past,
            )
        ),
        client.call(
            conflict_pb2.ListConflictsRequest(
                domain=name,
                states=[conflict_pb2.CONFLICT_STATE_OPEN],
                page_size=PREVIEW_ROWS,
                as_of_time=past,
            )
        ),
    )
    return {"attention": attention, "conflicts": conflicts.conflicts}


async def _present(client: AsyncClient, name: str, window: str) -> dict[str, Any]:
    """Returns what is only known of the present: rollouts, and how far the domain is behind."""
    request = rollout_pb2.ListRolloutsRequest(
        domain=name, include_subtree=True, page_size=PREVIEW_ROWS
    )
    rollouts, lag = await asyncio.gather(
        if_implemented(client.call(request)), if_implemented(load_lag(client, name, window))
    )
    return {"rollouts": rollouts, "lag": lag}


async def _nothing() -> None:
    """The past has none of these."""


async def show_children(client: AsyncClient, name: str, at: str, reason: str) -> View:
    """Lists the domains below one that had too many nodes to be shown as it was. Without a name, it is the topmost
    one.
    """
    past = parse_time(at)
    reply = await client.call(domain_pb2.ListDomainsRequest(domain=name, as_of_time=past))
    domain, *others = reply.domains
    below = [each for each in others if each.parent == domain.id]
    values = {"domain": domain, "below": below, "reason": reason, "past": past}
    return View("past-too-large", domain.id, values, tuple(domain.path))
