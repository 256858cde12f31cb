"""Evaluates each advisory once for each distinct component that it names, however many nodes have that component.

A new advisory is evaluated for the components of its packages, and a new component for the advisories of its package.
Advisories about packages that no SBOM has are not kept.
"""

from __future__ import annotations

import dataclasses
import functools
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Final, NamedTuple, TypeVar

import numpy as np

from controller.features.advisories.feeds.store import FeedStore
from controller.features.advisories.matching.matches import Matched, Matches, Origin, joined, rated
from controller.features.advisories.matching.postings import documents_with
from controller.features.advisories.osv.ecosystems import ECOSYSTEMS, PackageKey, package_key
from controller.features.advisories.osv.evaluation import (
    Doubt,
    Status,
    Verdict,
    doubt_about,
    evaluate,
    names_update_stream,
)
from controller.features.advisories.osv.records import Advisory
from controller.features.advisories.osv.vulnerabilities import vulnerability_names
from controller.features.supply.sboms.purls import DISTRIBUTION_TYPES
from controller.features.supply.sboms.sbom import EVERY_KIND, Component
from controller.features.supply.sboms.store import COVERED, Bits, SbomStore

#: Advisories, or packages, that are read from the feeds at once. Other calls can use the store between two reads.
READ_AT_ONCE: Final = 100

#: From this many origins on, only those that feeds know are told apart. Nodes can invent releases, and each origin
#: takes a byte for each document.
MAX_ORIGINS: Final = 256

#: A feed that names release "9" also knows "9.0" to "9.10", the last minor release of Red Hat and AlmaLinux.
_MINORS: Final = tuple(f".{number}" for number in range(11))

#: Stands for all origins beyond the limit. No feed has this name, so their documents are unknown.
OTHER_ORIGINS: Final = Origin("further distributions and releases", "", None)

#: Types by which an SBOM names the image that it describes. That is no package.
_IMAGE_TYPES: Final = frozenset({"docker", "oci"})

_TYPES: Final = frozenset({EVERY_KIND, *(each.type for each in ECOSYSTEMS.values())})

_K = TypeVar("_K")


class _Evaluated(NamedTuple):
    """An advisory, for one package."""

    #: Without its entries, which can take megabytes.
    advisory: Advisory
    #: By component. Those that are not affected are left out.
    verdicts: Mapping[int, Verdict]
    #: The components whose update stream it names, affected or not.
    of_update_stream: tuple[int, ...]


@dataclasses.dataclass(slots=True)
class _Package:
    components: dict[int, Component] = dataclasses.field(default_factory=dict)
    #: Both by the advisory's id.
    evaluated: dict[str, _Evaluated] = dataclasses.field(default_factory=dict)
    names: dict[str, tuple[str, ...]] = dataclasses.field(default_factory=dict)


