"""A scan applies the advisory matches and suppressions to a set of nodes or to a single release.

Listing the vulnerabilities takes one index lookup per vulnerable component. Affected nodes are counted only for the
vulnerabilities that a caller requests. See `uses.py` for the term "SBOM use".
"""

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Final, NamedTuple

import numpy as np

from controller.features.advisories.feeds.store import FeedStore
from controller.features.advisories.matching.gaps import (
    NO_FEEDS,
    Gap,
    VulnerabilityCoverage,
    general_gaps,
    incomplete_sboms,
    iter_build_gaps,
)
from controller.features.advisories.matching.lookup import AdvisoryLookup, look_up
from controller.features.advisories.matching.matches import MatchedVulnerability, Matches, rate_vulnerability
from controller.features.advisories.matching.postings import IntArray, components_in, documents_with
from controller.features.advisories.matching.uses import SbomUses, concatenate_ranges
from controller.features.advisories.osv.builds import UncoveredBuild, UncoveredReason
from controller.features.advisories.osv.ecosystems import ECOSYSTEMS
from controller.features.advisories.osv.evaluation import MatchStatus, MatchVerdict, covers_only_earlier_releases
from controller.features.advisories.osv.severity import SeverityRating
from controller.features.advisories.vex.suppressions import Suppressions
from controller.features.supply.sboms.component import SbomComponent
from controller.features.supply.sboms.exposure import (
    EXPOSURES_BY_RANK,
    INVALID,
    NO_SBOM,
    NOT_MEASURED,
    NOT_READ,
    RANK,
    Ranks,
)
from controller.features.supply.sboms.purls import Package
from controller.features.supply.sboms.sbom import Dependents
from controller.features.supply.sboms.store import BoolMask, SbomStore
from souverix.v1 import advisory_feed_pb2, artifact_pb2, vex_pb2, vulnerability_pb2

_WITHOUT_DOCUMENT: Final = {
    NO_SBOM: Gap(artifact_pb2.EXPOSURE_UNKNOWN_NO_SBOM, "no SBOM"),
    NOT_READ: Gap(artifact_pb2.EXPOSURE_UNKNOWN_NOT_READ, "the SBOM has not been received or indexed yet"),
    INVALID: Gap(artifact_pb2.EXPOSURE_UNKNOWN_INVALID_SBOM, "the SBOM is invalid"),
    NOT_MEASURED: Gap(artifact_pb2.EXPOSURE_UNKNOWN_NOT_MEASURED, "a component has not been measured"),
}
_NOT_MATCHED: Final = Gap(
    artifact_pb2.EXPOSURE_UNKNOWN_NOT_READ, "the SBOM has not been matched against advisories yet"
)
_UNKNOWN_ID: Final = Gap(artifact_pb2.EXPOSURE_UNKNOWN_NO_FEED, "the ID is not in any feed on this controller")
_SAME_NAME: Final = Gap(
    artifact_pb2.EXPOSURE_UNKNOWN_VERSION, "an unidentified component has the same name as the vulnerable package"
)

#: Maps each coverage gap to a mask of the (node, SBOM) pairs that it affects.
GapMasks = dict[Gap, BoolMask]


class MatchStores(NamedTuple):
    """The feed store and SBOM index that the matches were computed from."""

    feeds: FeedStore
    sboms: SbomStore


