"""Selects each domain's most severe vulnerabilities for attention items. All functions block.

Invariant: an item is not reported as resolved merely because data is missing or more severe items displaced it.

For example, a domain with 23 fixable vulnerabilities gets 20 individual items and one overflow item for the other
three. If the affected nodes then upgrade to a release without an SBOM, the individual items remain, with `is_known` set
to False, until an SBOM, a suppression or a corrected advisory clears them. This design is specific to Souverix.
"""

import functools
from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple
from urllib.parse import quote

import numpy as np
import numpy.typing as npt

from controller.features.advisories.matching.matches import WORST_FIRST, MatchedVulnerability
from controller.features.advisories.matching.postings import IntArray
from controller.features.advisories.matching.scan import VulnerabilityFinding, VulnerabilityScan
from controller.features.advisories.osv.builds import identify_build
from controller.features.advisories.osv.ecosystems import package_ecosystem
from controller.features.advisories.osv.evaluation import MatchStatus
from controller.features.advisories.osv.severity import SeverityLevel, SeverityRating
from controller.features.supply.sboms.component import SbomComponent

#: Maximum number of individual items per domain. One outdated host can have hundreds of vulnerabilities, which would
#: crowd out all other attention items.
MAX_ITEMS: Final = 20

#: The subject of the overflow item, which summarizes the remaining vulnerabilities.
OVERFLOW_SUBJECT: Final = "vulnerabilities/others"

#: The number of ranks per severity level, and the rank of a vulnerability that is absent from a domain.
_RANKS_PER_LEVEL: Final = 256
_ABSENT_RANK: Final = _RANKS_PER_LEVEL * len(WORST_FIRST)


class AffectedNodes(NamedTuple):
    """The nodes of one domain that have a vulnerability in one component."""

    domain: str
    vulnerability: str
    #: Empty if the vulnerability is in the host OS.
    component: str
    severity: SeverityRating
    rows: IntArray
    #: The affected versions of the component.
    versions: frozenset[str]
    #: Pairs of installed package and fixed version.
    packages: frozenset[tuple[SbomComponent, str]]
    #: False if the nodes were affected earlier and their current status is unknown.
    is_known: bool = True
    #: The number of nodes that have installed a fixed kernel, but are not running it yet.
    reboot_count: int = 0

    @property
    def subject(self) -> str:
        """The subject of the corresponding attention item."""
        return item_subject(self.vulnerability, self.component)


class OverflowSummary(NamedTuple):
    """Summarizes a domain's vulnerabilities beyond `MAX_ITEMS`, counted once per affected component."""

    number: int
    worst: SeverityLevel


def item_subject(vulnerability: str, component: str) -> str:
    """Returns the attention item subject for a vulnerability in a component, or on hosts if `component` is empty."""
    location = f"components/{component}" if component else "hosts"
    return f"vulnerabilities/{quote(vulnerability, safe=':')}/{location}"


def needs_attention(vulnerability: MatchedVulnerability) -> bool:
    """Returns whether a vulnerability is present, has a fix, and is not rated unimportant."""
    is_present = vulnerability.status is MatchStatus.AFFECTED
    return is_present and vulnerability.has_fix and vulnerability.severity.level is not SeverityLevel.UNIMPORTANT


