"""Decides for the CLI and the console which out-of-contact sites deserve a warning.

A site is *on schedule* while its sync mode explains its absence:

- An air gap is on schedule until its sync is overdue.
- A periodic link is on schedule until it misses a sync.
- An opportunistic link is on schedule for twice its sync frequency.

The same rule applies in both directions, so a site that is on schedule sees its parent as on schedule too. The data of
such a site is still only last known. Clients show its age, but warn only about the other sites.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from google.protobuf.timestamp_pb2 import Timestamp

from souverix.client.client import AsyncClient
from souverix.v1 import authority_pb2, connectivity_pb2, domain_pb2

#: The default of `SyncStrategy.frequency`, and the number of such periods for which an opportunistic link may be down.
DEFAULT_FREQUENCY_S = 900
OPPORTUNISTIC_PERIODS = 2

#: Maximum number of sites that a message names.
MAX_NAMED_SITES = 3

_CATCHING_UP_MODES = (connectivity_pb2.CONNECTIVITY_MODE_RETURNING, connectivity_pb2.CONNECTIVITY_MODE_REPLAYING)


class Absences(NamedTuple):
    """The sites whose data is only last known. Each site is represented by its topmost domain."""

    on_schedule: Sequence[domain_pb2.Domain] = ()
    #: The sites that are overdue, unexpectedly disconnected or revoked.
    unexpected: Sequence[domain_pb2.Domain] = ()

    def only(self, domain: str) -> Absences:
        """Returns the absence of the domain with the given ID, without those of its subdomains."""
        return Absences(*([site for site in sites if site.id == domain] for sites in self))


def is_on_schedule(
    domain: domain_pb2.Domain, related: Iterable[domain_pb2.Domain] = (), now_s: float | None = None
) -> bool:
    """Returns whether a domain's controller is out of contact as planned. False if the controller is reachable.

    Args:
        domain: The domain, in any view.
        related: Other domains, among which to look for an opportunistic link between the serving controller and
            `domain`. Without them, only the domain's own link is considered.
        now_s: The time that `domain` describes, in seconds since the epoch. Defaults to now.
    """
    if not _is_unreachable(domain) or domain.controller_revoked:
        return False
    if domain.HasField("air_gap"):
        return not domain.air_gap.overdue
    if domain.HasField("next_sync_time"):
        return True
    absent_s = (time.time() if now_s is None else now_s) - domain.unreachable_since_time.seconds
    return any(
        absent_s < OPPORTUNISTIC_PERIODS * (link.authority.record.sync.frequency.seconds or DEFAULT_FREQUENCY_S)
        for link in (domain, *related)
        # The link leads down to the domain, or up from the serving controller, whose own domain is reachable.
        if (link.id in domain.path if _is_unreachable(link) else domain.id in link.path) and is_opportunistic(link)
    )


def find_absences(domains: Sequence[domain_pb2.Domain], root: str = "", now_s: float | None = None) -> Absences:
    """Sorts the unreachable domains in the subtree of `root`, or all of them, by whether they are on schedule.

    A domain is omitted if its parent already explains its absence. `domains` must list parents before children.
    """
    opportunistic = list(filter(is_opportunistic, domains))
    on_schedule: list[domain_pb2.Domain] = []
    unexpected: list[domain_pb2.Domain] = []
    verdicts: dict[str, bool] = {}
    for domain in filter(_is_unreachable, domains):
        parent_verdict = verdicts.get(domain.parent)
        # The controller sets a domain's schedule only if no link on the route has failed.
        is_behind_failure = parent_verdict is False and not _has_schedule(domain)
        verdict = verdicts[domain.id] = not is_behind_failure and is_on_schedule(domain, opportunistic, now_s)
        has_own_cause = verdict != parent_verdict or domain.air_gap.domain == domain.id
        if domain.id == root or (has_own_cause and (not root or root in domain.path)):
            (on_schedule if verdict else unexpected).append(domain)
    return Absences(on_schedule, unexpected)


async def fetch_absences(client: AsyncClient, root: str = "", as_of_time: Timestamp | None = None) -> Absences:
    """Fetches the absences in the subtree of `root`, or in all visible domains, now or at `as_of_time`.

    Raises:
        ApiError: If the domains cannot be listed, for example because the caller may not see `root`.
    """

    async def list_domains(domain: str) -> Sequence[domain_pb2.Domain]:
        request = domain_pb2.ListDomainsRequest(domain=domain, include_subtree=True, as_of_time=as_of_time)
        return (await client.fetch_all(request)).domains

    domains = await list_domains(root)
    if root and domains and _is_unreachable(top := domains[0]) and not _has_schedule(top):
        domains = await list_domains("")  # The cause may be an ancestor's link.
    return find_absences(domains, root, as_of_time.seconds if as_of_time else None)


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


def is_opportunistic(domain: domain_pb2.Domain) -> bool:
    """Returns whether a domain has its own controller, which connects to its parent whenever it can."""
    record = domain.authority.record
    return bool(record.controller) and record.sync.mode == authority_pb2.SYNC_MODE_OPPORTUNISTIC


def _is_unreachable(domain: domain_pb2.Domain) -> bool:
    return domain.HasField("unreachable_since_time")


def _has_schedule(domain: domain_pb2.Domain) -> bool:
    return domain.HasField("air_gap") or domain.HasField("next_sync_time")
