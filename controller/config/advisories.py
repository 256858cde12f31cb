"""The [advisories] section: feed sources and the staleness threshold."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from controller.config.receivers import Id
from souverix.settings.addresses import is_safe_url
from souverix.settings.declaration import Rule, at_least


@dataclass(frozen=True, slots=True)
class AdvisorySourceSection:
    """A URL from which the leader imports advisories on a schedule."""

    #: Source name, shown in messages.
    name: Id
    #: URL of a zip archive of OSV records.
    url: Annotated[
        str,
        Rule(
            "a URL such as https://osv.example.org/all.zip (http:// is allowed only for loopback)",
            is_safe_url,
        ),
    ]
    #: Interval between downloads. Requests are conditional, so an unchanged file is not downloaded again.
    interval_hours: Annotated[float, at_least(0.01, 8784)] = 6.0
    #: PEM CA bundle that verifies the server certificate, read at startup. Defaults to the system trust store.
    ca: str = ""


@dataclass(frozen=True, slots=True)
class AdvisoriesSection:
    """Security advisory feeds."""

    #: A feed is reported as stale in the attention queue if the newest record in its last complete archive exceeds this
    #: age.
    max_age_days: Annotated[float, at_least(1, 3660)] = 7.0
    sources: tuple[AdvisorySourceSection, ...] = ()
