"""Incrementally matches advisories against the distinct components (package versions) in the SBOM index.

Invariant: after every update, the result is the same as if everything had been matched from scratch. The cost depends
on the number of distinct components, not on the number of nodes.

For example, 10,000 nodes run two versions of openssl. A new openssl advisory is evaluated twice. When a third version
appears, only that version is evaluated, and only against the openssl advisories. Advisories for packages that appear in
no SBOM are not kept in memory. This design is specific to Souverix.
"""

import dataclasses
import functools
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence, Set
from typing import Final, NamedTuple

import numpy as np

from controller.features.advisories.feeds.store import FeedStore
from controller.features.advisories.matching.matches import (
    MatchedVulnerability,
    Matches,
    PackageOrigin,
    merge_verdicts,
    rate_vulnerability,
)
from controller.features.advisories.matching.postings import documents_with
from controller.features.advisories.osv.builds import (
    Build,
    UncoveredBuild,
    describe_leftover,
    describe_unlisted_kernel,
    find_uncovered_build,
    identify_build,
    is_ubuntu_kernel,
    may_be_leftover,
)
from controller.features.advisories.osv.ecosystems import ECOSYSTEMS, PackageKey
from controller.features.advisories.osv.evaluation import (
    MatchStatus,
    MatchVerdict,
    UnknownReason,
    confirms_release,
    covers_update_stream,
    evaluate,
    find_metadata_gap,
    predates_release,
)
from controller.features.advisories.osv.records import ALL_PACKAGES, Advisory
from controller.features.advisories.osv.vulnerabilities import vulnerability_names
from controller.features.supply.sboms.component import SbomComponent
from controller.features.supply.sboms.distributions import matches_release
from controller.features.supply.sboms.purls import DISTRIBUTION_TYPES
from controller.features.supply.sboms.sbom import ALL_TYPES
from controller.features.supply.sboms.store import COVERED, BoolMask, SbomStore

#: The number of advisories or packages per feed query. Other threads can use the store between queries.
READ_BATCH_SIZE: Final = 100

#: Beyond this many package origins, only origins known to a feed are tracked separately. Nodes can report arbitrary
#: release names, and each origin costs one byte per SBOM.
MAX_ORIGINS: Final = 256

#: A feed for release "9" also covers "9.0" to "9.10", the last minor release of Red Hat and AlmaLinux.
_MINOR_SUFFIXES: Final = tuple(f".{number}" for number in range(11))

#: Represents all origins beyond the limit. It matches no feed, so the exposure of their SBOMs is unknown.
OTHER_ORIGINS: Final = PackageOrigin("other distributions and releases", "", None)

#: Package URL types that identify the image described by an SBOM, rather than a package in the image.
_IMAGE_TYPES: Final = frozenset({"docker", "oci"})

_TYPES: Final = frozenset({ALL_TYPES, *(ecosystem.type for ecosystem in ECOSYSTEMS.values())})


class _AdvisoryResult(NamedTuple):
    """The result of evaluating an advisory against all versions of one package."""

    #: The advisory with its entries removed, because they can occupy megabytes.
    advisory: Advisory
    #: Keyed by component ID. Unaffected components are omitted.
    verdicts: Mapping[int, MatchVerdict]
    #: The components, affected or not, whose update stream has an entry in the advisory.
    stream_components: tuple[int, ...]
    #: The distribution releases for which the advisory lists the package.
    releases: tuple[str, ...]
    #: The components that the advisory shows to be older than their system's release.
    leftovers: tuple[int, ...]
    #: The Ubuntu components that the advisory shows to be built for their system's release.
    confirmed: tuple[int, ...]


@dataclasses.dataclass(slots=True)
class _Package:
    components: dict[int, SbomComponent] = dataclasses.field(default_factory=dict)
    #: Both dicts are keyed by advisory ID.
    evaluated: dict[str, _AdvisoryResult] = dataclasses.field(default_factory=dict)
    names: dict[str, tuple[str, ...]] = dataclasses.field(default_factory=dict)


