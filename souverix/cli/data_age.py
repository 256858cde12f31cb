"""Tells the user how old a command's data is, and warns about the sites that are not on schedule.

A command shows the age once and warns about each site once, however many requests it sends.
"""

import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from google.protobuf.timestamp_pb2 import Timestamp

from souverix.cli.output.output import Output
from souverix.cli.output.times import format_age, parse_time
from souverix.client import Client, ClientError
from souverix.client.absences import MAX_NAMED_SITES, Absences, describe_problem, find_absences
from souverix.client.staleness import Staleness
from souverix.formatting import format_count
from souverix.v1 import domain_pb2

# Imported lazily: it loads much of the API.
lazy from souverix.v1.controller_pb2 import GetSiteRequest, GetSiteResponse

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
        self._has_warned = False
        self._domains_by_root: dict[str, Sequence[domain_pb2.Domain]] = {}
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
            return
        self._has_warned = True
        if staleness.cause == "link" and (sites := self._find_unexpected_sites(staleness.domains)):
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
        return {domain.authority.record.controller for domain in self._fetch_domains("") if domain.on_schedule}

    def find_absences(self, root: str) -> Absences:
        """Returns the absences in a domain's subtree. They are empty if the domains cannot be listed."""
        return find_absences(self._fetch_domains(root), root)

    @contextmanager
    def _listing_domains(self) -> Iterator[None]:
        self._is_listing_domains = True
        try:
            yield
        finally:
            self._is_listing_domains = False

    def _explain(self, as_of_time: Timestamp | None, absences: Absences) -> None:
        reason = ""
        # The reply can also depend on a domain outside the query, about which the controller has warned.
        if absences.on_schedule and not absences.unexpected and not self._has_warned:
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

    def _find_unexpected_sites(self, names: str) -> Sequence[domain_pb2.Domain]:
        """Returns the sites among `Staleness.domains` that are not on schedule."""
        if names.endswith(" more"):  # An abbreviated list can stand for any domain that was queried.
            root = getattr(self._last_query, "domain", "")
            return find_absences(self._fetch_domains(""), root).unexpected
        named_ids = names.split(", ") if names else []
        sites = [site for name in named_ids for site in self.find_absences(name).only(name).unexpected]
        site_ids = {site.id for site in sites}
        return [site for site in sites if site.parent not in site_ids or site.air_gap.domain == site.id]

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

    def _fetch_domains(self, root: str) -> Sequence[domain_pb2.Domain]:
        """Returns the subtree of `root`, or all visible domains.

        The result is empty if the domains cannot be read, because the command itself has succeeded.
        """
        if root not in self._domains_by_root:
            try:
                with self._listing_domains():
                    domains = self._list_subtree(root) if root else self._list_visible()
            except ClientError:
                domains = ()
            self._domains_by_root[root] = domains
        return self._domains_by_root[root]

    def _list_visible(self) -> Sequence[domain_pb2.Domain]:
        # Release 0.1.0 denies, and audits, a request without a domain if the user has roles in separate subtrees.
        return [domain for top in self._fetch_site().visible_domains for domain in self._list_subtree(top)]

    def _fetch_site(self) -> GetSiteResponse:
        return self._client.call(GetSiteRequest())

    def _list_subtree(self, root: str) -> Sequence[domain_pb2.Domain]:
        return self._client.fetch_all(domain_pb2.ListDomainsRequest(domain=root, include_subtree=True)).domains
