"""Case-insensitive search across the domains that the user can view."""

import asyncio
from collections.abc import Mapping
from typing import Any, NamedTuple

from google.protobuf.timestamp_pb2 import Timestamp

from souverix.client import AsyncClient, BadInput
from souverix.client.vulnerabilities import is_vulnerability_id
from souverix.console.display import parse_time
from souverix.console.lists import Columns, Listing, paginate
from souverix.console.pages.domains import get_site
from souverix.console.pages.nodes import fetch_node_page, quote_filter_value
from souverix.console.pages.rollouts import format_rollout_state, rollout_url, rollouts_request
from souverix.console.view import PageView, ignore_invalid_argument
from souverix.typed_values import is_valid_id
from souverix.v1 import artifact_pb2, domain_pb2, node_pb2, policy_pb2

#: Maximum search length. The string appears up to seven times in a node filter, which is limited to 4096 bytes.
MAX_CHARACTERS = 128


class SearchMatch(NamedTuple):
    """A domain, rollout or policy that matches a search."""

    kind: str
    id: str
    title: str
    domain: str
    state: str
    url: str


COLUMNS: Columns = {
    "Kind": lambda match: match.kind,
    "Name": lambda match: match.id,
    "Title": lambda match: match.title,
    "Domain": lambda match: match.domain,
}


async def show_results(client: AsyncClient, path: Mapping[str, str], query: Mapping[str, str]) -> PageView:
    """Shows the search results for the `q` parameter. A point-in-time search covers only nodes and domains.

    Raises:
        BadInput: If the search string is too long.
    """
    text, as_of_time = " ".join(query.get("q", "").split()), parse_time(query.get("at", ""))
    if len(text) > MAX_CHARACTERS:
        raise BadInput(f"the search text is too long (limit {MAX_CHARACTERS} characters)", "use a shorter search term")
    resources: dict[str, Any] = {}
    packages, nodes = {}, {}
    exact_node_id = ""
    roots = (await get_site(client)).visible_domains
    for root in roots:
        nodes[root] = await _search_nodes(client, root, text, query)
        if nodes[root][0].next_page and await _has_node(client, root, text.lower(), as_of_time):
            exact_node_id = text.lower()
        resources |= {
            resource.name: resource for resource in await _list_searchable_resources(client, root, bool(as_of_time))
        }
        if not as_of_time and (count := await _count_nodes_with_package(client, root, text)):
            packages[root] = count
    matches = [
        _to_match(resource)
        for resource in resources.values()
        if text.casefold() in _searchable_text(resource).casefold()
    ]
    matches.sort(key=lambda match: match.id != text.lower())
    values = {
        "text": text,
        "exact_node_id": exact_node_id,
        "matches": paginate(matches, query, COLUMNS, key="matches"),
        "packages": packages,
        "vulnerable": roots if is_vulnerability_id(text) and not as_of_time else (),
        "nodes": {root: result for root, result in nodes.items() if result[0].rows},
        "as_of_time": as_of_time,
        # Only top-level listings can be exported.
        **{listing.key: listing for listing, _ in nodes.values()},
    }
    return PageView("search", "Search", values, is_live=False)


def search_filter(text: str) -> str:
    """Returns the node filter for a search string, which may also be a registered or reported serial number."""
    # Exclude the empty string, which would match every node without a serial number.
    serials = {variant.replace("*", "") for variant in (text, text.upper(), text.lower())} - {""}
    by_serial = [
        f"{field} = {quote_filter_value(serial)}"
        for field in ("hardware.serial", "reported_serial")
        for serial in sorted(serials)
    ]
    return " OR ".join([f"search:{quote_filter_value(text)}", *by_serial])


async def _search_nodes(client: AsyncClient, root: str, text: str, query: Mapping[str, str]) -> tuple[Listing, str]:
    """Returns a page of matching nodes and the filter that was used."""
    node_filter = search_filter(text)
    return await fetch_node_page(client, root, node_filter, query, f"page-{root}"), node_filter


async def _has_node(client: AsyncClient, root: str, node: str, as_of_time: Timestamp | None) -> bool:
    """Returns whether a node with exactly this ID exists. It might not be on the first page of results."""
    if not is_valid_id(node):
        return False
    request = node_pb2.ListNodesRequest(
        domain=root, include_subtree=True, filter=f"id = {quote_filter_value(node)}", page_size=1, as_of_time=as_of_time
    )
    return any(match.id == node for match in (await client.call(request)).nodes)


async def _list_searchable_resources(client: AsyncClient, root: str, is_historical: bool) -> list[Any]:
    scope: dict[str, Any] = {"domain": root, "include_subtree": True}
    domains = (await client.fetch_all(domain_pb2.ListDomainsRequest(**scope))).domains
    if is_historical:
        return list(domains)
    rollouts, policies = await asyncio.gather(
        client.fetch_all(rollouts_request(root)), client.fetch_all(policy_pb2.ListPoliciesRequest(**scope))
    )
    return [*domains, *rollouts.rollouts, *policies.policies]


async def _count_nodes_with_package(client: AsyncClient, root: str, name: str) -> int:
    request = artifact_pb2.FindAffectedNodesRequest(purl=name, domain=root, include_subtree=True, page_size=1)
    reply = await ignore_invalid_argument(client.call(request))
    return reply.counts.affected if reply else 0


def _searchable_text(resource: Any) -> str:
    if not hasattr(resource, "spec"):
        return str(resource.id)
    labels = map("=".join, getattr(resource.spec, "labels", {}).items())
    return "\n".join([resource.id, _display_name(resource), *getattr(resource.spec, "tags", ()), *labels])


def _display_name(resource: Any) -> str:
    return getattr(resource.spec, "display_name", "")


def _to_match(resource: Any) -> SearchMatch:
    kind = resource.DESCRIPTOR.name
    if kind == "Rollout":
        url = rollout_url(resource.name)
        return SearchMatch(kind, resource.id, "", resource.domain, format_rollout_state(resource), url)
    domain = "".join(resource.path[-2:-1]) if kind == "Domain" else resource.domain
    return SearchMatch(kind, resource.id, _display_name(resource), domain, "", f"/{resource.name}")
