import random
import sqlite3
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import Mock

import pytest

from controller.features.supply.sboms import store as tables
from controller.features.supply.sboms.component import SbomComponent
from controller.features.supply.sboms.purls import Package
from controller.features.supply.sboms.query import parse_package_query
from controller.features.supply.sboms.sbom import ALL_TYPES, Sbom
from controller.features.supply.sboms.store import PackageMatches, SbomStore

OPENSSL = Package("deb", "debian", "openssl")
BASH = Package("deb", "debian", "bash")


def sbom(*components: tuple[Package, str]) -> Sbom:
    held = tuple(sorted(SbomComponent(*component) for component in components))
    return Sbom("1.6", held, len(held), 0)


@pytest.fixture
def store(tmp_path: Path) -> Iterator[SbomStore]:
    opened = SbomStore(tmp_path / "sboms.sqlite")
    yield opened
    opened.close()


def find(store: SbomStore, package: Package, text: str = "", qualifiers: str = "") -> PackageMatches:
    return store.find(parse_package_query(package.purl() + qualifiers, text))


def affected_rows(store: SbomStore, text: str, package: Package = OPENSSL) -> list[int]:
    return [int(n) for n in find(store, package, text).affected.nonzero()[0]]


def test_documents_are_found_by_component_version_range(store: SbomStore) -> None:
    store.add([("a", sbom((OPENSSL, "3.0.9"), (BASH, "5"))), ("b", sbom((OPENSSL, "3.0.11")))])
    store.add([("c", sbom((BASH, "5")))])
    assert affected_rows(store, "<3.0.11") == [0]
    assert affected_rows(store, "*") == [0, 1]
    assert affected_rows(store, "<9", BASH) == [0, 2]
    assert affected_rows(store, "*", Package("pypi", "", "openssl")) == []


def test_document_is_indexed_once(store: SbomStore) -> None:
    first = store.add([("a", sbom((OPENSSL, "1")))])
    again = store.add([("a", sbom((OPENSSL, "1"))), ("a", sbom((OPENSSL, "1")))])
    assert first == again == store.lookup(["a", "b"])


def test_document_that_threads_add_concurrently_is_indexed_once(store: SbomStore) -> None:
    """A policy preview and the background indexer can both discover a release's SBOM."""
    documents = [(str(number), sbom((OPENSSL, "1"))) for number in range(100)]

    with ThreadPoolExecutor(4) as threads:
        results = list(threads.map(store.add, ([document] for document in documents for _ in range(4))))

    assert results == [store.lookup([digest]) for digest, _ in documents for _ in range(4)]
    assert affected_rows(store, "*") == list(range(100))


def test_packages_are_found_after_a_failed_transaction_is_retried(store: SbomStore) -> None:
    documents = [("a", sbom((OPENSSL, "1")))]
    disk_full = sqlite3.OperationalError("database or disk is full")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(store, "_insert_dependencies", Mock(side_effect=disk_full))
        with pytest.raises(sqlite3.OperationalError):
            store.add(documents)

    store.add(documents)

    assert affected_rows(store, "*") == [0]


def test_incomparable_versions_are_reported_separately(store: SbomStore) -> None:
    package = Package("pypi", "", "x")
    store.add([("a", sbom((package, "odd one"))), ("b", sbom((package, "odd one"), (package, "1")))])
    found = find(store, package, "<2")
    assert found.affected.tolist() == [False, True]
    assert found.unknown.tolist() == [True, False]


def test_rejected_documents_have_a_number_and_no_components(store: SbomStore) -> None:
    held = store.add([("bad", "SBOM_INVALID"), ("good", sbom((OPENSSL, "1")))])
    assert held["bad"].reason == "SBOM_INVALID"
    assert affected_rows(store, "*") == [1]