@dataclass(frozen=True, slots=True, eq=False)
class VulnerabilityFinding:
    """A vulnerability in one version of a package, on hosts or in one release."""

    #: The release's component, artifact and version. All are empty for a host finding.
    component: str
    artifact: str
    version: str
    package: SbomComponent
    verdict: MatchVerdict
    suppression: vex_pb2.Suppression | None
    #: Indices into the scan's uses.
    uses: IntArray

    @property
    def is_affected(self) -> bool:
        """True if the package is known to be affected, and False if undecided. Ignores suppressions."""
        return self.verdict.status is MatchStatus.AFFECTED

    @property
    def fixed_version(self) -> str:
        """The version that fixes the vulnerability, or an empty string if no fix is known."""
        return self.verdict.fixed_version

    @property
    def severity(self) -> SeverityRating:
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
class VulnerabilityScan:
    """An immutable snapshot of the vulnerabilities of a set of nodes or a release.

    Methods block, so call them in a worker thread.
    """

    #: None if the controller has no feeds.
    stores: MatchStores | None
    matches: Matches
    #: The feeds at the time of matching.
    feeds: Sequence[advisory_feed_pb2.Feed]
    suppressions: Suppressions
    uses: SbomUses
    #: False if newer advisories or SBOMs are still being matched.
    is_current: bool = True
    #: Keyed by SBOM digest.
    _dependents_cache: dict[str, Dependents] = field(default_factory=dict, init=False)

    def vulnerabilities(self) -> list[MatchedVulnerability]:
        """Returns the vulnerabilities present, most severe first, rated only by their findings in this scan."""
        all_matches = self.matches.vulnerabilities.values()
        vulnerable_ids = set[int]()
        for matched in all_matches:
            vulnerable_ids.update(matched.verdicts)
        present_ids, results = self._present_components(vulnerable_ids), []
        for matched in all_matches:
            if present_ids.isdisjoint(matched.verdicts):
                continue
            may_be_suppressed = self.suppressions.mentions(matched.ids)
            if not may_be_suppressed and present_ids.issuperset(matched.verdicts):
                results.append(matched)
                continue
            verdicts = {id_: verdict for id_, verdict in matched.verdicts.items() if id_ in present_ids}
            unsuppressed_verdicts: Iterable[MatchVerdict] = verdicts.values()
            if may_be_suppressed:
                findings = self.findings(matched._replace(verdicts=verdicts))
                unsuppressed_verdicts = [finding.verdict for finding in findings if finding.suppression is None]
            results.append(rate_vulnerability(matched.ids, matched.summary, verdicts, unsuppressed_verdicts))
        return sorted(results, key=lambda vulnerability: vulnerability.order)

    def findings(self, vulnerability: MatchedVulnerability) -> list[VulnerabilityFinding]:
        """Returns a vulnerability's findings in this scan, including suppressed findings."""
        findings, may_be_suppressed = [], self.suppressions.mentions(vulnerability.ids)
        for component_id, verdict in vulnerability.verdicts.items():
            package, uses = self.matches.components[component_id], self._uses_with([component_id])
            codes = self.uses.location_codes[uses]
            groups, suppressions = defaultdict(list), {}
            # Many domains run the same release, and a document can have hundreds of statements per vulnerability.
            cache: dict[object, vex_pb2.Suppression | None] = {}
            for code in np.flatnonzero(np.bincount(codes)).tolist():
                domain, product, component, artifact, version, sbom_digest = self.uses.locations[code]
                suppression = None
                if may_be_suppressed:
                    sources = self.suppressions.list_sources(domain, vulnerability.ids)
                    if (inputs := (sources, product, sbom_digest)) not in cache:
                        dependents = self._load_dependents(sbom_digest)
                        cache[inputs] = self.suppressions.find(domain, vulnerability.ids, package, product, dependents)
                    suppression = cache[inputs]
                key = (component, artifact, version, suppression.source if suppression else "")
                groups[key].append(code)
                suppressions[key] = suppression
            for key, group_codes in groups.items():
                group_uses = uses if len(groups) == 1 else uses[np.isin(codes, group_codes)]
                findings.append(VulnerabilityFinding(*key[:3], package, verdict, suppressions[key], group_uses))
        return _merge_architectures(findings)

    def matches_any_statement(self, statements: Suppressions, domain: str) -> bool:
        """Returns whether any VEX statement in effect in `domain` applies to a finding in this scan."""
        for vulnerability in self.matches.vulnerabilities.values():
            if not statements.mentions(ids := vulnerability.ids):
                continue
            for component_id in vulnerability.verdicts:
                package = self.matches.components[component_id]
                codes = np.unique(self.uses.location_codes[self._uses_with([component_id])])
                locations = (self.uses.locations[code] for code in codes.tolist())
                for product, digest in {(entry.product, entry.sbom_digest) for entry in locations}:
                    if statements.find_statement(domain, ids, package, product, self._load_dependents(digest)):
                        return True
        return False

    def count_nodes(self, findings: Iterable[VulnerabilityFinding]) -> int:
        """Returns the number of nodes that have any of the findings."""
        return self._count_nodes(finding.uses for finding in findings)

    def gaps(self, masks: GapMasks | None = None) -> list[vulnerability_pb2.CoverageGap]:
        """Returns the coverage gaps in `masks`, or by default all gaps, sorted by descending node count."""
        gaps = [
            vulnerability_pb2.CoverageGap(**self._name_components(gap, uses)._asdict(), nodes=self._count_nodes([uses]))
            for gap, uses in (self._gaps if masks is None else masks).items()
        ]
        return sorted(gaps, key=lambda gap: (-gap.nodes, gap.reason))

    def list_unidentified_names(self) -> list[str]:
        """Returns the sorted names of the components that cannot be looked up in any feed."""
        names = {id_: name for name, ids in self.matches.unidentified.items() for id_ in ids}
        return sorted({names[id_] for id_ in self._present_components(set(names))})

    def count_unknown_nodes(self, masks: GapMasks | None = None) -> int:
        """Returns the number of nodes with a coverage gap in `masks`, or by default with any gap."""
        return self._count_nodes((self._gaps if masks is None else masks).values())

    def locations_with_pending_sbom(self) -> set[tuple[str, str]]:
        """Returns the (domain, component) pairs whose SBOM has not been indexed or matched yet."""
        documents = self.uses.documents
        return self._distinct_locations((documents == NOT_READ) | (documents >= self.matches.documents))

    def locations_without_feed(self) -> set[tuple[str, str]]:
        """Returns the (domain, component) pairs that use a supported ecosystem without a complete feed."""
        complete_feeds = {feed.ecosystem for feed in self.feeds if feed.HasField("content_time")}
        missing_ecosystems = ECOSYSTEMS.keys() - complete_feeds
        uncovered_uses = (uses for gap, uses in self._gaps.items() if gap.ecosystem in missing_ecosystems)
        return {location for uses in uncovered_uses for location in self._distinct_locations(uses)}

    def inconclusive_uses(self, package: Package) -> IntArray:
        """Returns the (node, SBOM) pairs whose SBOM does not list `package` but may be incomplete, as indices."""
        uses = self._matched_uses
        uses = uses[incomplete_sboms(self.matches, package.type)[self.uses.documents[uses]]]
        if not len(uses):
            return uses
        return uses[~np.isin(uses, self._uses_with(self._by_package[package]))]

    def list_unjudged_uses(self, lookup: AdvisoryLookup, ecosystems: Iterable[str]) -> IntArray:
        """Returns the (node, SBOM) pairs for which the feeds cannot show that a vulnerability has gone, as indices.

        `ecosystems` are those in which the vulnerability was found. Unlike `find_gaps`, this ignores all others.
        """
        coverage = VulnerabilityCoverage(self.matches, self.feeds, lookup.advisories)
        if not (lookup.names and lookup.is_matched and coverage.is_understood):
            return np.arange(len(self.uses.rows))
        uses, ids = self._matched_uses, list(self._find_uncovered_builds(lookup))
        parts = [uses[coverage.mask_unjudged_sboms(name)[self.uses.documents[uses]]] for name in ecosystems]
        return np.concatenate([*parts, self._uses_with(ids) if ids else uses[:0]])

    def look_up(self, id_: str) -> AdvisoryLookup:
        """Resolves a vulnerability or advisory ID."""
        return look_up(self.stores.feeds, self.matches, id_) if self.stores else AdvisoryLookup()

    def exposure(self, vulnerability_id: str) -> artifact_pb2.Exposure:
        """Returns the worst exposure to a vulnerability in this scan."""
        lookup = self.look_up(vulnerability_id)
        findings = (finding for vulnerability in lookup.matched for finding in self.findings(vulnerability))
        return EXPOSURES_BY_RANK[self.ranks(self.find_gaps(lookup), findings).max(initial=0)]

    def find_gaps(self, lookup: AdvisoryLookup) -> GapMasks:
        """Returns the coverage gaps that may hide the vulnerabilities in `lookup`."""
        all_uses = np.ones(len(self.uses.rows), np.bool_)
        if not lookup.names:
            return {NO_FEEDS if self.stores is None else _UNKNOWN_ID: all_uses}
        coverage = VulnerabilityCoverage(self.matches, self.feeds, lookup.advisories)
        gaps = self._collect_gaps(coverage.iter_gaps(), self._find_uncovered_builds(lookup))
        if not lookup.is_matched:
            gaps[_NOT_MATCHED] = all_uses
        names = {variant for _, name in lookup.packages for variant in (name, re.split("[/:]", name)[-1])}
        same_name_ids = [id_ for name in names for id_ in self.matches.unidentified.get(name, ())]
        if same_name_ids and (uses := self._mask_uses_with(same_name_ids)).any():
            gaps[_SAME_NAME] = uses
        return gaps

    def ranks(self, gaps: GapMasks, findings: Iterable[VulnerabilityFinding]) -> Ranks:
        """Returns the exposure rank of each (node, SBOM) pair, given a vulnerability's gaps and findings."""
        ranks = np.zeros(len(self.uses.rows), np.int8)

        def raise_to(exposure: artifact_pb2.Exposure, uses: IntArray | BoolMask) -> None:
            ranks[uses] = np.maximum(ranks[uses], RANK[exposure])

        for gap, uses in gaps.items():
            raise_to(gap.exposure, uses)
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
    def _matched_uses(self) -> IntArray:
        """The indices of the (node, SBOM) pairs whose SBOM has been matched against the advisories."""
        documents = self.uses.documents
        return np.flatnonzero((documents >= 0) & (documents < self.matches.documents))

    @cached_property
    def _by_document(self) -> tuple[IntArray, IntArray]:
        """The matched SBOM uses sorted by document, and each document's start offset in that array."""
        documents = self.uses.documents[self._matched_uses]
        counts = np.bincount(documents, minlength=self.matches.documents)
        return self._matched_uses[documents.argsort()], np.append(0, counts.cumsum())

    @cached_property
    def _gaps(self) -> GapMasks:
        """The coverage gaps that may hide any vulnerability."""
        if self.stores is None:
            return {NO_FEEDS: np.ones(len(self.uses.rows), np.bool_)}
        return self._collect_gaps(general_gaps(self.matches, self.feeds), self.matches.uncovered)

    def _name_components(self, gap: Gap, uses: BoolMask) -> Gap:
        """In the scan of a single node, adds the components that lack an SBOM to that gap's reason."""
        if self.uses.nodes != 1 or gap != _WITHOUT_DOCUMENT[NO_SBOM]:
            return gap
        names = sorted(component or "the host" for _, component in self._distinct_locations(uses))
        return gap._replace(reason=f"{gap.reason} for {', '.join(names)}")

    def _collect_gaps(
        self, sbom_gaps: Iterable[tuple[Gap, BoolMask]], builds: Mapping[int, UncoveredBuild]
    ) -> GapMasks:
        """Combines the gaps of whole SBOMs and of uncovered builds, omitting those that are outside this scan."""
        gaps: GapMasks = {}
        for gap, uses in self._map_gaps_to_uses(sbom_gaps):
            if uses.any():
                gaps[gap] = gaps.get(gap, uses) | uses
        for gap, ids in iter_build_gaps({id_: builds[id_] for id_ in self._present_components(set(builds))}):
            gaps[gap] = self._mask_uses_with(ids)
        return gaps

    def _find_uncovered_builds(self, lookup: AdvisoryLookup) -> dict[int, UncoveredBuild]:
        """Returns the builds of the vulnerable packages that the advisories do not cover, by component ID."""
        names = {package.name for package in lookup.packages}
        advisories = [advisory for advisory in lookup.advisories if not advisory.is_withdrawn]
        return {
            id_: UncoveredBuild(key, UncoveredReason.UNCONFIRMED_RELEASE, key.name)
            for key in lookup.packages
            for id_, build in self.matches.unconfirmed.get(key, {}).items()
            if covers_only_earlier_releases(advisories, build)
        } | {id_: build for id_, build in self.matches.uncovered.items() if build.key.name in names}

    def _mask_uses_with(self, components: Sequence[int]) -> BoolMask:
        mask = np.zeros(len(self.uses.rows), np.bool_)
        mask[self._uses_with(components)] = True
        return mask

    def _map_gaps_to_uses(self, gaps: Iterable[tuple[Gap, BoolMask]]) -> Iterator[tuple[Gap, BoolMask]]:
        """Converts coverage gap masks over SBOMs into masks over (node, SBOM) pairs, adding gaps for
        unmatched SBOMs.
        """
        documents, count = self.uses.documents, self.matches.documents
        for value, gap in _WITHOUT_DOCUMENT.items():
            yield gap, documents == value
        yield _NOT_MATCHED, documents >= count
        clipped_documents = documents.clip(-1, count)  # Both -1 and `count` index the appended False.
        for gap, document_mask in gaps:
            yield gap, np.append(document_mask, False)[clipped_documents]

    def _load_dependents(self, sbom_digest: str) -> Dependents:
        """Returns the dependency graph of a matched release SBOM. Hosts have an empty digest and no graph."""
        if self.stores is None or not sbom_digest:
            return {}
        if sbom_digest not in self._dependents_cache:
            sboms, components = self.stores.sboms, self.matches.components
            dependents: dict[SbomComponent, set[SbomComponent]] = {}
            for document in sboms.lookup([sbom_digest]).values():
                for library, dependent in sboms.read_dependencies(document.number):
                    dependents.setdefault(components[library], set()).add(components[dependent])
            self._dependents_cache[sbom_digest] = dependents
        return self._dependents_cache[sbom_digest]

    def _distinct_locations(self, uses: BoolMask) -> set[tuple[str, str]]:
        locations, codes = self.uses.locations, np.unique(self.uses.location_codes[uses]).tolist()
        return {(locations[code].domain, locations[code].component) for code in codes}

    def _present_components(self, components: set[int]) -> set[int]:
        documents = self.uses.documents[self._matched_uses]
        return components_in(self.stores.sboms, components, documents) if self.stores else set()

    def _uses_with(self, components: Sequence[int]) -> IntArray:
        """Returns the indices of the (node, SBOM) pairs whose SBOM contains any of `components`."""
        sorted_uses, starts = self._by_document
        if self.stores is None or not len(sorted_uses):
            return sorted_uses
        first_document, last_document = self.uses.documents[sorted_uses[[0, -1]]].tolist()
        documents = documents_with(self.stores.sboms, components, first_document, last_document + 1)
        return sorted_uses[concatenate_ranges(starts, first_document + np.flatnonzero(documents))]

    def _count_nodes(self, selections: Iterable[IntArray | BoolMask]) -> int:
        """Counts the distinct nodes in the selected rows of the `SbomUses` table."""
        has_any = np.zeros(self._row_count, np.bool_)
        for uses in selections if self.uses.nodes else ():
            has_any[self.uses.rows[uses]] = True
        return int(np.count_nonzero(has_any))


def _merge_architectures(findings: Iterable[VulnerabilityFinding]) -> list[VulnerabilityFinding]:
    """Merges the findings that differ only in their package's architecture, which matters only for suppressions."""
    merged: dict[object, VulnerabilityFinding] = {}
    for finding in findings:
        package = finding.package._replace(architecture="")
        source = finding.suppression.source if finding.suppression else ""
        key = (finding.component, finding.artifact, finding.version, package, finding.verdict, source)
        other = merged.get(key)
        merged[key] = replace(finding, package=package, uses=np.union1d(other.uses, finding.uses)) if other else finding
    return list(merged.values())