class Matcher:
    """Incrementally matches a feed store against an SBOM index. Not thread-safe."""

    def __init__(self, feeds: FeedStore, sboms: SbomStore) -> None:
        self._feeds = feeds
        self._sboms = sboms
        self._matches = Matches()
        self._last_component = 0
        self._packages: dict[PackageKey, _Package] = {}
        #: Both dicts are keyed by advisory ID.
        self._advisory_packages: dict[str, tuple[PackageKey, ...]] = {}
        self._modified_ms: dict[str, int] = {}
        #: Maps a vulnerability ID to its (advisory ID, package) pairs.
        self._sources: defaultdict[str, set[tuple[str, PackageKey]]] = defaultdict(set)
        self._by_origin: defaultdict[PackageOrigin, list[int]] = defaultdict(list)
        self._coverage_markers: dict[str, list[int]] = {}
        #: Both dicts are keyed by component ID. Whether a feed covers an Ubuntu kernel depends on its advisories.
        self._foreign_builds: dict[int, UncoveredBuild] = {}
        self._ubuntu_kernels: dict[int, Build] = {}
        #: The builds that any advisory shows to be left over from an upgrade, by package and component ID.
        self._leftovers: dict[PackageKey, dict[int, UncoveredBuild]] = {}
        #: The advisories whose verdicts changed during the current update.
        self._touched_ids: defaultdict[PackageKey, set[str]] = defaultdict(set)

    def update(self, changed_ids: Collection[str] = ()) -> Matches:
        """Matches new SBOMs and the advisories whose IDs are in `changed_ids`. The first call matches everything.

        Blocks. Store errors propagate, and leave the matcher unusable.
        """
        for ids in _batches(sorted(changed_ids) if self._packages else ()):
            for id_ in ids:
                self._forget(id_)
            for advisory in self._feeds.get(ids):
                for key in filter(self._packages.__contains__, advisory.entries):
                    self._evaluate(advisory, key, self._packages[key].components)
        components, document_count = self._sboms.components_after(self._last_component)
        if components:
            self._add_components(components)
        self._matches = dataclasses.replace(self._matches, wildcards=self._find_wildcards())
        if components or self._touched_ids:
            uncovered = self._update_leftovers() | self._foreign_builds | self._find_unlisted_kernels()
            self._matches = dataclasses.replace(
                self._matches, uncovered=uncovered, unconfirmed=self._find_unconfirmed()
            )
        if self._touched_ids:
            self._rebuild_vulnerabilities()
        if document_count > (previous_matches := self._matches).documents:
            self._matches = dataclasses.replace(
                previous_matches,
                documents=document_count,
                origins=self._extend_masks(previous_matches.origins, self._by_origin, document_count),
                covering=self._extend_masks(previous_matches.covering, self._coverage_markers, document_count),
            )
        return self._matches

    def _forget(self, advisory_id: str) -> None:
        """Discards the cached evaluation results of an advisory."""
        self._modified_ms.pop(advisory_id, None)
        for key in self._advisory_packages.pop(advisory_id, ()):
            del self._packages[key].evaluated[advisory_id]
            self._touched_ids[key].add(advisory_id)

    def _evaluate(self, advisory: Advisory, key: PackageKey, components: Mapping[int, SbomComponent]) -> None:
        """Evaluates an advisory against versions of one package, and caches the verdicts."""
        if advisory.is_withdrawn:
            return
        package, advisory_id = self._packages[key], advisory.id
        previous_result = package.evaluated.get(advisory_id)
        verdicts, interned_verdicts = {}, dict[MatchVerdict, MatchVerdict]()
        to_evaluate = components if previous_result else package.components
        for component_id, component in to_evaluate.items():
            if (verdict := evaluate(advisory, component)).status:
                verdicts[component_id] = interned_verdicts.setdefault(verdict, verdict)
        stream_components: tuple[int, ...] = ()
        if any(entry.stream.marker or entry.module_stream for entry in advisory.entries[key]):
            stream_components = tuple(
                candidate_id
                for candidate_id, candidate in to_evaluate.items()
                if covers_update_stream(advisory, candidate)
            )
        # Such a build is in the range of an entry for its system's release, so it has a verdict.
        leftovers = tuple(id_ for id_ in verdicts if predates_release(advisory, to_evaluate[id_]))
        confirmed = tuple(id_ for id_, candidate in to_evaluate.items() if confirms_release(advisory, candidate))
        if previous_result is None:
            releases = tuple({entry.stream.release for entry in advisory.entries[key]})
            package.evaluated[advisory_id] = _AdvisoryResult(
                advisory._replace(entries={}), verdicts, stream_components, releases, leftovers, confirmed
            )
            self._advisory_packages[advisory_id] = (*self._advisory_packages.get(advisory_id, ()), key)
            self._modified_ms.setdefault(advisory_id, advisory.modified_ms)
            self._touched_ids[key].add(advisory_id)
        elif verdicts or stream_components or confirmed:
            package.evaluated[advisory_id] = _AdvisoryResult(
                previous_result.advisory,
                {**previous_result.verdicts, **verdicts},
                previous_result.stream_components + stream_components,
                previous_result.releases,
                previous_result.leftovers + leftovers,
                previous_result.confirmed + confirmed,
            )
            self._touched_ids[key].add(advisory_id)

    def _add_components(self, components: Mapping[int, SbomComponent]) -> None:
        """Indexes newly seen package versions and evaluates the relevant advisories against them."""
        added_by_package = defaultdict[PackageKey, dict[int, SbomComponent]](dict)
        unidentified, known_releases = defaultdict(list), functools.cache(self._get_known_releases)
        for id_, component in components.items():
            package = component.package
            if not package.name:
                if component.version == COVERED and package.type in _TYPES | DISTRIBUTION_TYPES:
                    self._coverage_markers[package.type] = [id_]
            elif package.type not in _IMAGE_TYPES and not component.is_inactive:
                build = identify_build(component)
                origin = _package_origin(component, build)
                is_within_limit = origin in self._by_origin or len(self._by_origin) < MAX_ORIGINS
                is_tracked = is_within_limit or (origin.ecosystem, origin.release) in known_releases()
                self._by_origin[origin if is_tracked else OTHER_ORIGINS].append(id_)
                if build is not None:
                    added_by_package[build.key][id_] = component
                if uncovered_build := find_uncovered_build(component):
                    self._foreign_builds[id_] = uncovered_build
                elif build is not None and is_ubuntu_kernel(component, build):
                    self._ubuntu_kernels[id_] = build
                if not origin.ecosystem or origin.unknown_reason is UnknownReason.NO_NAMESPACE:
                    unidentified[package.name.lower()].append(id_)
        self._evaluate_added(added_by_package)
        self._last_component = max(components)
        old_unidentified = self._matches.unidentified
        merged_unidentified = {name: (*old_unidentified.get(name, ()), *ids) for name, ids in unidentified.items()}
        self._matches = dataclasses.replace(
            self._matches,
            components={**self._matches.components, **components},
            packages=frozenset(self._packages),
            unidentified={**old_unidentified, **merged_unidentified},
        )

    def _update_leftovers(self) -> dict[int, UncoveredBuild]:
        """Collects the leftovers of the packages whose verdicts changed, and returns all leftovers by component ID."""
        for key in self._touched_ids:
            package = self._packages[key]
            if ids := {id_ for result in package.evaluated.values() for id_ in result.leftovers}:
                self._leftovers[key] = {id_: describe_leftover(package.components[id_], key) for id_ in ids}
            else:
                self._leftovers.pop(key, None)
        return {id_: build for builds in self._leftovers.values() for id_, build in builds.items()}

    def _find_unconfirmed(self) -> dict[PackageKey, Mapping[int, Build]]:
        """Returns `Matches.unconfirmed`, recomputed for the packages whose components or advisories changed."""
        unconfirmed = dict(self._matches.unconfirmed)
        for key in self._touched_ids:
            package = self._packages[key]
            confirmed_ids = {id_ for result in package.evaluated.values() for id_ in result.confirmed}
            unconfirmed[key] = {
                id_: build
                for id_, component in package.components.items()
                if id_ not in confirmed_ids and (build := identify_build(component)) and may_be_leftover(build)
            }
        return unconfirmed

    def _find_wildcards(self) -> list[Advisory]:
        return [advisory for name in ECOSYSTEMS for advisory in self._feeds.find_by_packages(name, [ALL_PACKAGES])]

    def _find_unlisted_kernels(self) -> dict[int, UncoveredBuild]:
        """Returns the Ubuntu kernels whose source package no advisory lists for their release, by component ID."""

        @functools.cache
        def is_listed(key: PackageKey, release: str) -> bool:
            return any(
                matches_release(release, listed_release) is not False
                for result in self._packages[key].evaluated.values()
                for listed_release in result.releases
            )

        return {
            id_: describe_unlisted_kernel(build)
            for id_, build in self._ubuntu_kernels.items()
            if not is_listed(build.key, build.release)
        }

    def _get_known_releases(self) -> set[tuple[str, str]]:
        """Returns the (ecosystem, release) pairs that are known independently of node reports."""
        return {(name, "") for name in ("", *ECOSYSTEMS)} | {
            (name, release + minor)
            for name, feed in self._feeds.feeds().items()
            for release in feed.releases
            for minor in ("", *_MINOR_SUFFIXES)
        }

    def _evaluate_added(self, added_by_package: Mapping[PackageKey, Mapping[int, SbomComponent]]) -> None:
        by_ecosystem = defaultdict(list)
        for key, components in added_by_package.items():
            self._packages.setdefault(key, _Package()).components.update(components)
            self._touched_ids.setdefault(key, set())
            by_ecosystem[key.ecosystem].append(key.name)
        for ecosystem, all_names in by_ecosystem.items():
            for names in _batches(sorted(all_names)):
                keys = {PackageKey(ecosystem, name) for name in names}
                for advisory in self._feeds.find_by_packages(ecosystem, names):
                    for key in keys.intersection(advisory.entries):
                        self._evaluate(advisory, key, added_by_package[key])

    def _rebuild_vulnerabilities(self) -> None:
        """Rebuilds the vulnerabilities of changed advisories, and of advisories that were regrouped as a result."""
        stale_names = set[str]()
        while self._touched_ids:
            key, touched_ids = self._touched_ids.popitem()
            package = self._packages[key]
            names = vulnerability_names([result.advisory for result in package.evaluated.values()])
            for id_ in touched_ids.union(id_ for id_, _ in names.items() - package.names.items()):
                for name in package.names.get(id_, ()):
                    self._sources[name].remove((id_, key))
                    stale_names.add(name)
                for name in names.get(id_, ()):
                    self._sources[name].add((id_, key))
                    stale_names.add(name)
            package.names = names
        vulnerabilities = dict(self._matches.vulnerabilities)
        for name in stale_names:
            if vulnerability := self._build_vulnerability(name):
                vulnerabilities[name] = vulnerability
            else:
                vulnerabilities.pop(name, None)
                if not self._sources[name]:
                    del self._sources[name]
        self._matches = dataclasses.replace(
            self._matches, vulnerabilities=vulnerabilities, modified_ms=self._modified_ms.copy()
        )

    def _build_vulnerability(self, name: str) -> MatchedVulnerability | None:
        """Merges the verdicts of all advisories for a vulnerability. Returns None if nothing can be affected."""
        verdicts: Mapping[int, MatchVerdict] = {}
        ids, summaries = set[str](), []
        sources = sorted(self._sources[name])
        all_stream_components = {
            component for id_, key in sources for component in self._packages[key].evaluated[id_].stream_components
        }
        for id_, key in sources:
            package = self._packages[key]
            advisory, new_verdicts, stream_components, *_ = package.evaluated[id_]
            if covered_elsewhere := all_stream_components.difference(stream_components):
                new_verdicts = _defer_to_own_stream(new_verdicts, covered_elsewhere)
            # If an advisory covers several CVEs, they are not aliases, and its summary is not specific to this CVE.
            is_shared = len(package.names[id_]) > 1
            ids.update((id_,) if is_shared else advisory.ids)
            summaries.append((not advisory.summary, is_shared, id_, advisory.summary))
            if verdicts:
                scheme = ECOSYSTEMS[key.ecosystem].type
                merged_verdicts = {
                    component: merge_verdicts(verdicts[component], new_verdicts[component], scheme)
                    for component in new_verdicts
                    if component in verdicts
                }
                new_verdicts = {**verdicts, **new_verdicts, **merged_verdicts}
            verdicts = new_verdicts
        if not verdicts:
            return None
        return rate_vulnerability((name, *sorted(ids - {name})), min(summaries)[-1], verdicts, verdicts.values())

    def _extend_masks[K](
        self, masks: Mapping[K, BoolMask], components: Mapping[K, Sequence[int]], documents: int
    ) -> dict[K, BoolMask]:
        """Extends the masks to newly indexed SBOMs. Each mask marks the SBOMs that contain any component of a group."""
        first_new_document = self._matches.documents
        empty_mask = np.zeros(first_new_document, np.bool_)
        return {
            key: np.append(masks.get(key, empty_mask), documents_with(self._sboms, ids, first_new_document, documents))
            for key, ids in components.items()
        }


