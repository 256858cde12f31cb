"""Finds a text among everything that a person may see, without regard to case."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any, NamedTuple

from google.protobuf.timestamp_pb2 import Timestamp

from souverix.client import AsyncClient, BadInput
from souverix.client.vulnerabilities import is_vulnerability_id
from souverix.console.display import parse_time
from souverix.console.lists import Columns, Listing, sliced
from souverix.console.pages.domains import site_of
from souverix.console.pages.nodes import page_of_nodes, quoted
from souverix.console.pages.rollouts import address_of, rollouts_request, state_of
from souverix.console.view import View, if_understood
from souverix.v1 import artifact_pb2, domain_pb2, node_pb2, policy_pb2

#: Longest text. It is up to seven times in a filter, which has at most 4096 bytes.
MAX_CHARACTERS = 128


class Match(NamedTuple):
    """A domain, a rollout or a policy."""

    kind: str
    id: str
    title: str
    domain: str
    state: str
    address: str


COLUMNS: Columns = {
    "Kind": lambda each: each.kind,
    "Name": lambda each: each.id,
    "Title": lambda each: each.title,
    "Domain": lambda each: each.domain,
}


async def find(client: AsyncClient, path: Mapping[str, str], query: Mapping[str, str]) -> View:
    """Shows what matches the parameter `q`. Of the past, only nodes and domains are known. Raises `BadInput`."""
    text, past = " ".join(query.get("q", "").split()), parse_time(query.get("at", ""))
    if len(text) > MAX_CHARACTERS:
        raise BadInput(f"a search has at most {MAX_CHARACTERS} characters", "use a part of it")
    resources: dict[str, Any] = {}
    packages, nodes = {}, {}
    named = ""
    tops = (await site_of(client)).visible_domains
    for top in tops:
        nodes[top] = await _nodes(client, top, text, query)
        if nodes[top][0].next_page and await _has_node(client, top, text.lower(), past):
            named = text.lower()
        resources |= {each.name: each for each in await _resources(client, top, bool(past))}
        if not past and (count := await _nodes_with_package(client, top, text)):
            packages[top] = count
    matches = [
        _match(each) for each in resources.values() if text.casefold() in _words(each).casefold()
    ]
    matches.sort(key=lambda each: each.id != text.lower())
    values = {
        "text": text,
        "named": named,
        "matches": sliced(matches, query, COLUMNS, key="matches"),
        "packages": packages,
        "vulnerable": tops if is_vulnerability_id(text) and not past else (),
        "nodes": {top: found for top, found in nodes.items() if found[0].rows},
        "past": past,
        **{listing.key: listing for listing, _ in nodes.values()},  # For their export.
    }
    return View("search", "Search", values, is_live=False)


def search_filter(text: str) -> str:
    """Returns the node filter for a search string, which may also be a registered or reported serial number."""
    # Nodes without a serial number have the empty one.
    serials = {each.replace("*", "") for each in (text, text.upper(), text.lower())} - {""}
    by_serial = [
        f"{field} = {quoted(serial)}"
        for field in ("hardware.serial", "reported_serial")
        for serial in sorted(serials)
    ]
    return " OR ".join([f"search:{quoted(text)}", *by_serial])


async def _nodes(
    client: AsyncClient, top: str, text: str, query: Mapping[str, str]
) -> tuple[Listing, str]:
    """Returns the nodes that match, and the filter that found them."""
    selected = search_filter(text)
    return await page_of_nodes(client, top, selected, query, f"page-{top}"), selected


async def _has_node(client: AsyncClient, top: str, node: str, past: Timestamp | None) -> bool:
    """The node with exactly this id can be on any page of the matches."""
    request = node_pb2.ListNodesRequest(
        domain=top,
        include_subtree=True,
        filter=f"id = {quoted(node)}",
        page_size=1,
        as_of_time=past,
    )
    return any(each.id == node for each in (await client.call(request)).nodes)


async def _resources(client: AsyncClient, top: str, is_past: bool) -> list[Any]:
    below: dict[str, Any] = {"domain": top, "include_subtree": True}
    domains = (await client.fetch_all(domain_pb2.ListDomainsRequest(**below))).domains
    if is_past:
        return list(domains)
    rollouts, policies = await asyncio.gather(
        client.fetch_all(rollouts_request(top)),
        client.fetch_all(policy_pb2.ListPoliciesRequest(**below)),
    )
    return [*domains, *rollouts.rollouts, *policies.policies]


async def _nodes_with_package(client: AsyncClient, top: str, name: str) -> int:
    request = artifact_pb2.FindAffectedNodesRequest(
        purl=name, domain=top, include_subtree=True, page_size=1
    )
    reply = await if_understood(client.call(request))
    return reply.counts.affected if reply else 0


def _words(resource: Any) -> str:
    if not hasattr(resource, "spec"):
        return str(resource.id)
    labels = map("=".join, getattr(resource.spec, "labels", {}).items())
    return "\n".join([resource.id, _title(resource), *getattr(resource.spec, "tags", ()), *labels])


def _title(resource: Any) -> str:
    return getattr(resource.spec, "display_name", "")


def _match(resource: Any) -> Match:
    kind = resource.DESCRIPTOR.name
    if kind == "Rollout":
        address = address_of(resource.name)
        return Match(kind, resource.id, "", resource.domain, state_of(resource), address)
    domain = "".join(resource.path[-2:-1]) if kind == "Domain" else resource.domain
    return Match(kind, resource.id, _title(resource), domain, "", f"/{resource.name}")
