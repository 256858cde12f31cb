"""Derives what the pages show about the link to a domain or a node."""

import math
from datetime import UTC, datetime
from itertools import pairwise

from google.protobuf.timestamp_pb2 import Timestamp

from souverix.client import AsyncClient
from souverix.client.absences import Absences, fetch_absences, is_upstream
from souverix.console.forms.action import get_denial_reason
from souverix.v1 import connectivity_pb2, controller_pb2, domain_pb2

#: The upper limit of each segment of the sync debt meter, by label. Every meter has this scale, so that any two are
#: comparable at a glance.
DEBT_SCALE_S = {"1m": 60, "1h": 3600, "1d": 86_400, "30d": 30 * 86_400}


async def load_absences(client: AsyncClient, domain: str) -> Absences:
    """Returns the absences in a domain's subtree, or none if the user sees only what is inherited from the domain."""
    if await get_denial_reason(client, "DomainService/GetDomain", domain):
        return Absences()
    return await fetch_absences(client, domain)


def fill_debt_segments(behind_s: int) -> list[int]:
    """Returns how full each segment of the sync debt meter is, in percent. The scale is logarithmic."""
    return [
        round(100 * math.log(min(max(behind_s, start_s), end_s) / start_s, end_s / start_s))
        for start_s, end_s in pairwise((1, *DEBT_SCALE_S.values()))
    ]


def get_age_s(time: Timestamp, as_of_time: Timestamp | None) -> int:
    """Returns a timestamp's age at `as_of_time`, or now."""
    now_s = as_of_time.seconds if as_of_time else int(datetime.now(UTC).timestamp())
    return max(0, now_s - time.seconds)


def get_domain_mode(domain: domain_pb2.Domain, site: controller_pb2.GetSiteResponse | None = None) -> int:
    """Returns the connectivity mode to show for a remote domain.

    When a site loses its parent, the site is the autonomous side, and the state of the upstream domains is unknown.
    """
    if domain.HasField("unreachable_since_time") and is_upstream(domain, site):
        return connectivity_pb2.CONNECTIVITY_MODE_UNSPECIFIED
    return domain.controller_mode


def is_awaiting_bundle(domain: domain_pb2.Domain, site: controller_pb2.GetSiteResponse | None) -> bool:
    """Returns whether a downstream domain is behind an air gap whose sync is not overdue."""
    return domain.HasField("air_gap") and domain.on_schedule and not is_upstream(domain, site)


def get_site_mode(site: controller_pb2.GetSiteResponse) -> int:
    """Returns the mode of the serving controller's link to its parent, or UNSPECIFIED if nothing interrupts it."""
    if site.replay.replayed_events:
        return connectivity_pb2.CONNECTIVITY_MODE_REPLAYING
    if site.HasField("replay"):
        return connectivity_pb2.CONNECTIVITY_MODE_RETURNING
    if site.HasField("next_sync_time"):
        return connectivity_pb2.CONNECTIVITY_MODE_EDGE_CACHED
    if site.HasField("unreachable_since_time"):
        return connectivity_pb2.CONNECTIVITY_MODE_AUTONOMOUS
    return connectivity_pb2.CONNECTIVITY_MODE_UNSPECIFIED


def get_last_seen_time(connectivity: connectivity_pb2.Connectivity) -> Timestamp:
    """Returns an offline node's last contact: as measured by its own controller, or else as recorded."""
    is_measured = connectivity.HasField("last_seen_time")
    return connectivity.last_seen_time if is_measured else connectivity.link.last_seen_time