def _defer_to_own_stream(verdicts: Mapping[int, MatchVerdict], components: Set[int]) -> dict[int, MatchVerdict]:
    """Weakens an advisory's verdicts on `components`, whose update stream is covered by a different advisory.

    Some distributions publish separate advisories per stream. The main stream's advisory omits fixes backported to
    other streams, so its verdict is unreliable for their builds.
    """
    result = dict(verdicts)
    for component in verdicts.keys() & components:
        verdict = result.pop(component)
        if verdict.unknown_reason not in (UnknownReason.NO_FIPS_ENTRY, UnknownReason.OTHER_MODULE):
            result[component] = MatchVerdict(MatchStatus.UNKNOWN, "", verdict.severity, UnknownReason.OTHER_STREAM)
    return result


def _package_origin(component: SbomComponent, build: Build | None) -> PackageOrigin:
    if build is not None:
        return PackageOrigin(build.key.ecosystem, build.release, find_metadata_gap(component))
    package = component.package
    if package.type in DISTRIBUTION_TYPES:
        return PackageOrigin(f"pkg:{package.type}/{package.namespace}".rstrip("/"), "", None)
    return PackageOrigin("", "", UnknownReason.NO_ECOSYSTEM if package.type else UnknownReason.NO_PURL)


def _batches(texts: Sequence[str]) -> Iterator[Sequence[str]]:
    return (texts[start : start + READ_BATCH_SIZE] for start in range(0, len(texts), READ_BATCH_SIZE))
