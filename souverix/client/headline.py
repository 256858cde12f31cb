"""Says in a few sentences what is known about a fleet. The console's overview and the CLI both lead with them.

    2 sites are autonomous. 24 nodes are live, and 12 were healthy 1 minute ago.
    zone-a1 has been disconnected for 1 minute.

The first line is the status, in which autonomy is a state like any other. The second line is a warning, which only a
site that is not on schedule causes. A node with a last known state is never counted as live.
"""

import time
from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from google.protobuf.timestamp_pb2 import Timestamp

from souverix.client.absences import MAX_NAMED_SITES, find_absences
from souverix.formatting import enum_field_name, format_duration_in_words
from souverix.v1.controller_pb2 import GetSiteResponse
from souverix.v1.domain_pb2 import Domain, DomainSummary

#: How a site in each connectivity mode is described, in the order of the sentence.
_SITE_STATES = {
    "AUTONOMOUS": "autonomous",
    "EDGE_CACHED": "between syncs",
    "RETURNING": "catching up",
    "REPLAYING": "catching up",
    "": "awaiting a first sync",
}


class Count(NamedTuple):
    """A number in a sentence."""

    #: What is counted, such as "live" or "autonomous".
    subject: str
    value: int

    def __str__(self) -> str:
        return f"{self.value:,}"


class Age(NamedTuple):
    """The age of a timestamp in a sentence."""

    since: Timestamp
    text: str

    def __str__(self) -> str:
        return self.text


#: The parts of a sentence or clause, which the console marks up individually.
Phrase = list[str | Count | Age]


class Headline(NamedTuple):
    """The sentences that describe a fleet."""

    status: list[Phrase]
    #: By the ID of the site that they are about. The key of a warning about several sites is empty.
    warnings: dict[str, Phrase]


def format_sentences(*sentences: Phrase) -> str:
    """Returns sentences as plain text."""
    return " ".join("".join(map(str, sentence)) for sentence in sentences)


def build_headline(domains: Sequence[Domain], site: GetSiteResponse, as_of_time: Timestamp | None = None) -> Headline:
    """Describes the sites and nodes of one or more subtrees.

    Args:
        domains: The topmost domains in the SUMMARY view, and their descendants in any view, parents first. If
            unreachable descendants are missing, the headline counts domains instead of sites.
        site: The position of the controller that answered.
        as_of_time: The time of a point-in-time query. The headline is then in the past tense.
    """
    fleet = _Fleet(domains, site, as_of_time)
    sentences = (fleet.describe_sites(), fleet.describe_nodes(), fleet.describe_problems())
    return Headline([sentence for sentence in sentences if sentence], fleet.list_warnings())


def lists_all_unreachable(domains: Sequence[Domain]) -> bool:
    """Returns whether `domains`, as passed to `build_headline`, include every unreachable domain of their subtrees."""
    listed_count = sum(domain.HasField("unreachable_since_time") for domain in domains)
    return listed_count >= sum(top.summary.unreachable_domain_count for top in _select_topmost(domains))


def _select_topmost(domains: Sequence[Domain]) -> list[Domain]:
    ids = {domain.id for domain in domains}
    return [domain for domain in domains if ids.isdisjoint(domain.path[:-1])]


def _join(clauses: Sequence[Phrase]) -> Phrase:
    """Joins clauses into a sentence, which is empty if there are none."""
    sentence: Phrase = []
    for index, clause in enumerate(clauses, start=1):
        if index > 1:
            sentence.append(", and " if index == len(clauses) else ", ")
        sentence += clause
    return [*sentence, "."] if sentence else []


