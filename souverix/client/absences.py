"""Decides for the CLI and the console which out-of-contact sites deserve a warning.

A site is *on schedule* while its sync mode explains its absence:

- An air gap is on schedule until its sync is overdue.
- A periodic link is on schedule until it misses a sync.
- An opportunistic link is on schedule for twice its sync frequency. The data of the sites behind it also waits at their
  own links, so the allowances on a route add up.

The same rule applies in both directions, so a site that is on schedule sees its parent as on schedule too. The data of
such a site is still only last known. Clients show its age, but warn only about the other sites.

A `Domain` does not say which link on its route is down. A link that failed before a nearer link closed, or one that the
caller cannot see, would thus pass for a planned absence. For such routes, clients ask for the controller's verdict.
"""

import math
import time
from collections.abc import Collection, Sequence
from itertools import dropwhile
from typing import NamedTuple

from google.protobuf.timestamp_pb2 import Timestamp

from souverix.client.blocking import Client
from souverix.client.client import AsyncClient
from souverix.client.staleness import collect_staleness
from souverix.v1 import authority_pb2, connectivity_pb2, domain_pb2
lazy from souverix.v1 import controller_pb2

# Imported lazily: it loads much of the API.
lazy from souverix.v1.controller_pb2 import GetSiteRequest

#: The default of `SyncStrategy.frequency`, and the number of such periods after which an unscheduled link is overdue.
DEFAULT_FREQUENCY_S = 900
OVERDUE_PERIODS = 2

#: Maximum number of sites that a message names.
MAX_NAMED_SITES = 3

#: Maximum number of sites for which a client requests the controller's verdict. Each takes one request.
MAX_VERIFIED_SITES = 20

_CATCHING_UP_MODES = (connectivity_pb2.CONNECTIVITY_MODE_RETURNING, connectivity_pb2.CONNECTIVITY_MODE_REPLAYING)


class Absences(NamedTuple):
    """The sites whose data is only last known. Each site is represented by its topmost domain."""

    on_schedule: Sequence[domain_pb2.Domain] = ()
    #: The sites that are overdue, unexpectedly disconnected or revoked.
    unexpected: Sequence[domain_pb2.Domain] = ()

    def only(self, domain: str) -> Absences:
        """Returns the absence of the domain with the given ID, without those of its subdomains."""
        return Absences(*([site for site in sites if site.id == domain] for sites in self))


def is_on_schedule(domain: domain_pb2.Domain, now_s: float | None = None) -> bool:
    """Returns whether a domain is out of contact as planned, without regard to other links on the route to it."""
    return domain.id in select_on_schedule([domain], now_s)


def select_on_schedule(
    domains: Sequence[domain_pb2.Domain], now_s: float | None = None, failed_ids: Collection[str] = ()
) -> set[str]:
    """Returns the IDs of the domains whose controllers are out of contact as planned.

    Args:
        domains: The domains in any view, parents first.
        now_s: The time that `domains` describe, in seconds since the epoch. Defaults to now.
        failed_ids: The result of `fetch_failed_ids`.
    """
    now_s = time.time() if now_s is None else now_s
    by_id = {domain.id: domain for domain in domains}
    verdicts: dict[str, bool] = {}
    # How long each domain behind an opportunistic link may be absent. The controller judges the other routes.
    allowances_s: dict[str, float] = {}

    def judge(domain: domain_pb2.Domain, nearer_id: str, link: domain_pb2.Domain) -> None:
        """Judges a domain that is reached from the domain `nearer_id`, over the link from `link` to its parent."""
        if domain.controller_revoked or domain.id in failed_ids:
            verdict = False
        elif _has_schedule(domain):
            verdict = not domain.air_gap.overdue
        elif verdicts.get(nearer_id, True) and (nearer_id in allowances_s or _is_opportunistic(link)):
            allowances_s[domain.id] = allowances_s.get(nearer_id, 0) + _get_allowance_s(link)
            verdict = now_s - domain.unreachable_since_time.seconds < allowances_s[domain.id]
        else:
            verdict = False
        verdicts[domain.id] = verdict

    # An unreachable parent of a reachable domain is upstream of the serving controller, so the route leads upwards.
    for child in (domain for domain in domains if not _is_unreachable(domain)):
        while (parent := by_id.get(child.parent)) and _is_unreachable(parent) and parent.id not in verdicts:
            judge(parent, child.id, child)
            child = parent
    for domain in filter(_is_unreachable, domains):
        if domain.id not in verdicts:
            judge(domain, domain.parent, domain)
    return {domain_id for domain_id, verdict in verdicts.items() if verdict}


