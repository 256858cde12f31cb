"""Tells the user how old a command's data is, and warns about the sites that are not on schedule.

A command shows the age once and warns about each site once, however many requests it sends.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from functools import cached_property
from typing import Any

from google.protobuf.timestamp_pb2 import Timestamp

from souverix.cli.output.output import Output
from souverix.cli.output.times import format_age, parse_time
from souverix.client import Client, ClientError
from souverix.client.absences import (
    MAX_NAMED_SITES,
    Absences,
    describe_problem,
    find_absences,
    is_on_schedule,
    is_opportunistic,
)
from souverix.client.staleness import Staleness
from souverix.formatting import format_count
from souverix.v1 import domain_pb2

#: Younger data needs no explanation. Controllers allow a link the same time to reconnect.
MAX_UNEXPLAINED_AGE_S = 10


class DataAgeReporter:
    """Prints the notes and warnings of one CLI invocation about last known data."""

    def __init__(self, client: Client, output: Output) -> None:
        self._client = client
        self._output = output
        self._last_query: Any = None
        self._has_shown_age = False
        self._warned_sites: set[str] = set()
        self._is_listing_domains = False

    def record_request(self, request: Any) -> None:
        """Remembers which domains the next reply describes."""
        if not self._is_listing_domains:
            self._last_query = request

    def report_staleness(self, staleness: Staleness) -> None:
        """Reports the metadata of a reply that may be stale."""
        if self._is_listing_domains:
            return
        if staleness.is_on_schedule:
            reason = f"waiting for the next sync{staleness.domains and f' with {staleness.domains}'}"
            self._show_age(parse_time(staleness.as_of) if staleness.as_of else None, reason)
        elif staleness.cause == "link" and (sites := self._find_named_absences(staleness.domains).unexpected):
            self._warn(sites)
        else:
            self._output.warn(staleness.describe())

    def report_age(self, as_of_time: Timestamp | None) -> None:
        """Reports the time up to which the last reply is complete, which is None if a domain has never synced."""
        is_recent = as_of_time is not None and time.time() - as_of_time.seconds <= MAX_UNEXPLAINED_AGE_S
        self._explain(as_of_time, Absences() if is_recent else self._find_queried_absences())

    def report_unreachable_domains(self, since_time: Timestamp) -> None:
        """Reports that some of the last reply's domains have been unreachable since a time."""
        self._explain(since_time, self._find_queried_absences())

    def note_age(self, text: str) -> None:
        """Prints a note about the age of the data, unless the command has already printed one."""
        if not self._has_shown_age:
            self._has_shown_age = True
            self._output.note(text)

    def find_controllers_on_schedule(self) -> set[str]:
        """Returns the controllers that are out of contact as planned. Empty if the domains cannot be listed."""
        opportunistic = list(filter(is_opportunistic, self._domains))
        return {domain.authority.record.controller for domain in self._domains if is_on_schedule(domain, opportunistic)}

    def find_absences(self, root: str) -> Absences:
        """Returns the absences in a domain's subtree. They are empty if the domains cannot be listed."""
        return find_absences(self._domains, root)

    def _explain(self, as_of_time: Timestamp | None, absences: Absences) -> None:
        reason = ""
        if absences.on_schedule and not absences.unexpected:
            names = ", ".join(site.id for site in absences.on_schedule[:MAX_NAMED_SITES])
            omitted_count = len(absences.on_schedule[MAX_NAMED_SITES:])
            reason = f"waiting for the next sync with {names}{f' and {omitted_count} more' if omitted_count else ''}"
        self._show_age(as_of_time, reason)
        self._warn(absences.unexpected)

    def _show_age(self, as_of_time: Timestamp | None, reason: str) -> None:
        age = "the age of this data is unknown because at least one domain has never synced"
        if as_of_time is not None:
            age = f"as of {format_age(as_of_time)} ago"
        self.note_age(f"{age} ({reason})" if reason else age)

    def _warn(self, sites: Sequence[domain_pb2.Domain]) -> None:
        new_sites = [site for site in sites if site.id not in self._warned_sites]
        self._warned_sites.update(site.id for site in new_sites)
        for site in new_sites[:MAX_NAMED_SITES]:
            age = f"last sync {format_age(site.as_of_time)} ago" if site.HasField("as_of_time") else "never synced"
            self._output.warn(f"{describe_problem(site)} ({age}), so its data may be stale or missing")
        if omitted_sites := new_sites[MAX_NAMED_SITES:]:
            self._output.warn(
                f"data from {format_count(len(omitted_sites), 'more site')} may be stale or missing; see "
                "`souverixctl federation status`"
            )

    def _find_named_absences(self, names: str) -> Absences:
        """Returns the absences among `Staleness.domains`. An abbreviated list can stand for any domain."""
        if not names:
            return Absences()
        named_ids, is_abbreviated = names.split(", "), names.endswith(" more")
        return find_absences([domain for domain in self._domains if is_abbreviated or domain.id in named_ids])

    def _find_queried_absences(self) -> Absences:
        """Returns the absences in the domains of the last request, if it asked for the latest data of whole domains."""
        query = self._last_query
        node_id = getattr(query, "node", "")
        if node_id or not hasattr(query, "include_subtree") or self._client.context.current:
            return Absences()
        if hasattr(query, "as_of_time") and query.HasField("as_of_time"):
            return Absences()
        absences = self.find_absences(query.domain)
        return absences if query.include_subtree or not query.domain else absences.only(query.domain)

    @cached_property
    def _domains(self) -> Sequence[domain_pb2.Domain]:
        """All visible domains. Empty if they cannot be listed, because the command itself has succeeded."""
        self._is_listing_domains = True
        try:
            return self._client.fetch_all(domain_pb2.ListDomainsRequest(include_subtree=True)).domains
        except ClientError:
            return ()
        finally:
            self._is_listing_domains = False
