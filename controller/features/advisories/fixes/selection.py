"""Selects each domain's most severe vulnerabilities for attention items. All functions block.

Invariant: an item is not reported as resolved merely because data is missing or more severe items displaced it.

For example, a domain with 23 fixable vulnerabilities gets 20 individual items and one overflow item for the other
three. If the affected nodes then upgrade to a release without an SBOM, the individual items remain, with `is_known` set
to False, until an SBOM, a suppression or a corrected advisory clears them. This design is specific to Souverix.
"""

import functools
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from typing import Final, NamedTuple
from urllib.parse import quote

import numpy as np
import numpy.typing as npt

from controller.features.advisories.matching.lookup import AdvisoryLookup
from controller.features.advisories.matching.matches import WORST_FIRST, MatchedVulnerability
from controller.features.advisories.matching.postings import IntArray
from controller.features.advisories.matching.scan import VulnerabilityFinding, VulnerabilityScan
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


class RecordedItem(NamedTuple):
    """An open item from the log."""

    #: Has the rows of the nodes whose exposure was recorded as unknown.
    nodes: AffectedNodes
    has_affected_nodes: bool
    #: Whether there were too many unknown nodes to record them.
    has_unlisted_nodes: bool


class RecordChanges(NamedTuple):
    """The items that another leader has opened, updated or closed. Closed items are (domain, subject) pairs."""

    updated: list[RecordedItem]
    closed: set[tuple[str, str]]


class OverflowSummary(NamedTuple):
    """Summarizes a domain's vulnerabilities beyond `MAX_ITEMS`, counted once per affected component."""

    number: int
    worst: SeverityLevel


def item_subject(vulnerability: str, component: str) -> str:
    """Returns the attention item subject for a vulnerability in a component, or on hosts if `component` is empty."""
    location = f"components/{component}" if component else "hosts"
    return f"vulnerabilities/{quote(vulnerability, safe=':')}/{location}"


def order_by_severity(item: AffectedNodes) -> tuple[int, str]:
    """Returns a sort key that puts the most severe item first."""
    return WORST_FIRST.index(item.severity.level), item.subject


def needs_attention(vulnerability: MatchedVulnerability) -> bool:
    """Returns whether a vulnerability is present, has a fix, and is not rated unimportant."""
    is_present = vulnerability.status is MatchStatus.AFFECTED
    return is_present and vulnerability.has_fix and vulnerability.severity.level is not SeverityLevel.UNIMPORTANT