def list_unverified(domains: Sequence[domain_pb2.Domain]) -> list[domain_pb2.Domain]:
    """Returns the sites that seem to be on schedule, but whose route may have a failed link that `domains` do not show.

    The result has at most `MAX_VERIFIED_SITES` sites: those with a hidden parent, then those that are absent longest.
    """
    on_schedule_ids, ids = select_on_schedule(domains), {domain.id for domain in domains}
    reachable = [domain for domain in domains if not _is_unreachable(domain)]
    reachable_ids, upstream_ids = {domain.id for domain in reachable}, {domain.parent for domain in reachable}
    sites = [
        domain
        for domain in domains
        if domain.id in on_schedule_ids and domain.authority.record.controller and not _has_schedule(domain)
        # Only one link can be down on the route to a neighbour of a reachable domain.
        if domain.parent not in reachable_ids and domain.id not in upstream_ids
    ]
    sites.sort(key=lambda site: (site.parent in ids, site.unreachable_since_time.seconds))
    return sites[:MAX_VERIFIED_SITES]


def fetch_failed_ids(client: Client, domains: Sequence[domain_pb2.Domain]) -> set[str]:
    """Returns the sites among `list_unverified` that the controller does not consider to be on schedule now.

    Raises:
        ApiError: If a site cannot be read.
    """
    failed_ids = set()
    for site in list_unverified(domains):
        with collect_staleness() as stale_replies:
            client.call(domain_pb2.GetDomainRequest(name=site.name))
        if not all(staleness.is_on_schedule for staleness in stale_replies):
            failed_ids.add(site.id)
    return failed_ids


async def fetch_failed_ids_async(client: AsyncClient, domains: Sequence[domain_pb2.Domain]) -> set[str]:
    """Like `fetch_failed_ids`, for an asynchronous client."""
    failed_ids = set()
    for site in list_unverified(domains):
        with collect_staleness() as stale_replies:
            await client.call(domain_pb2.GetDomainRequest(name=site.name))
        if not all(staleness.is_on_schedule for staleness in stale_replies):
            failed_ids.add(site.id)
    return failed_ids


def find_absences(
    domains: Sequence[domain_pb2.Domain], root: str = "", now_s: float | None = None, failed_ids: Collection[str] = ()
) -> Absences:
    """Sorts the unreachable domains in the subtree of `root`, or all of them, by whether they are on schedule.

    A domain is omitted if its parent already explains its absence. The other arguments are as in `select_on_schedule`.
    """
    on_schedule_ids = select_on_schedule(domains, now_s, failed_ids)
    on_schedule: list[domain_pb2.Domain] = []
    unexpected: list[domain_pb2.Domain] = []
    verdicts: dict[str, bool] = {}
    for domain in filter(_is_unreachable, domains):
        verdict = verdicts[domain.id] = domain.id in on_schedule_ids
        has_own_cause = verdict != verdicts.get(domain.parent) or domain.air_gap.domain == domain.id
        # Data that has also waited at the domain's own link is older than its parent's.
        has_own_cause |= verdict and _get_allowance_s(domain) > 0
        if domain.id == root or (has_own_cause and (not root or root in domain.path)):
            (on_schedule if verdict else unexpected).append(domain)
    return Absences(on_schedule, unexpected)


