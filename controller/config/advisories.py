"""The settings of [advisories]: where feeds come from, and when they are old."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from controller.config.receivers import Id
from souverix.settings.addresses import is_safe_url
from souverix.settings.declaration import Rule, at_least


@dataclass(frozen=True, slots=True)
class AdvisorySourceSection:
    """A URL from which the leader imports advisories on a schedule."""

    #: Name of the source, for messages.
    name: Id
    #: Where a zip archive of OSV records is.
    url: Annotated[
        str,
        Rule("a URL such as https://osv.example.org/all.zip; http:// on this host", is_safe_url),
    ]
    #: Time between two downloads. The server is asked to send the file only if it has changed.
    interval_hours: Annotated[float, at_least(0.01, 8784)] = 6.0
    #: PEM file with the trusted roots for the server's certificate, read at the start. Empty: those that this host
    #: trusts.
    ca: str = ""


@dataclass(frozen=True, slots=True)
class AdvisoriesSection:
    """The feeds of advisories."""

    #: A feed is old if the newest record of its last whole archive is older than this. That is an attention item.
    max_age_days: Annotated[float, at_least(1, 3660)] = 7.0
    sources: tuple[AdvisorySourceSection, ...] = ()