class VulnerabilitySelection:
    """The vulnerabilities in a node scan that need attention.

    `previous` is the result of the last pass, if any. The first pass receives `saved` instead, which is the result
    of `iter_unresolved` before the restart. `recorded` adds what this replica has not seen itself.
    `lost_overflow` has the summaries that were computed from a lost feed.
    """

    def __init__(
        self,
        scan: VulnerabilityScan,
        previous: VulnerabilitySelection | None,
        saved: Iterable[AffectedNodes],
        recorded: RecordChanges,
        lost_overflow: Mapping[str, OverflowSummary],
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
        if lost_overflow:
            without_feed = {domain for domain, _ in scan.locations_without_feed()} if scan.feeds else self._domain_codes
            self.overflow |= {domain: lost_overflow[domain] for domain in lost_overflow.keys() & without_feed}
        #: The previously affected nodes whose status is now unknown, keyed by (domain, subject).
        self._unknown: dict[tuple[str, str], AffectedNodes] = {}
        own_items = previous.iter_unresolved() if previous else saved
        self.affected += self._carry_over_unknown(self._merge_recorded(own_items, recorded))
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
        for item, unknown_rows in self.iter_with_unknown_rows():
            yield item._replace(rows=np.union1d(item.rows, unknown_rows))

    def iter_with_unknown_rows(self) -> Iterator[tuple[AffectedNodes, IntArray]]:
        """Yields each unresolved item with the rows of its previously affected nodes that are now unknown."""
        remaining_unknown = dict(self._unknown)
        for item in self.affected:
            if item.is_known:
                unknown = remaining_unknown.pop((item.domain, item.subject), None)
                yield item, unknown.rows if unknown else item.rows[:0]
        for item in remaining_unknown.values():
            yield item, item.rows

    def _merge_recorded(self, own_items: Iterable[AffectedNodes], recorded: RecordChanges) -> Iterable[AffectedNodes]:
        """Applies the log's changes. If an item's nodes are not known, any node of its domain may be one of them."""
        items = {key: item for item in own_items if (key := (item.domain, item.subject)) not in recorded.closed}
        for item, has_affected_nodes, has_unlisted_nodes in recorded.updated:
            key, rows = (item.domain, item.subject), item.rows
            if has_unlisted_nodes or (has_affected_nodes and key not in items and not self._is_present(*key)):
                rows = self._scan.uses.rows[self._domain_of_use == self._domain_codes.get(item.domain, -1)]
            own_item = items.get(key, item)
            items[key] = own_item._replace(rows=np.union1d(own_item.rows, rows))
        return items.values()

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
        scan, uses = self._scan, self._scan.uses
        is_sbom_missing = (uses.documents < 0) | (uses.documents >= scan.matches.documents)
        without_sbom = self._group_by_location([np.flatnonzero(is_sbom_missing)])
        look_up = functools.cache(scan.look_up)
        find_undecided = functools.cache(lambda id_, ecosystems: self._find_undecided_uses(look_up(id_), ecosystems))
        inconclusive = functools.cache(lambda package: self._group_by_location([scan.inconclusive_uses(package)]))
        affected_rows = {(item.domain, item.subject): item.rows for item in self.affected}
        retained_items: dict[str, list[AffectedNodes]] = defaultdict(list)
        for item in previous_items:
            location, key = (item.domain, item.component), (item.domain, item.subject)
            if not len(open_rows := np.setdiff1d(item.rows, affected_rows.get(key, item.rows[:0]))):
                continue
            lookup = look_up(item.vulnerability)
            if lookup.is_retracted or (lookup.advisories and all(entry.is_withdrawn for entry in lookup.advisories)):
                continue
            packages = {was_affected.package for was_affected, _ in item.packages}
            undecided = find_undecided(item.vulnerability, frozenset(map(package_ecosystem, packages)))
            groups = (without_sbom, undecided, *map(inconclusive, packages))
            ids = next((matched.ids for matched in lookup.matched), (item.vulnerability,))
            rows = [
                uses.rows[use_indices]
                for group in groups
                for use_indices in group.get(location, ())
                if not self._is_suppressed(item, ids, use_indices[0])
            ]
            if rows and len(remaining_rows := np.intersect1d(open_rows, np.concatenate(rows))):
                self._unknown[key] = item._replace(rows=remaining_rows, is_known=False, reboot_count=0)
                if not self._is_present(*key):
                    retained_items[item.domain].append(self._unknown[key])
        return [
            retained_item
            for items in retained_items.values()
            for retained_item in sorted(items, key=order_by_severity)[:MAX_ITEMS]
        ]

    def _find_undecided_uses(
        self, lookup: AdvisoryLookup, ecosystems: Iterable[str]
    ) -> dict[tuple[str, str], list[IntArray]]:
        """Returns the (node, SBOM) pairs whose exposure is unknown, as indices grouped by (domain, component)."""
        undecided = [self._scan.list_unjudged_uses(lookup, ecosystems)]
        for matched in lookup.matched:
            verdicts = {id_: entry for id_, entry in matched.verdicts.items() if entry.status is MatchStatus.UNKNOWN}
            findings = self._scan.findings(matched._replace(verdicts=verdicts))
            undecided += (finding.uses for finding in findings if finding.suppression is None)
        return self._group_by_location(undecided)

    def _group_by_location(self, selections: Iterable[IntArray]) -> dict[tuple[str, str], list[IntArray]]:
        """Groups indices into the `SbomUses` table by (domain, component). Each array covers a single location."""
        uses, groups = self._scan.uses, defaultdict(list)
        for use_indexes in selections:
            sorted_uses = use_indexes[uses.location_codes[use_indexes].argsort()]
            codes, starts = np.unique(uses.location_codes[sorted_uses], return_index=True)
            for code, part in zip(codes.tolist(), np.split(sorted_uses, starts)[1:], strict=True):
                groups[uses.locations[code].domain, uses.locations[code].component].append(part)
        return groups

    def _is_suppressed(self, affected_nodes: AffectedNodes, ids: tuple[str, ...], use_index: int) -> bool:
        """Returns whether a vulnerability's `ids` are suppressed for all affected packages in a row of `SbomUses`."""
        uses, suppressions = self._scan.uses, self._scan.suppressions
        product = uses.locations[uses.location_codes[use_index]].product
        return all(
            suppressions.find(affected_nodes.domain, ids, package, product) is not None
            for package, _ in affected_nodes.packages
        )


def _finding_rank(finding: VulnerabilityFinding) -> int:
    """Returns a sort key, most severe first. Within a level, components precede hosts, as a rollout can fix them."""
    level, score = finding.severity
    within_level = (0 if finding.component else _RANKS_PER_LEVEL // 2) + 100 - round(score * 10)
    return WORST_FIRST.index(level) * _RANKS_PER_LEVEL + within_level
