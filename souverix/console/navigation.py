"""The domain picker, the breadcrumb and the menu counts.

The menu always refers to the selected domain, which is the domain in the page's URL. A cookie carries the selection to
pages without one, such as nodes and forms, so that opening a node from a region's list keeps the region's menu.
"""

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import dropwhile
from urllib.parse import quote, urlencode

from starlette.requests import Request
from starlette.responses import RedirectResponse, Response

from souverix.client import AsyncClient, ClientError
from souverix.client.staleness import collect_staleness
from souverix.console.display import format_number
from souverix.console.forms.action import get_denial_reason
from souverix.console.frame import MENU
from souverix.v1 import attention_pb2, controller_pb2, domain_pb2, enrollment_pb2

#: The API has no total for enrollments, so the menu counts only this many, and shows "99+" if there are more.
MAX_COUNTED_ENROLLMENTS = 99

#: Maximum number of domains in the picker. If there are more, the picker is a text field with these as suggestions.
MAX_LISTED_DOMAINS = 100


@dataclass(frozen=True)
class Navigation:
    """The domains that a user may see, and the state of the menu."""

    #: The ID of the selected domain, or empty if the user may not see any domain.
    selected: str = ""
    #: The visible domains that have been loaded, by ID.
    domains: Mapping[str, domain_pb2.Domain] = field(default_factory=dict)
    #: The result of `load_menu_counts` for the selected domain.
    counts: Mapping[str, str] = field(default_factory=dict)
    #: The IDs of the topmost visible domains.
    roots: Sequence[str] = ()
    #: Whether `domains` contains all visible domains.
    is_complete: bool = True

    def breadcrumb(self, domain: str) -> list[str]:
        """Returns the IDs of a domain's visible ancestors, starting at the root, followed by its own ID."""
        path = self.domains[domain].path if domain in self.domains else ()
        return list(dropwhile(lambda ancestor: ancestor not in self.roots, path))

    @property
    def parent(self) -> str:
        """The ID of the selected domain's parent, or empty if the user may not see a parent."""
        ancestors = self.breadcrumb(self.selected)[:-1]
        return ancestors[-1] if ancestors else ""

    def parent_url(self, entry: str) -> str:
        """Returns the URL of a menu entry in the selected domain's parent."""
        return _build_entry_url(self.parent, entry)

    def choices(self) -> dict[str, list[str]]:
        """Returns the domain IDs grouped by parent. Domains without a visible parent are under the empty key."""
        groups: dict[str, list[str]] = {}
        for *ancestors, domain in sorted(map(self.breadcrumb, self.domains)):
            groups.setdefault(ancestors[-1] if ancestors else "", []).append(domain)
        return groups


async def load_navigation(client: AsyncClient, request: Request) -> Navigation:
    """Loads the navigation for a page.

    Selects the first visible domain among the URL's domain, the previous selection, and the user's home domain.

    Raises:
        ClientError: If the domains cannot be listed.
    """
    site = await client.call(controller_pb2.GetSiteRequest())
    if not site.home_domain:
        return Navigation()
    domains: dict[str, domain_pb2.Domain] = {}
    unlisted_roots, has_more = list(site.visible_domains), False
    while unlisted_roots and not has_more and len(domains) < MAX_LISTED_DOMAINS:
        reply = await client.call(
            domain_pb2.ListDomainsRequest(
                domain=unlisted_roots.pop(0),
                include_subtree=True,
                paths_only=True,
                page_size=MAX_LISTED_DOMAINS - len(domains),
            )
        )
        domains |= {domain.id: domain for domain in reply.domains if domain.path}
        has_more = bool(reply.next_page_token)
    navigation = Navigation(domains=domains, roots=site.visible_domains, is_complete=not (has_more or unlisted_roots))
    url_domain = site.home_domain if request.url.path == "/" else request.path_params.get("domain", "")
    for candidate in (url_domain, request.cookies.get(_cookie_name(request), "")):
        navigation = await _include_domain(client, navigation, candidate)
        if candidate in navigation.domains:
            return await _select(client, request, navigation, candidate)
    return await _select(client, request, navigation, site.home_domain)


async def follow_page(client: AsyncClient, request: Request, navigation: Navigation, domain: str) -> Navigation:
    """Loads the domain that a page belongs to, and selects it if it is outside the previous selection's subtree."""
    navigation = await _include_domain(client, navigation, domain)
    path = navigation.breadcrumb(domain)
    if path and navigation.selected not in path and "domain" not in request.path_params:
        return await _select(client, request, navigation, domain)
    return navigation