class _Fleet:
    """The arguments of `build_headline`, with a method for each sentence."""

    def __init__(self, domains: Sequence[Domain], site: GetSiteResponse, as_of_time: Timestamp | None) -> None:
        self._domains, self._site = domains, site
        self._is_past = as_of_time is not None
        self._now_s = time.time() if as_of_time is None else as_of_time.seconds
        self._tops = _select_topmost(domains)
        self._is_complete = lists_all_unreachable(domains)
        self._summaries: list[DomainSummary] = [top.summary for top in self._tops]
        self._node_count = sum(summary.subtree_node_count for summary in self._summaries)
        self._was_healthy_count = sum(summary.last_known_healthy_node_count for summary in self._summaries)
        self._modes, self._healths = Counter[str](), Counter[str]()
        for summary in self._summaries:
            self._modes.update({enum_field_name(entry, "mode"): entry.node_count for entry in summary.modes})
            self._healths.update({enum_field_name(entry, "health"): entry.node_count for entry in summary.healths})
        # When a site loses its parent, that site is the autonomous side, and nothing is known about the other side.
        self._unreachable_sites = [
            domain
            for domain in domains
            if domain.HasField("unreachable_since_time")
            and domain.authority.record.controller
            and domain.id != site.domain
            and self._is_in_site(domain)
        ]
        # `site` always describes the present.
        self._own_site = next((domain for domain in domains if domain.id == site.domain and not self._is_past), None)

    def describe_sites(self) -> Phrase:
        """Counts the sites that are not in sync with their parent."""
        if not self._is_complete:
            count = sum(summary.unreachable_domain_count for summary in self._summaries)
            return _join(self._count("domain", {"not connected": count}))
        modes = {domain.id: enum_field_name(domain, "controller_mode") for domain in self._unreachable_sites}
        if own_mode := self._get_own_mode():
            modes[self._site.domain] = own_mode
        states = {name: _SITE_STATES[mode] for name, mode in modes.items() if mode in _SITE_STATES}
        if len(states) == 1 and states.keys() <= {self._site.domain, *(top.id for top in self._tops)}:
            [(name, state)] = states.items()
            return [f"{name} {self._be(1)} {state}."]
        counts = Counter(states.values())
        return _join(self._count("site", {state: counts[state] for state in _SITE_STATES.values()}))

    def describe_nodes(self) -> Phrase:
        """Counts the nodes that are connected, and those that are last known to be healthy."""
        # A controller has only part of the data of its ancestors.
        is_partial = not all(map(self._is_in_site, self._tops))
        noun = "known node" if is_partial else "node"
        if not self._node_count:
            return [f"No nodes {self._be(0)} {'known' if is_partial or self._unreachable_sites else 'registered'}."]
        clauses = self._count(noun, {"live": self._modes["LIVE"], "delayed": self._modes["DELAYED"]})
        if self._modes["LIVE"] == self._node_count > 1 and not is_partial:
            clauses[0].insert(0, "All ")
        if count := self._was_healthy_count:
            subject = "" if clauses else f" {noun}{'s' * (count != 1)}"
            verb = "had been" if self._is_past else "was" if count == 1 else "were"
            clauses.append([Count("last known healthy", count), f"{subject} {verb} healthy ", *self._date_reports()])
        # A node on a schedule is healthy while its connection is open.
        return _join(clauses or self._count(noun, {"healthy": self._healths["OK"]}))

    def describe_problems(self) -> Phrase:
        """Counts the nodes that are not healthy, neither now nor at their last report."""
        unhealthy_count = self._healths["DEGRADED"] + self._healths["FAILED"]
        unknown_count = self._node_count - self._healths["OK"] - self._was_healthy_count - unhealthy_count
        clauses = self._count("node", {"unhealthy": unhealthy_count})
        # A summary does not say which of the unhealthy nodes are connected.
        if clauses and self._modes["LIVE"] + self._modes["DELAYED"] + self._was_healthy_count < self._node_count:
            verb = "node was" if unhealthy_count == 1 else "nodes were"
            clauses = [[Count("unhealthy", unhealthy_count), f" {verb} last reported unhealthy"]]
        if unknown_count:
            start, nouns = "the" if clauses else "The", "node" if unknown_count == 1 else "nodes"
            clauses.append([f"{start} health of ", Count("unknown", unknown_count), f" {nouns} {self._be(1)} unknown"])
        return _join(clauses)

    def list_warnings(self) -> dict[str, Phrase]:
        """Names the sites that are not on schedule."""
        sites = find_absences(self._unreachable_sites).unexpected
        warnings = {domain.id: warning for domain in sites if (warning := self._warn_about(domain))}
        if len(warnings) > MAX_NAMED_SITES:
            start = "" if self._is_complete else "At least "
            warnings = {"": [start, Count("warned", len(warnings)), f" sites {self._be(0)} disconnected or overdue."]}
        if warning := self._warn_about_parent():
            warnings[self._site.domain] = warning
        return warnings

    def _warn_about_parent(self) -> Phrase:
        """Returns a warning if the serving controller's own link is down and not on schedule."""
        site, own_site = self._site, self._own_site
        if own_site is None or self._get_own_mode() != "AUTONOMOUS":
            return []
        if own_site.air_gap.overdue:
            return [f"The sync with {site.parent} is overdue by ", self._age(own_site.air_gap.overdue_time), "."]
        if site.between_syncs:
            return []
        age = self._age(site.unreachable_since_time)
        return [f"{site.domain} has been disconnected from {site.parent} for ", age, "."]

    def _warn_about(self, domain: Domain) -> Phrase:
        """Returns the warning about a site that is not on schedule, unless `describe_sites` says all there is."""
        if domain.controller_revoked:
            return [f"The controller of {domain.id} is revoked."]
        if domain.air_gap.overdue:
            return [f"The sync with {domain.id} {self._be(1)} overdue by ", self._age(domain.air_gap.overdue_time), "."]
        if enum_field_name(domain, "controller_mode") != "AUTONOMOUS":
            return []
        verb = "had" if self._is_past else "has"
        return [f"{domain.id} {verb} been disconnected for ", self._age(domain.unreachable_since_time), "."]

    def _get_own_mode(self) -> str:
        """Returns the mode of the serving controller's link to its parent, or "" if that is open or out of scope."""
        if self._own_site is None:
            return ""
        if self._site.HasField("replay"):
            return "REPLAYING"
        if self._site.HasField("next_sync_time"):
            return "EDGE_CACHED"
        return "AUTONOMOUS" if self._site.HasField("unreachable_since_time") else ""

    def _is_in_site(self, domain: Domain) -> bool:
        return not self._site.domain or self._site.domain in domain.path

    def _date_reports(self) -> Phrase:
        """Says how old the last known reports are. Unless all are equally old, it gives the oldest as a limit."""
        times = (summary.oldest_report_time for summary in self._summaries if summary.last_known_healthy_node_count)
        oldest = self._age(min(times, key=Timestamp.ToSeconds))
        # A report is no newer than the loss of its controller. The times of other offline nodes are not known here.
        has_offline_nodes = bool(self._modes.keys() - {"LIVE", "DELAYED", ""})
        ages = {
            self._age(domain.unreachable_since_time).text
            for domain in self._domains
            if domain.HasField("unreachable_since_time") and domain.HasField("as_of_time")
        }
        is_exact = self._is_complete and not has_offline_nodes and ages == {oldest.text}
        is_limit_implied = self._now_s - oldest.since.seconds < 60
        return ["" if is_exact or is_limit_implied else "up to ", oldest, " earlier" if self._is_past else " ago"]

    def _count(self, noun: str, counts: dict[str, int]) -> list[Phrase]:
        """Returns a clause for each non-zero count. Only the first names the noun: "2 nodes are live", "1 is late"."""
        clauses: list[Phrase] = []
        for state, count in counts.items():
            if count:
                subject = "" if clauses else f" {noun}{'s' * (count != 1)}"
                clauses.append([Count(state, count), f"{subject} {self._be(count)} {state}"])
        return clauses

    def _be(self, count: int) -> str:
        singular, plural = ("was", "were") if self._is_past else ("is", "are")
        return singular if count == 1 else plural

    def _age(self, since: Timestamp) -> Age:
        return Age(since, format_duration_in_words(self._now_s - since.seconds))