def test_index_matches_a_scan_across_segments_and_batches(store: SbomStore, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tables, "SEGMENT_SIZE", 64)
    monkeypatch.setattr(tables, "BITMAP_BYTES", 8)
    monkeypatch.setattr(tables, "MAX_LIST_MEMBERS", 3)
    rng = random.Random(5)
    packages = [Package("deb", "debian", f"p{n}") for n in range(5)]
    documents = [sbom(*{(rng.choice(packages), str(rng.randrange(4))) for _ in range(4)}) for _ in range(300)]
    numbered = [(f"d{n}", document) for n, document in enumerate(documents)]
    while numbered:
        lot = rng.randint(1, 50)
        store.add(numbered[:lot])
        numbered = numbered[lot:]
    for package in packages:
        for bound in range(5):
            scanned = [
                n
                for n, document in enumerate(documents)
                if any(c.package == package and int(c.version) < bound for c in document.components)
            ]
            assert affected_rows(store, f"<{bound}", package) == scanned


def test_index_persists_and_is_rebuilt_if_its_layout_differs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "sboms.sqlite"
    first = SbomStore(path)
    first.add([("a", sbom((OPENSSL, "1")))])
    first.close()
    second = SbomStore(path)
    assert "a" in second.lookup(["a"])
    second.close()
    monkeypatch.setattr(tables, "SCHEMA_VERSION", 99)
    third = SbomStore(path)
    assert third.lookup(["a"]) == {}
    third.close()


def test_invalid_index_file_is_recreated(tmp_path: Path) -> None:
    path = tmp_path / "sboms.sqlite"
    path.write_bytes(b"no database at all" * 100)
    store = SbomStore(path)
    assert store.lookup(["a"]) == {}
    store.close()


def test_full_index_accepts_no_more_documents(tmp_path: Path) -> None:
    store = SbomStore(tmp_path / "sboms.sqlite", max_bytes=1)
    assert store.add([("a", sbom((OPENSSL, "1")))]) == {}
    store.close()


def test_index_falls_back_to_memory_on_a_read_only_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tables, "disk_unwritable_reason", lambda directory: "the disk is full")
    store = SbomStore(tmp_path / "sboms.sqlite")
    store.add([("a", sbom((OPENSSL, "3.0.9")))])
    assert affected_rows(store, "*") == [0]
    store.close()
    assert not list(tmp_path.iterdir())


def test_documents_are_found_by_source_package(store: SbomStore) -> None:
    libssl = Package("deb", "debian", "libssl3")
    package = SbomComponent(libssl, "3.0.9+b1", "openssl", "3.0.9")
    store.add([("a", Sbom("1.6", (package,), 1, 0, covers=frozenset({"deb"})))])
    for qualifiers in ("", "?arch=source"):
        found = find(store, OPENSSL, "<=3.0.9", qualifiers)
        assert found.affected.tolist() == [True]
        assert [(version.purl, version.is_in(0)) for version in found.versions] == [
            ("pkg:deb/debian/libssl3@3.0.9%2Bb1", True)
        ]
    assert not find(store, libssl, "", "?arch=source").affected.any()


def test_documents_that_do_not_cover_a_package_type_are_reported_separately(store: SbomStore) -> None:
    deb, all_ = frozenset({"deb"}), frozenset({ALL_TYPES})
    store.add(
        [
            ("deb", Sbom("1.6", (), 0, 0, covers=deb)),
            ("sourceless", Sbom("1.6", (), 0, 0, covers=deb, without_sources=deb)),
            ("all", Sbom("1.6", (), 0, 0, covers=all_)),
            ("none", Sbom("1.6", (), 0, 0)),
        ]
    )
    assert find(store, OPENSSL).uncovered.tolist() == [False, False, False, True]
    by_source = find(store, OPENSSL, "", "?arch=source")
    assert by_source.uncovered.tolist() == [False, True, False, True]
    log4j = Package("maven", "org.apache", "log4j")
    assert find(store, log4j).uncovered.tolist() == [True, True, False, True]
