"""Tests that incremental matching equals a full evaluation after any sequence of SBOM and advisory changes."""

import random
from collections import defaultdict
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest

from controller.features.advisories.feeds.importing import import_into
from controller.features.advisories.feeds.store import FeedStore
from controller.features.advisories.matching import matcher as matcher_module
from controller.features.advisories.matching.matcher import MAX_ORIGINS, OTHER_ORIGINS, Matcher
from controller.features.advisories.matching.matches import Matches
from controller.features.advisories.matching.postings import components_in, documents_with
from controller.features.advisories.matching.scan import MatchStores, VulnerabilityScan
from controller.features.advisories.matching.uses import SbomLocation, SbomUses
from controller.features.advisories.osv.ecosystems import package_key
from controller.features.advisories.osv.evaluation import MatchStatus, evaluate
from controller.features.advisories.osv.records import Advisory, read_advisory
from controller.features.advisories.osv.vulnerabilities import vulnerability_names
from controller.features.advisories.vex.suppressions import Suppressions
from controller.features.supply.sboms.component import SbomComponent
from controller.features.supply.sboms.purls import Package
from controller.features.supply.sboms.sbom import Sbom
from controller.features.supply.sboms.store import SEGMENT_SIZE, SbomStore
from souverix.v1 import artifact_pb2
from tests.support.builders.advisories import osv_affected, osv_record
from tests.support.builders.feeds import build_zip
from tests.support.examples import seeds

NOW_MS = 1_800_000_000_000


def pypi(name: str, version: str) -> SbomComponent:
    return SbomComponent(Package("pypi", "", name), version)


def red_hat(version: str, release: str) -> SbomComponent:
    return SbomComponent(Package("rpm", "redhat", "oak"), version, distro_release=release)


CATALOGUE = [
    *(pypi(name, version) for name in "abc" for version in ("1", "2", "3", "odd")),
    *(
        SbomComponent(Package("deb", "debian", f"{kind}{name}"), "9", name, version, release)
        for kind in ("", "lib")
        for name in "ab"
        for version in "13"
        for release in ("12", "13")
    ),
]


class World:
    """Both stores, and a simple model of their contents."""

    def __init__(self, stores: MatchStores) -> None:
        self.stores = stores
        self.matcher = Matcher(*stores)
        self.advisories: dict[str, Advisory] = {}
        self.documents: list[list[SbomComponent]] = []

    def learn(self, content: bytes) -> frozenset[str]:
        advisory = read_advisory(content)
        self.advisories[advisory.id] = advisory
        (path := self.stores.feeds.path.with_name("record.json")).write_bytes(content)
        return import_into(self.stores.feeds, path, NOW_MS).changed

    def add(self, *documents: list[SbomComponent]) -> None:
        sboms = [Sbom("1.6", tuple(document), 0, 0, covers=frozenset("*")) for document in documents]
        self.stores.sboms.add([(str(n), sbom) for n, sbom in enumerate(sboms, len(self.documents))])
        self.documents += documents

    def scan(self, matches: Matches, pairs: list[tuple[int, int]]) -> VulnerabilityScan:
        """Returns a scan of pairs of row and document."""
        rows, documents = np.array(pairs).T
        uses = SbomUses(documents, rows, np.zeros_like(rows), [SbomLocation("zone")], len(set(rows)))
        feeds = list(self.stores.feeds.feeds().values())
        return VulnerabilityScan(self.stores, matches, feeds, Suppressions(), uses)

    def plainly(self, pairs: list[tuple[int, int]]) -> dict[Any, Any]:
        verdicts, rows = defaultdict[Any, list[Any]](list), defaultdict(set)
        in_force = [advisory for advisory in self.advisories.values() if not advisory.is_withdrawn]
        for row, component in ((r, c) for r, document in pairs for c in self.documents[document]):
            about = [advisory for advisory in in_force if package_key(component) in advisory.entries]
            for id_, names in vulnerability_names(about).items():
                verdict = evaluate(self.advisories[id_], component)
                for name in names if verdict.status is not MatchStatus.NOT_AFFECTED else ():
                    verdicts[name, component].append(verdict)
                    rows[name, component].add(row)
        return {
            key: (*(max(entry[field] for entry in some) for field in range(3)), len(rows[key]))
            for key, some in verdicts.items()
        }


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    with closing(FeedStore(tmp_path / "f")) as feeds, closing(SbomStore(tmp_path / "s")) as sboms:
        yield World(MatchStores(feeds, sboms))


def random_record(rng: random.Random, step: int) -> bytes:
    entries = [
        osv_affected(
            rng.choice(["PyPI", "PyPI", "Debian:12", "Debian:13"]),
            rng.choice("abc"),
            f"introduced={rng.choice('01')} {rng.choice(['fixed=2', 'fixed=4', ''])}",
        )
        for _ in range(rng.randint(1, 3))
    ]
    others = rng.sample(["CVE-1", "CVE-2", "A-1", "A-2", "A-3"], rng.randrange(3))
    fields: dict[str, Any] = {rng.choice(["aliases", "aliases", "upstream"]): others}
    fields["modified"] = f"2026-01-01T00:{step:02}:00Z"
    fields["database_specific"] = {"severity": rng.choice(["LOW", "HIGH", ""])}
    if rng.random() < 0.2:
        fields["withdrawn"] = fields["modified"]
    return osv_record(f"A-{rng.randrange(7)}", *entries, **fields)