class Matcher:
    """Follows a store of advisories and an SBOM index. Only one thread at a time may use it."""

    def __init__(self, feeds: FeedStore, sboms: SbomStore) -> None:
        self._feeds = feeds
        self._sboms = sboms
        self._matches = Matches()
        self._last_component = 0
        self._packages: dict[PackageKey, _Package] = {}
        #: Both by the advisory's id.
        self._packages_of: dict[str, tuple[PackageKey, ...]] = {}
        self._modified_ms: dict[str, int] = {}
        #: The advisories of each vulnerability.
        self._sources: defaultdict[str, set[tuple[str, PackageKey]]] = defaultdict(set)
        self._by_origin: defaultdict[Origin, list[int]] = defaultdict(list)
        self._coverage_notes: dict[str, list[int]] = {}
        #: The advisories whose verdicts the current update has changed.
        self._touched: defaultdict[PackageKey, set[str]] = defaultdict(set)

    def update(self, changed: Collection[str] = ()) -> Matches:
        """Matches the new documents, and the advisories with the `changed` ids. The first call matches everything.

        Blocks. Raises what the stores raise; the matcher cannot be used after that.
        """
        for ids in _batches(sorted(changed) if self._packages else ()):
            for id_ in ids:
                self._forget(id_)
            for advisory in self._feeds.get(ids):
                for key in filter(self._packages.__contains__, advisory.entries):
                    self._evaluate(advisory, key, self._packages[key].components)
        components, documents = self._sboms.components_after(self._last_component)
        if components:
            self._add_components(components)
        if self._touched:
            self._name_vulnerabilities()
        if documents > (before := self._matches).documents:
            self._matches = dataclasses.replace(
                before,
                documents=documents,
                origins=self._extended(before.origins, self._by_origin, documents),
                covering=self._extended(before.covering, self._coverage_notes, documents),
            )
        return self._matches

    def _forget(self, id_: str) -> None:
        self._modified_ms.pop(id_, None)
        for key in self._packages_of.pop(id_, ()):
            del self._packages[key].evaluated[id_]
            self._touched[key].add(id_)

    def _evaluate(
        self, advisory: Advisory, key: PackageKey, components: Mapping[int, Component]
    ) -> None:
        if advisory.is_withdrawn:
            return
        package, id_ = self._packages[key], advisory.id
        known = package.evaluated.get(id_)
        verdicts, distinct = {}, dict[Verdict, Verdict]()
        new = components if known else package.components
        for number, component in new.items():
            if (verdict := evaluate(advisory, component)).status:
                verdicts[number] = distinct.setdefault(verdict, verdict)
        of_stream: tuple[int, ...] = ()
        if any(each.stream.marker for each in advisory.entries[key]):
            of_stream = tuple(n for n, each in new.items() if names_update_stream(advisory, each))
        if known is None:
            package.evaluated[id_] = _Evaluated(advisory._replace(entries={}), verdicts, of_stream)
            self._packages_of[id_] = (*self._packages_of.get(id_, ()), key)
            self._modified_ms.setdefault(id_, advisory.modified_ms)
            self._touched[key].add(id_)
        elif verdicts or of_stream:
            package.evaluated[id_] = _Evaluated(
                known.advisory, {**known.verdicts, **verdicts}, known.of_update_stream + of_stream
            )
            self._touched[key].add(id_)

    def _add_components(self, components: Mapping[int, Component]) -> None:
        added = defaultdict[PackageKey, dict[int, Component]](dict)
        unidentified, known_releases = defaultdict(list), functools.cache(self._known_releases)
        for id_, component in components.items():
            package = component.package
            if not package.name:
                if component.version == COVERED and package.type in _TYPES | DISTRIBUTION_TYPES:
                    self._coverage_notes[package.type] = [id_]
            elif package.type not in _IMAGE_TYPES:
                key = package_key(component)
                origin = _origin_of(component, key)
                has_room = origin in self._by_origin or len(self._by_origin) < MAX_ORIGINS
                is_apart = has_room or (origin.ecosystem, origin.release) in known_releases()
                self._by_origin[origin if is_apart else OTHER_ORIGINS].append(id_)
                if key is not None:
                    added[key][id_] = component
                if not origin.ecosystem or origin.doubt is Doubt.NO_NAMESPACE:
                    unidentified[package.name.lower()].append(id_)
        self._evaluate_added(added)
        self._last_component = max(components)
        earlier = self._matches.unidentified
        more = {name: (*earlier.get(name, ()), *ids) for name, ids in unidentified.items()}
        self._matches = dataclasses.replace(
            self._matches,
            components={**self._matches.components, **components},
            packages=frozenset(self._packages),
            unidentified={**earlier, **more},
        )

    def _known_releases(self) -> set[tuple[str, str]]:
        """Returns the pairs of ecosystem and release that no node has invented."""
        return {(name, "") for name in ("", *ECOSYSTEMS)} | {
            (name, release + minor)
            for name, feed in self._feeds.feeds().items()
            for release in feed.releases
            for minor in ("", *_MINORS)
        }

    def _evaluate_added(self, added: Mapping[PackageKey, Mapping[int, Component]]) -> None:
        by_ecosystem = defaultdict(list)
        for key, components in added.items():
            self._packages.setdefault(key, _Package()).components.update(components)
            by_ecosystem[key.ecosystem].append(key.name)
        for ecosystem, all_names in by_ecosystem.items():
            for names in _batches(sorted(all_names)):
                keys = {PackageKey(ecosystem, name) for name in names}
                for advisory in self._feeds.of_packages(ecosystem, names):
                    for key in keys.intersection(advisory.entries):
                        self._evaluate(advisory, key, added[key])

    def _name_vulnerabilities(self) -> None:
        """Rebuilds the vulnerabilities of the touched advisories, and of those that have another name by them."""
        stale = set[str]()
        while self._touched:
            key, touched = self._touched.popitem()
            package = self._packages[key]
            names = vulnerability_names([each.advisory for each in package.evaluated.values()])
            for id_ in touched.union(id_ for id_, _ in names.items() - package.names.items()):
                for name in package.names.get(id_, ()):
                    self._sources[name].remove((id_, key))
                    stale.add(name)
                for name in names.get(id_, ()):
                    self._sources[name].add((id_, key))
                    stale.add(name)
            package.names = names
        vulnerabilities = dict(self._matches.vulnerabilities)
        for name in stale:
            if matched := self._vulnerability(name):
                vulnerabilities[name] = matched
            else:
                vulnerabilities.pop(name, None)
                if not self._sources[name]:
                    del self._sources[name]
        self._matches = dataclasses.replace(
            self._matches,
            vulnerabilities=vulnerabilities,
            modified_ms=self._modified_ms.copy(),
        )

    def _vulnerability(self, name: str) -> Matched | None:
        verdicts: Mapping[int, Verdict] = {}
        ids, summaries = set[str](), []
        sources = sorted(self._sources[name])
        of_any_stream = {
            c for id_, key in sources for c in self._packages[key].evaluated[id_].of_update_stream
        }
        for id_, key in sources:
            package = self._packages[key]
            advisory, own, of_stream = package.evaluated[id_]
            # Red Hat has one advisory for each stream. That of the main stream does not know the others' lower fixes.
            if doubted := {
                c: Verdict(Status.UNKNOWN, "", own[c].severity, Doubt.OTHER_STREAM)
                for c in of_any_stream.difference(of_stream)
                if c in own
            }:
                own = {**own, **doubted}
            # The other CVEs of an advisory are other vulnerabilities, and its summary is about all of them.
            is_shared = len(package.names[id_]) > 1
            ids.update((id_,) if is_shared else advisory.ids)
            summaries.append((not advisory.summary, is_shared, id_, advisory.summary))
            if verdicts:
                scheme = ECOSYSTEMS[key.ecosystem].type
                both = {c: joined(verdicts[c], own[c], scheme) for c in own if c in verdicts}
                own = {**verdicts, **own, **both}
            verdicts = own
        if not verdicts:
            return None
        return rated((name, *sorted(ids - {name})), min(summaries)[-1], verdicts, verdicts.values())

    def _extended(
        self, known: Mapping[_K, Bits], components: Mapping[_K, Sequence[int]], documents: int
    ) -> dict[_K, Bits]:
        """Returns the documents that contain each group of components. Only the new documents are read."""
        first = self._matches.documents
        none = np.zeros(first, np.bool_)
        return {
            key: np.append(known.get(key, none), documents_with(self._sboms, ids, first, documents))
            for key, ids in components.items()
        }


def _origin_of(component: Component, key: PackageKey | None) -> Origin:
    if key is not None:
        return Origin(key.ecosystem, component.distro_release, doubt_about(component))
    package = component.package
    if package.type in DISTRIBUTION_TYPES:
        return Origin(f"pkg:{package.type}/{package.namespace}".rstrip("/"), "", None)
    return Origin("", "", Doubt.NO_ECOSYSTEM)


def _batches(texts: Sequence[str]) -> Iterator[Sequence[str]]:
    return (texts[start : start + READ_AT_ONCE] for start in range(0, len(texts), READ_AT_ONCE))