async def fetch_absences(client: AsyncClient, root: str = "", as_of_time: Timestamp | None = None) -> Absences:
    """Fetches the absences in the subtree of `root`, or in all visible domains, now or at `as_of_time`.

    Raises:
        ApiError: If the domains cannot be listed, for example because the caller may not see `root`.
    """
    request = domain_pb2.ListDomainsRequest(domain=root, include_subtree=True, as_of_time=as_of_time)
    domains = list((await client.fetch_all(request)).domains)
    if root and domains and depends_on_route(domains[0]):
        site = await client.call(GetSiteRequest())
        requests = build_ancestor_requests(domains[0], site, as_of_time)
        domains[:0] = [(await client.call(request)).domain for request in requests]
    if as_of_time:
        return find_absences(domains, root, as_of_time.seconds)
    return find_absences(domains, root, failed_ids=await fetch_failed_ids_async(client, domains))


def depends_on_route(domain: domain_pb2.Domain) -> bool:
    """Returns whether the links of a domain's ancestors decide if the domain is on schedule."""
    return bool(domain.parent) and _is_unreachable(domain) and not _has_schedule(domain)


def build_ancestor_requests(
    domain: domain_pb2.Domain, site: controller_pb2.GetSiteResponse, as_of_time: Timestamp | None = None
) -> list[domain_pb2.GetDomainRequest]:
    """Returns requests for the ancestors that the caller may read, parents first. Empty unless `depends_on_route`."""
    if not depends_on_route(domain):
        return []
    visible_ids = dropwhile(lambda ancestor: ancestor not in site.visible_domains, domain.path[:-1])
    return [domain_pb2.GetDomainRequest(name=f"domains/{ancestor}", as_of_time=as_of_time) for ancestor in visible_ids]


def is_upstream(domain: domain_pb2.Domain, site: controller_pb2.GetSiteResponse | None) -> bool:
    """Returns whether a domain is known to be outside the subtree of the serving controller."""
    return site is not None and bool(site.domain) and site.domain not in domain.path


def describe_problem(domain: domain_pb2.Domain) -> str:
    """Says why a domain is among `Absences.unexpected`, such as "zone-1 is out of sync"."""
    if domain.controller_revoked:
        return f"{domain.id} has a revoked controller"
    if domain.controller_mode in _CATCHING_UP_MODES:
        return f"{domain.id} is catching up"
    if domain.air_gap.overdue:
        return f"the sync with {domain.id} is overdue"
    # The link may be up again, because data counts as current only once the whole route has been in sync for a while.
    return f"{domain.id} is out of sync"


def _is_opportunistic(domain: domain_pb2.Domain) -> bool:
    record = domain.authority.record
    return bool(record.controller) and record.sync.mode == authority_pb2.SYNC_MODE_OPPORTUNISTIC


def _get_allowance_s(domain: domain_pb2.Domain) -> float:
    """Returns how long data may wait at the link from a domain to its parent."""
    record = domain.authority.record
    frequency_s = record.sync.frequency.seconds
    if not record.controller:
        return 0
    match record.sync.mode:
        case authority_pb2.SYNC_MODE_PERIODIC:
            return frequency_s or DEFAULT_FREQUENCY_S
        case authority_pb2.SYNC_MODE_OPPORTUNISTIC:
            return OVERDUE_PERIODS * (frequency_s or DEFAULT_FREQUENCY_S)
        case authority_pb2.SYNC_MODE_MANUAL:
            return OVERDUE_PERIODS * frequency_s or math.inf
    return 0


def _is_unreachable(domain: domain_pb2.Domain) -> bool:
    return domain.HasField("unreachable_since_time")


def _has_schedule(domain: domain_pb2.Domain) -> bool:
    return domain.HasField("air_gap") or domain.HasField("next_sync_time")