@seeds(3, thorough=12)
def test_incremental_results_equal_a_full_evaluation(world: World, seed: int) -> None:
    rng, changed, compared = random.Random(seed), set[str](), 0
    for step in range(50):
        if step == 0 or rng.random() < 0.3:
            world.add(rng.sample(CATALOGUE, 4))
        else:
            changed |= world.learn(random_record(rng, step))
        if rng.random() < 0.3:
            world.matcher.update()  # A pass can read a change before being notified of it.
        if rng.random() < 0.4:
            continue
        matches, changed = world.matcher.update(changed), set()
        pairs = [(rng.randrange(4), rng.randrange(len(world.documents))) for _ in range(6)]
        scan = world.scan(matches, pairs)
        found = {
            (matched.id, finding.package): (*finding.verdict[:3], scan.count_nodes([finding]))
            for matched in scan.vulnerabilities()
            for finding in scan.findings(matched)
        }
        assert found == world.plainly(pairs)
        assert {vulnerability.id for vulnerability in scan.vulnerabilities()} == {name for name, _ in found}
        fresh = Matcher(*world.stores).update()
        assert matches.vulnerabilities == fresh.vulnerabilities
        assert matches.modified_ms == fresh.modified_ms
        assert scan.gaps() == world.scan(fresh, pairs).gaps()
        compared += len(found)
    assert compared


def test_only_new_data_is_evaluated(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(matcher_module, "evaluate", counted := Mock(wraps=evaluate))
    world.add(*[CATALOGUE] * 50)
    for name in "abc":
        world.learn(osv_record(f"A-{name}", osv_affected("PyPI", name, "introduced=0")))
    world.matcher.update()
    assert counted.call_count == 3 * 4
    world.matcher.update(world.learn(osv_record("NEW", osv_affected("PyPI", "a", "introduced=0"))))
    assert counted.call_count == 3 * 4 + 4
    world.add([*CATALOGUE, pypi("a", "7")])
    world.matcher.update()
    assert counted.call_count == 3 * 4 + 4 + 2


def test_data_added_after_matching_is_reported_as_unknown(world: World) -> None:
    world.add([pypi("a", "3")])
    world.learn(osv_record("OLD", osv_affected("PyPI", "a", "introduced=0 fixed=2")))
    matches = world.matcher.update()
    world.add([pypi("a", "1")])
    world.learn(osv_record("NEW", osv_affected("PyPI", "a", "introduced=0")))
    old, new = (world.scan(matches, [(0, document)]) for document in (0, 1))
    assert old.exposure("OLD") == artifact_pb2.EXPOSURE_NOT_AFFECTED
    assert old.exposure("NEW") == new.exposure("OLD") == artifact_pb2.EXPOSURE_UNKNOWN_NOT_READ
    assert (old.locations_with_pending_sbom(), new.locations_with_pending_sbom()) == (set(), {("zone", "")})


def test_lists_and_bitmaps_are_read_across_segments(world: World) -> None:
    end, store = SEGMENT_SIZE + 1500, world.stores.sboms
    world.add(*([pypi("a", str(d)) for d in (2, 7, 101, 8200) if n % d == 1] for n in range(end)))
    components, _ = store.components_after(0)
    divisors = {id_: int(component.version) for id_, component in components.items() if component.package.name}
    for first in (0, 17, SEGMENT_SIZE, SEGMENT_SIZE + 5):
        for ids in ([*divisors], *([divisor] for divisor in divisors)):
            expected = [any(n % divisors[i] == 1 for i in ids) for n in range(first, end)]
            assert documents_with(store, ids, first, end).tolist() == expected
    for numbers in ([], [0], [1], [8, 8201], [102], [8284, 3]):
        present = {id_ for id_, d in divisors.items() if any(n % d == 1 for n in numbers)}
        assert components_in(store, divisors, np.array(numbers, np.int64)) == present


def test_bogus_distribution_releases_do_not_affect_other_documents(world: World) -> None:
    entries = (osv_affected(e, "elm", "introduced=0") for e in ("PyPI", "Red Hat:enterprise_linux:9"))
    path = world.stores.feeds.path.with_name("all.zip")
    for number, entry in enumerate(entries):
        path.write_bytes(build_zip([osv_record(f"A-{number}", entry)]))
        import_into(world.stores.feeds, path, NOW_MS, complete=True)
    world.add([red_hat("1-1", f"9.{100 + n}") for n in range(2 * MAX_ORIGINS)])
    world.matcher.update()
    world.add([red_hat("1-1", "9.4"), pypi("a", "1")])
    matches = world.matcher.update()
    assert matches.origins[OTHER_ORIGINS].tolist() == [True, False]
    assert world.scan(matches, [(0, 1)]).gaps() == []


def test_the_main_stream_does_not_overrule_the_advisory_of_an_update_stream(world: World) -> None:
    fixes = {"enterprise_linux:9": "3-28.el9_4", "rhel_eus:9.2": "3-18.el9_2"}
    for stream, fixed in fixes.items():
        entry = osv_affected(f"Red Hat:{stream}::baseos", "oak", f"introduced=0 fixed={fixed}")
        world.learn(osv_record(f"RHSA-{fixed}", entry, upstream=["CVE-1"]))
    for build in ("17.el9_2", "18.el9_2", "16.el9"):
        world.add([red_hat(f"3-{build}", "9.2")])
        matches = world.matcher.update()
    verdicts = matches.vulnerabilities["CVE-1"].verdicts
    assert {matches.components[id_].version: verdict[:2] for id_, verdict in verdicts.items()} == {
        "3-17.el9_2": (MatchStatus.AFFECTED, "3-18.el9_2"),
        "3-18.el9_2": (MatchStatus.UNKNOWN, ""),
        "3-16.el9": (MatchStatus.AFFECTED, "3-28.el9_4"),
    }
    assert matches.vulnerabilities == Matcher(*world.stores).update().vulnerabilities
