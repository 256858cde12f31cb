"""Groups the out-of-contact sites for the CLI and the console.

The controller decides whether a site is on schedule (`Domain.on_schedule`), because only it knows the links on the
route. The data of such a site is still only last known. Clients show its age, but warn only about the other sites.
"""

from collections.abc import Sequence
from typing import NamedTuple

from google.protobuf.timestamp_pb2 import Timestamp

from souverix.client.client import AsyncClient
from souverix.v1 import authority_pb2, connectivity_pb2, domain_pb2
lazy from souverix.v1 import controller_pb2

#: Maximum number of sites that a message names.
MAX_NAMED_SITES = 3

_CONTINUOUS_MODES = (authority_pb2.SYNC_MODE_UNSPECIFIED, authority_pb2.SYNC_MODE_CONTINUOUS)
_CATCHING_UP_MODES = (connectivity_pb2.CONNECTIVITY_MODE_RETURNING, connectivity_pb2.CONNECTIVITY_MODE_REPLAYING)


class Absences(NamedTuple):
    """The sites whose data is only last known. Each site is represented by its topmost domain."""

    on_schedule: Sequence[domain_pb2.Domain] = ()
    #: The sites that are overdue, unexpectedly disconnected or revoked.
    unexpected: Sequence[domain_pb2.Domain] = ()

    def only(self, domain: str) -> Absences:
        """Returns the absence of the domain with the given ID, without those of its subdomains."""
        return Absences(*([site for site in sites if site.id == domain] for sites in self))


def find_absences(domains: Sequence[domain_pb2.Domain], root: str = "") -> Absences:
    """Sorts the unreachable domains in the subtree of `root`, or all of them, by whether they are on schedule.

    `domains` can be in any view, parents first. A domain is omitted if its parent already explains its absence.
    """
    on_schedule: list[domain_pb2.Domain] = []
    unexpected: list[domain_pb2.Domain] = []
    verdicts: dict[str, bool] = {}
    for domain in domains:
        if not domain.HasField("unreachable_since_time"):
            continue
        verdicts[domain.id] = domain.on_schedule
        has_own_cause = domain.on_schedule != verdicts.get(domain.parent) or domain.air_gap.domain == domain.id
        # Data that has also waited at the domain's own link is older than its parent's.
        has_own_cause |= domain.on_schedule and _has_intermittent_link(domain)
        if domain.id == root or (has_own_cause and (not root or root in domain.path)):
            (on_schedule if domain.on_schedule else unexpected).append(domain)
    return Absences(on_schedule, unexpected)


async def fetch_absences(client: AsyncClient, root: str = "", as_of_time: Timestamp | None = None) -> Absences:
    """Fetches the absences in the subtree of `root`, or in all visible domains, now or at `as_of_time`.

    Raises:
        ApiError: If the domains cannot be listed, for example because the caller may not see `root`.
    """
    request = domain_pb2.ListDomainsRequest(domain=root, include_subtree=True, as_of_time=as_of_time)
    return find_absences((await client.fetch_all(request)).domains, root)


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


def _has_intermittent_link(domain: domain_pb2.Domain) -> bool:
    record = domain.authority.record
    return bool(record.controller) and record.sync.mode not in _CONTINUOUS_MODES