def remember_selection(request: Request, response: Response, navigation: Navigation) -> None:
    """Stores the selected domain in a cookie, if the selection has changed."""
    name = _cookie_name(request)
    if navigation.domains and request.cookies.get(name) != navigation.selected:
        response.set_cookie(name, navigation.selected, httponly=True, samesite="lax")


async def _select(client: AsyncClient, request: Request, navigation: Navigation, domain: str) -> Navigation:
    is_historical = bool(request.query_params.get("at"))
    counts = {} if is_historical else await load_menu_counts(client, domain)
    return replace(navigation, selected=domain, counts=counts)


async def _include_domain(client: AsyncClient, navigation: Navigation, domain: str) -> Navigation:
    """Returns `navigation` with `domain` loaded, or unchanged if the user cannot read that domain."""
    if domain and not navigation.is_complete and domain not in navigation.domains:
        with suppress(ClientError):
            if not await get_denial_reason(client, "DomainService/GetDomain", domain):
                reply = await client.call(domain_pb2.GetDomainRequest(name=f"domains/{domain}"))
                if not reply.domain.HasField("retirement"):
                    return replace(navigation, domains={**navigation.domains, domain: reply.domain})
    return navigation


async def load_menu_counts(client: AsyncClient, domain: str) -> dict[str, str]:
    """Returns the badge count for each menu entry in a domain's subtree.

    Zero counts are omitted, and unknown counts are "?". The counts include the last known values of unreachable
    sites. If such a site is not on schedule, they end with "*" and are shown even if they are zero. Returns an empty
    dictionary if an RPC fails.
    """
    with suppress(ClientError):
        # Check access first, so that polling does not fill the audit log with denied requests.
        if not await get_denial_reason(client, "DomainService/GetDomain", domain):
            return await _fetch_counts(client, domain)
    return {}


async def _fetch_counts(client: AsyncClient, domain: str) -> dict[str, str]:
    with collect_staleness() as stale_replies:
        site, reply, attention, pending = await asyncio.gather(
            client.call(controller_pb2.GetSiteRequest()),
            client.call(domain_pb2.GetDomainRequest(name=f"domains/{domain}", view=domain_pb2.DOMAIN_VIEW_SUMMARY)),
            client.call(
                attention_pb2.ListAttentionItemsRequest(
                    domain=domain, include_subtree=True, states=[attention_pb2.ATTENTION_STATE_OPEN], page_size=1
                )
            ),
            client.call(
                enrollment_pb2.ListEnrollmentsRequest(
                    domain=domain,
                    include_subtree=True,
                    stages=[enrollment_pb2.ENROLLMENT_STAGE_PENDING],
                    page_size=MAX_COUNTED_ENROLLMENTS,
                )
            ),
        )
    counts = {
        "nodes": reply.domain.summary.subtree_node_count,
        "attention": attention.total_size,
        "enrollments": len(pending.enrollments),
        "conflicts": reply.domain.summary.open_conflict_count,
    }
    if site.domain not in reply.domain.path:
        # A controller has only partial data for domains outside its own subtree.
        return dict.fromkeys(counts, "?")
    # Every page polls the menu, so it relies on the controller's verdict instead of listing the domains.
    is_stale = not all(staleness.is_on_schedule for staleness in stale_replies)
    marker = "*" if is_stale else ""
    labels = {entry: format_number(count) + marker for entry, count in counts.items() if count or is_stale}
    if pending.next_page_token:
        labels["enrollments"] = f"{len(pending.enrollments)}+{marker}"
    if (is_stale and reply.domain.HasField("unreachable_since_time")) or not reply.domain.HasField("as_of_time"):
        labels |= dict.fromkeys(("nodes", "enrollments", "conflicts"), "?")
    if not attention.complete:
        labels["attention"] = "?"
    return labels


async def select_domain(request: Request) -> Response:
    """Redirects from the picker to the current menu entry in the chosen domain."""
    query = request.query_params
    url = _build_entry_url(query.get("select", ""), query.get("entry", ""))
    if as_of := query.get("at"):
        url += "?" + urlencode({"at": as_of})
    return RedirectResponse(url, 303)


def _build_entry_url(domain: str, entry: str) -> str:
    """Returns the URL of a domain's menu entry, or of its overview if the menu has no such entry."""
    is_in_menu = any(entry in group for group in MENU)
    return f"/domains/{quote(domain, safe='')}{entry if is_in_menu else ''}"


def _cookie_name(request: Request) -> str:
    # Browsers share cookies between ports, but consoles on the same host need separate selections.
    return f"domain-{request.url.port or 'default'}"