class VulnerabilitySelection:
    """The vulnerabilities in a node scan that need attention.

    `previous` is the result of the last pass, if any. The first pass receives `saved` instead, which is the result
    of `iter_unresolved` before the restart.
    """

    def __init__(
        self, scan: VulnerabilityScan, previous: VulnerabilitySelection | None, saved: Iterable[AffectedNodes] = ()
    ) -> None:
        self._scan = scan
        locations = scan.uses.locations
        self._domain_codes = {
            name: code for code, name in enumerate(dict.fromkeys(entry.domain for entry in locations))
        }
        domain_codes = np.array([self._domain_codes[location.domain] for location in locations], np.int64)
        self._domain_of_use = domain_codes[scan.uses.location_codes]
        #: Maps an item subject to its rank in each domain. Ranks vary because distributions rate differently.
        self._ranks: dict[str, npt.NDArray[np.int16]] = {}
        self.overflow: dict[str, OverflowSummary] = {}
        self.affected = list(self._select_most_severe())
        #: The previously affected nodes whose status is now unknown, keyed by (domain, subject).
        self._unknown: dict[tuple[str, str], AffectedNodes] = {}
        #: The previous items that cannot be evaluated until a lost feed returns. They are not shown.
        self._without_feed: list[AffectedNodes] = []
        self.affected += self._carry_over_unknown(previous.iter_unresolved() if previous else saved)
        #: The (domain, component) pairs that have been waiting for an SBOM or feed ever since startup. `_once_shown`
        #: tracks the items raised for them in the meantime.
        self._pending_since_startup: set[tuple[str, str]] = (
            scan.locations_with_pending_sbom() | scan.locations_without_feed()
        )
        self._shown_keys = {(item.domain, item.subject) for item in self.affected}
        self._shown_keys |= {(domain, OVERFLOW_SUBJECT) for domain in self.overflow}
        self._once_shown: set[tuple[str, str]] = set(self._shown_keys)
        if previous is not None:
            self._pending_since_startup &= previous._pending_since_startup
            self._once_shown |= {key for key in previous._once_shown if self._is_pending(*key)}

    def may_exist(self, domain: str, subject: str) -> bool:
        """Returns whether an item's cause may persist, even if the item was displaced or predates this process."""
        key = (domain, subject)
        if self._is_present(domain, subject) or key in self._shown_keys or key in self._unknown:
            return True
        return key not in self._once_shown and self._is_pending(domain, subject)

    def iter_unresolved(self) -> Iterator[AffectedNodes]:
        """Yields the items that the next pass must check, each with both its affected nodes and its unknown nodes."""
        remaining_unknown = dict(self._unknown)
        for item in self.affected:
            if item.is_known:
                unknown = remaining_unknown.pop((item.domain, item.subject), None)
                yield item._replace(rows=np.append(item.rows, unknown.rows)) if unknown else item
        yield from remaining_unknown.values()
        yield from self._without_feed

    def _is_present(self, domain: str, subject: str) -> bool:
        """Returns whether the vulnerability identified by an attention item's subject affects the domain."""
        ranks, code = self._ranks.get(subject), self._domain_codes.get(domain)
        return ranks is not None and code is not None and bool(ranks[code] < _ABSENT_RANK)

    def _is_pending(self, domain: str, subject: str) -> bool:
        """Returns whether the SBOM or feed needed to evaluate an attention item has been missing since startup."""
        if subject == OVERFLOW_SUBJECT:
            return any(pending_domain == domain for pending_domain, _ in self._pending_since_startup)
        return (domain, subject.partition("/components/")[2]) in self._pending_since_startup

    def _select_most_severe(self) -> Iterator[AffectedNodes]:
        """Yields each domain's `MAX_ITEMS` most severe vulnerabilities, and summarizes the rest in `overflow`."""
        causes = []
        for vulnerability in filter(needs_attention, self._scan.vulnerabilities()):
            for component, findings in self._fixable_by_component(vulnerability).items():
                ranks = np.full(len(self._domain_codes), _ABSENT_RANK, np.int16)
                for finding in sorted(findings, key=_finding_rank, reverse=True):
                    ranks[self._domain_of_use[finding.uses]] = _finding_rank(finding)
                self._ranks[subject := item_subject(vulnerability.id, component)] = ranks
                causes.append((subject, vulnerability, component))
        # Break ties independently of other domains, so that all controllers select the same items.
        causes.sort(key=lambda cause: cause[0], reverse=True)
        rank_matrix = np.array([self._ranks[subject] for subject, _, _ in causes])
        domains_by_cause = defaultdict(list)
        for domain, code in self._domain_codes.items() if causes else ():
            ranks = rank_matrix[:, code]
            order = ranks.argsort(kind="stable")[: np.count_nonzero(ranks < _ABSENT_RANK)]
            for index in order[:MAX_ITEMS].tolist():
                domains_by_cause[index].append(domain)
            if len(overflow := order[MAX_ITEMS:]):
                self.overflow[domain] = OverflowSummary(
                    len(overflow), WORST_FIRST[ranks[overflow[0]] // _RANKS_PER_LEVEL]
                )
        for index, domains in domains_by_cause.items():
            _, vulnerability, component = causes[index]
            yield from self._collect_affected_nodes(vulnerability, component, domains)

    def _fixable_by_component(self, vulnerability: MatchedVulnerability) -> dict[str, list[VulnerabilityFinding]]:
        by_component = defaultdict(list)
        for finding in self._scan.findings(vulnerability):
            is_active = finding.is_affected and finding.suppression is None
            if is_active and finding.fixed_version and finding.severity.level is not SeverityLevel.UNIMPORTANT:
                by_component[finding.component].append(finding)
        return by_component

    def _collect_affected_nodes(
        self, vulnerability: MatchedVulnerability, component: str, domains: Iterable[str]
    ) -> Iterator[AffectedNodes]:
        """Yields, for each domain, the nodes that have the vulnerability in `component`."""
        rows: dict[int, dict[VulnerabilityFinding, IntArray]] = defaultdict(dict)
        for finding in self._fixable_by_component(vulnerability)[component]:
            uses = finding.uses[self._domain_of_use[finding.uses].argsort()]
            codes, starts = np.unique(self._domain_of_use[uses], return_index=True)
            parts = np.split(self._scan.uses.rows[uses], starts[1:])
            for code, part in zip(codes.tolist(), parts, strict=True):
                rows[code][finding] = part
        for domain in domains:
            rows_by_finding = rows[self._domain_codes[domain]]
            yield AffectedNodes(
                domain,
                vulnerability.id,
                component,
                min(rows_by_finding, key=_finding_rank).severity,
                np.unique(np.concatenate(list(rows_by_finding.values()))),
                frozenset(match.version for match in rows_by_finding),
                frozenset((match.package, match.fixed_version) for match in rows_by_finding),
                reboot_count=sum(
                    len(part) for match, part in rows_by_finding.items() if match.verdict.is_fix_installed
                ),
            )

    def _carry_over_unknown(self, previous_items: Iterable[AffectedNodes]) -> list[AffectedNodes]:
        """Records the previously affected nodes whose status is now unknown.

        Returns the previous items that remain open only because of such nodes.
        """
        uses, matches = self._scan.uses, self._scan.matches
        is_sbom_missing = (uses.documents < 0) | (uses.documents >= matches.documents)
        without_sbom = self._group_by_location([np.flatnonzero(is_sbom_missing)])
        find_undecided = functools.cache(self._find_undecided_uses)
        inconclusive = functools.cache(lambda package: self._group_by_location([self._scan.inconclusive_uses(package)]))
        switched = functools.cache(lambda origin: self._group_by_location([self._scan.list_uses_after_switch(*origin)]))
        retained_items: dict[str, list[AffectedNodes]] = defaultdict(list)
        complete_feeds = {feed.ecosystem for feed in self._scan.feeds if feed.HasField("content_time")}
        for item in previous_items:
            if (vulnerability := matches.vulnerabilities.get(item.vulnerability)) is None:
                # The advisories were withdrawn or corrected, unless their feed is missing.
                if any(package_ecosystem(package.package) not in complete_feeds for package, _ in item.packages):
                    self._without_feed.append(item)
                continue
            location, key = (item.domain, item.component), (item.domain, item.subject)
            unknown_uses = [*without_sbom.get(location, ()), *find_undecided(vulnerability.id).get(location, ())]
            for package in {was_affected.package for was_affected, _ in item.packages}:
                unknown_uses += inconclusive(package).get(location, ())
            builds = (identify_build(was_affected) for was_affected, _ in item.packages)
            for origin in {(build.key.ecosystem, build.release) for build in builds if build and build.release}:
                unknown_uses += switched(origin).get(location, ())
            rows = [
                uses.rows[use_indices]
                for use_indices in unknown_uses
                if not self._is_suppressed(item, vulnerability, use_indices[0])
            ]
            if not rows:
                continue
            if len(remaining_rows := np.intersect1d(item.rows, np.concatenate(rows))):
                self._unknown[key] = item._replace(rows=remaining_rows, is_known=False, reboot_count=0)
                if not self._is_present(*key):
                    retained_items[item.domain].append(self._unknown[key])
        return [retained_item for items in retained_items.values() for retained_item in items[:MAX_ITEMS]]

    def _find_undecided_uses(self, vulnerability: str) -> dict[tuple[str, str], list[IntArray]]:
        """Returns the (node, SBOM) pairs whose exposure is unknown, as indices grouped by (domain, component)."""
        matched = self._scan.matches.vulnerabilities[vulnerability]
        verdicts = {id_: verdict for id_, verdict in matched.verdicts.items() if verdict.status is MatchStatus.UNKNOWN}
        findings = self._scan.findings(matched._replace(verdicts=verdicts))
        undecided = [finding.uses for finding in findings if finding.suppression is None]
        builds = (identify_build(self._scan.matches.components[id_]) for id_ in matched.verdicts)
        uncovered = self._scan.uncovered_uses(build.key for build in builds if build)
        return self._group_by_location([*undecided, uncovered])

    def _group_by_location(self, selections: Iterable[IntArray]) -> dict[tuple[str, str], list[IntArray]]:
        """Groups indices into the `SbomUses` table by (domain, component). Each array covers a single location."""
        uses, groups = self._scan.uses, defaultdict(list)
        for use_indexes in selections:
            sorted_uses = use_indexes[uses.location_codes[use_indexes].argsort()]
            codes, starts = np.unique(uses.location_codes[sorted_uses], return_index=True)
            for code, part in zip(codes.tolist(), np.split(sorted_uses, starts)[1:], strict=True):
                groups[uses.locations[code].domain, uses.locations[code].component].append(part)
        return groups

    def _is_suppressed(
        self, affected_nodes: AffectedNodes, vulnerability: MatchedVulnerability, use_index: int
    ) -> bool:
        """Returns whether the vulnerability is suppressed for all affected packages in row `use_index`
        of `SbomUses`.
        """
        uses, suppressions = self._scan.uses, self._scan.suppressions
        product = uses.locations[uses.location_codes[use_index]].product
        return all(
            suppressions.find(affected_nodes.domain, vulnerability.ids, package, product) is not None
            for package, _ in affected_nodes.packages
        )


def _finding_rank(finding: VulnerabilityFinding) -> int:
    """Returns a sort key, most severe first. Within a level, components precede hosts, as a rollout can fix them."""
    level, score = finding.severity
    within_level = (0 if finding.component else _RANKS_PER_LEVEL // 2) + 100 - round(score * 10)
    return WORST_FIRST.index(level) * _RANKS_PER_LEVEL + within_level
