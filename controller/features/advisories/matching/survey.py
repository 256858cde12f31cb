"""Joins the matches with some nodes or a release, and with what is suppressed there.

Which vulnerabilities are present costs one look at each vulnerable component. Nodes are counted only for the
vulnerabilities that somebody asks for.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Final, NamedTuple

import numpy as np

from controller.features.advisories.feeds.store import FeedStore
from controller.features.advisories.matching.gaps import (
    NO_FEEDS,
    Gap,
    gaps_for,
    general_gaps,
    incomplete_for,
)
from controller.features.advisories.matching.lookup import Named, look_up
from controller.features.advisories.matching.matches import Matched, Matches, rated
from controller.features.advisories.matching.postings import Numbers, components_in, documents_with
from controller.features.advisories.matching.uses import Uses, spans
from controller.features.advisories.osv.ecosystems import ECOSYSTEMS
from controller.features.advisories.osv.evaluation import Status, Verdict
from controller.features.advisories.osv.severity import Severity
from controller.features.advisories.vex.suppressions import Suppressions
from controller.features.supply.sboms.exposure import (
    INVALID,
    NO_SBOM,
    NOT_MEASURED,
    NOT_READ,
    RANK,
    RANKED,
    Ranks,
)
from controller.features.supply.sboms.purls import Package
from controller.features.supply.sboms.sbom import Component
from controller.features.supply.sboms.store import Bits, SbomStore
from souverix.v1 import advisory_feed_pb2, artifact_pb2, vex_pb2, vulnerability_pb2

_WITHOUT_DOCUMENT: Final = {
    NO_SBOM: Gap(artifact_pb2.EXPOSURE_UNKNOWN_NO_SBOM, "no SBOM"),
    NOT_READ: Gap(artifact_pb2.EXPOSURE_UNKNOWN_NOT_READ, "the SBOM is not read here yet"),
    INVALID: Gap(artifact_pb2.EXPOSURE_UNKNOWN_INVALID_SBOM, "the SBOM is invalid"),
    NOT_MEASURED: Gap(artifact_pb2.EXPOSURE_UNKNOWN_NOT_MEASURED, "a component is not measured"),
}
_NOT_MATCHED: Final = Gap(artifact_pb2.EXPOSURE_UNKNOWN_NOT_READ, "the SBOM is not matched yet")


class Stores(NamedTuple):
    """What was matched."""

    feeds: FeedStore
    sboms: SbomStore


@dataclass(frozen=True, slots=True, eq=False)
class Finding:
    """A vulnerability in one version of a package, on hosts or in one release."""

    #: The component, and artifact and version of its release. All empty for hosts.
    component: str
    artifact: str
    version: str
    package: Component
    verdict: Verdict
    suppression: vex_pb2.Suppression | None
    #: Indices into the survey's uses.
    uses: Numbers

    @property
    def is_affected(self) -> bool:
        """False: it cannot be decided. A suppression does not change this."""
        return self.verdict.status is Status.AFFECTED

    @property
    def fixed_version(self) -> str:
        """Empty if no fix is known."""
        return self.verdict.fixed_version

    @property
    def severity(self) -> Severity:
        """How severe the vulnerability is in this package."""
        return self.verdict.severity

    @property
    def purl(self) -> str:
        """The package URL, with the installed version."""
        return self.package.package.purl(self.package.version, self.package.distro_release)

    @property
    def exposure(self) -> artifact_pb2.Exposure:
        """AFFECTED, UNKNOWN_VERSION or SUPPRESSED."""
        if self.suppression is not None:
            return artifact_pb2.EXPOSURE_SUPPRESSED
        if self.is_affected:
            return artifact_pb2.EXPOSURE_AFFECTED
        return artifact_pb2.EXPOSURE_UNKNOWN_VERSION


@dataclass(frozen=True, eq=False)
class Survey:
    """Some nodes or one release, at one moment. It never changes. Its methods block, so call them in a thread."""

    #: None: the controller has no feed.
    stores: Stores | None
    matches: Matches
    #: The feeds as they were matched.
    feeds: Sequence[advisory_feed_pb2.Feed]
    suppressions: Suppressions
    uses: Uses
    #: False: newer advisories or SBOMs were not matched in time.
    is_current: bool = True

    def vulnerabilities(self) -> list[Matched]:
        """Returns those with a finding here, worst first. Each is rated by these findings alone."""
        everywhere = self.matches.vulnerabilities.values()
        vulnerable = set[int]()
        for matched in everywhere:
            vulnerable.update(matched.verdicts)
        present, found = self._present(vulnerable), []
        for matched in everywhere:
            if present.isdisjoint(matched.verdicts):
                continue
            is_mentioned = self.suppressions.mentions(matched.ids)
            if not is_mentioned and present.issuperset(matched.verdicts):
                found.append(matched)
                continue
            verdicts = {id_: each for id_, each in matched.verdicts.items() if id_ in present}
            counted: Iterable[Verdict] = verdicts.values()
            if is_mentioned:
                findings = self.findings(matched._replace(verdicts=verdicts))
                counted = [each.verdict for each in findings if each.suppression is None]
            found.append(rated(matched.ids, matched.summary, verdicts, counted))
        return sorted(found, key=lambda each: each.order)

    def findings(self, matched: Matched) -> list[Finding]:
        """Returns the findings of a vulnerability here, including suppressed ones."""
        findings, is_mentioned = [], self.suppressions.mentions(matched.ids)
        for id_, verdict in matched.verdicts.items():
            package, uses = self.matches.components[id_], self._uses_with([id_])
            codes = self.uses.place_codes[uses]
            groups, suppressions = defaultdict(list), {}
            for code in np.flatnonzero(np.bincount(codes)).tolist():
                domain, product, component, artifact, version, _ = self.uses.places[code]
                suppression = None
                if is_mentioned:
                    suppression = self.suppressions.of(domain, matched.ids, package, product)
                key = (component, artifact, version, suppression.source if suppression else "")
                groups[key].append(code)
                suppressions[key] = suppression
            for key, places in groups.items():
                own = uses if len(groups) == 1 else uses[np.isin(codes, places)]
                findings.append(Finding(*key[:3], package, verdict, suppressions[key], own))
        return findings

    def nodes(self, findings: Iterable[Finding]) -> int:
        """Returns how many nodes have one of some findings."""
        return self._count_nodes(each.uses for each in findings)

    def nodes_by_domain(self, findings: Iterable[Finding]) -> dict[str, int]:
        """Returns how many nodes of each domain have one of some findings."""
        place_of = np.full(self._row_count, -1)
        for each in findings if self.uses.nodes else ():
            place_of[self.uses.rows[each.uses]] = self.uses.place_codes[each.uses]
        by_place, counts = np.bincount(place_of[place_of >= 0]), defaultdict[str, int](int)
        for code in np.flatnonzero(by_place).tolist():
            counts[self.uses.places[code].domain] += by_place.item(code)
        return dict(counts)

    def gaps(self) -> list[vulnerability_pb2.CoverageGap]:
        """Returns why there may be more vulnerabilities here, those with the most nodes first."""
        gaps = [
            vulnerability_pb2.CoverageGap(**gap._asdict(), nodes=self._count_nodes([uses]))
            for gap, uses in self._gaps.items()
        ]
        return sorted(gaps, key=lambda each: (-each.nodes, each.reason))

    def unknown_nodes(self) -> int:
        """Returns how many nodes a gap concerns."""
        return self._count_nodes(self._gaps.values())

    def unread(self) -> set[tuple[str, str]]:
        """Returns domain and component wherever an SBOM is not read or not matched yet."""
        documents = self.uses.documents
        return self._places_of((documents == NOT_READ) | (documents >= self.matches.documents))

    def without_feed(self) -> set[tuple[str, str]]:
        """Returns domain and component wherever an SBOM has packages whose whole feed may still arrive."""
        whole = {each.ecosystem for each in self.feeds if each.HasField("content_time")}
        missing = ECOSYSTEMS.keys() - whole
        lacking = (uses for gap, uses in self._gaps.items() if gap.ecosystem in missing)
        return {place for uses in lacking for place in self._places_of(uses)}

    def silent_about(self, package: Package) -> Numbers:
        """Returns the uses whose SBOM neither lists a package, nor rules it out."""
        uses = self._matched_uses
        uses = uses[incomplete_for(self.matches, package.type)[self.uses.documents[uses]]]
        if not len(uses):
            return uses
        return uses[~np.isin(uses, self._uses_with(self._by_package[package]))]

    def look_up(self, id_: str) -> Named:
        """Returns what the id of a vulnerability or of an advisory names."""
        return look_up(self.stores.feeds, self.matches, id_) if self.stores else Named()

    def exposure(self, id_: str) -> artifact_pb2.Exposure:
        """Returns the worst exposure to a vulnerability here."""
        named = self.look_up(id_)
        findings = (each for matched in named.matched for each in self.findings(matched))
        return RANKED[self.ranks(named, findings).max(initial=0)]

    def ranks(self, named: Named, findings: Iterable[Finding]) -> Ranks:
        """Returns for each use the rank of its exposure to what an id names, given the findings of that."""
        ranks = np.zeros(len(self.uses.rows), np.int8)
        if not named.names:
            return ranks + RANK[artifact_pb2.EXPOSURE_UNKNOWN_NO_FEED]
        if not named.is_matched:
            ranks += RANK[_NOT_MATCHED.exposure]

        def raise_to(exposure: artifact_pb2.Exposure, uses: Numbers | Bits) -> None:
            ranks[uses] = np.maximum(ranks[uses], RANK[exposure])

        ecosystems = {key.ecosystem for key in named.packages}
        for gap, uses in self._by_use(gaps_for(self.matches, self.feeds, ecosystems)):
            raise_to(gap.exposure, uses)
        # A component that has only a name may be the package.
        names = {n for _, name in named.packages for n in (name, re.split("[/:]", name)[-1])}
        if alike := [id_ for name in names for id_ in self.matches.unidentified.get(name, ())]:
            raise_to(artifact_pb2.EXPOSURE_UNKNOWN_VERSION, self._uses_with(alike))
        for finding in findings:
            raise_to(finding.exposure, finding.uses)
        return ranks

    @cached_property
    def _by_package(self) -> defaultdict[Package, list[int]]:
        ids = defaultdict(list)
        for id_, component in self.matches.components.items():
            ids[component.package].append(id_)
        return ids

    @cached_property
    def _row_count(self) -> int:
        return int(self.uses.rows.max(initial=0)) + 1

    @cached_property
    def _matched_uses(self) -> Numbers:
        documents = self.uses.documents
        return np.flatnonzero((documents >= 0) & (documents < self.matches.documents))

    @cached_property
    def _by_document(self) -> tuple[Numbers, Numbers]:
        """The matched uses in the order of their documents, and where those of each document start."""
        documents = self.uses.documents[self._matched_uses]
        counts = np.bincount(documents, minlength=self.matches.documents)
        return self._matched_uses[documents.argsort()], np.append(0, counts.cumsum())

    @cached_property
    def _gaps(self) -> dict[Gap, Bits]:
        if self.stores is None:
            return {NO_FEEDS: np.ones(len(self.uses.rows), np.bool_)}
        gaps: dict[Gap, Bits] = {}
        for gap, uses in self._by_use(general_gaps(self.matches, self.feeds)):
            if uses.any():
                gaps[gap] = gaps.get(gap, uses) | uses
        return gaps

    def _by_use(self, gaps: Iterable[tuple[Gap, Bits]]) -> Iterator[tuple[Gap, Bits]]:
        """Converts gaps of documents to gaps of uses, and adds those of the uses without a matched document."""
        documents, count = self.uses.documents, self.matches.documents
        for value, gap in _WITHOUT_DOCUMENT.items():
            yield gap, documents == value
        yield _NOT_MATCHED, documents >= count
        clipped = documents.clip(-1, count)  # Both bounds index the appended value.
        for gap, concerned in gaps:
            yield gap, np.append(concerned, False)[clipped]

    def _places_of(self, uses: Bits) -> set[tuple[str, str]]:
        places, codes = self.uses.places, np.unique(self.uses.place_codes[uses]).tolist()
        return {(places[code].domain, places[code].component) for code in codes}

    def _present(self, components: set[int]) -> set[int]:
        documents = self.uses.documents[self._matched_uses]
        return components_in(self.stores.sboms, components, documents) if self.stores else set()

    def _uses_with(self, components: Sequence[int]) -> Numbers:
        ordered, starts = self._by_document
        if self.stores is None or not len(ordered):
            return ordered
        first, last = self.uses.documents[ordered[[0, -1]]].tolist()
        documents = documents_with(self.stores.sboms, components, first, last + 1)
        return ordered[spans(starts, first + np.flatnonzero(documents))]

    def _count_nodes(self, selections: Iterable[Numbers | Bits]) -> int:
        has_any = np.zeros(self._row_count, np.bool_)
        for uses in selections if self.uses.nodes else ():
            has_any[self.uses.rows[uses]] = True
        return int(np.count_nonzero(has_any))
