"""Benchmark: finds which of 100,000 nodes run a component in a range of versions. The baseline is plain SQLite with
one row for each node and component.

The fleet has 25 images in 12 patch states, with 2,000 packages of 12 versions each. Each node has a different SBOM,
which is the hard case, because equal ones are stored only once. The benchmark measures the work of
`FindAffectedNodes` for a page of 100 nodes in this process: it compares versions, reads the index, and checks all
nodes. Each node also runs three of 300 releases, whose SBOMs have other packages. The baseline must return the same
numbers.
"""

from __future__ import annotations

import json
import random
import sqlite3
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from controller.features.supply.sboms.exposure import OUTSIDE, RANK, DocumentRanks, NodeDocuments
from controller.features.supply.sboms.purls import Package, read_range
from controller.features.supply.sboms.question import read_question
from controller.features.supply.sboms.sbom import Component, Sbom, read_sbom
from controller.features.supply.sboms.store import SbomStore
from controller.features.supply.sboms.version_ranges import InRange
from controller.readmodel.columns import NodeColumns
from controller.readmodel.node_summary import NodeSummary
from souverix.v1.artifact_pb2 import EXPOSURE_AFFECTED
from tools.benchmarks.report import percentile, report, rounded, say

NODES = 100_000
COMPONENTS = 300
PACKAGES = 2_000
VERSIONS = 12
IMAGES = 25
#: Number of components in which a node differs from its image.
OWN = 6

#: Releases with an SBOM, and how many of them a node runs. Each zone has its own choice, in several states.
RELEASES = 300
RUNNING = 3
STATES = 20

COVERED = frozenset({"deb", "pypi"})

REGIONS = 10
ZONES = 100

LOT = 2_000
QUERIES = 300
BASELINE_QUERIES = 60
PAGE = 100
WARM_UP = 10
READS = 20
ROWS_AT_ONCE = 500_000

SEED = 20


class Question(NamedTuple):
    """One query: package, range and domains."""

    package: Package
    text: str
    zones: tuple[int, ...]


def run() -> dict[str, Any]:
    """Returns the report: the 99th percentile of a hundred queries, in milliseconds."""
    chance = random.Random(SEED)
    catalogue, fleet = all_components(), fleet_of(NODES)
    with tempfile.TemporaryDirectory() as scratch:
        path = Path(scratch) / "sboms.sqlite"
        columns, nodes, indexed_s = index_fleet(path, catalogue, fleet)
        store = SbomStore(path)
        questions = [_question(chance) for _ in range(QUERIES)]
        say(f"sbom: {QUERIES} queries")
        for question in questions[:WARM_UP]:
            _ask(store, columns, nodes, question)
        taken, answers = [], []
        for question in questions:
            began_s = time.perf_counter()
            answers.append(_ask(store, columns, nodes, question))
            taken.append((time.perf_counter() - began_s) * 1000)
        store.close()
        index_bytes = path.stat().st_size
        asked = questions[:BASELINE_QUERIES]
        baseline, found, baseline_bytes = _baseline(Path(scratch), catalogue, fleet, asked)
    if found != answers[:BASELINE_QUERIES]:
        raise AssertionError("the index and plain SQLite do not agree")
    return report(
        "sbom",
        "ms p99",
        [percentile(taken, 99)],
        {"plain SQLite": [percentile(baseline, 99)]},
        p50_ms=rounded(percentile(taken, 50)),
        baseline_p50_ms=rounded(percentile(baseline, 50)),
        nodes=NODES,
        components_a_node=COMPONENTS,
        distinct_documents=NODES,
        index_mib=rounded(index_bytes / 2**20),
        baseline_mib=rounded(baseline_bytes / 2**20),
        columns_mib=rounded((columns.nbytes + nodes.nbytes) / 2**20),
        indexed_per_s=rounded(NODES / indexed_s),
        read_ms=rounded(_read_ms(catalogue, fleet)),
    )


def all_components() -> list[Component]:
    """Returns the catalogue: for each package in turn, its versions in ascending order."""
    return [
        _component(number, f"1.{version}.{number % 7}-1")
        for number in range(PACKAGES)
        for version in range(VERSIONS)
    ]


def _component(number: int, version: str) -> Component:
    """Returns a component with its source package, as in a Linux distribution."""
    package = _package(number)
    source = (package.name, version) if package.type == "deb" else ("", "")
    return Component(package, version, *source)


def _package(number: int) -> Package:
    if number % 5 == 0:
        return Package("pypi", "", f"package-{number}")
    return Package("deb", "debian", f"package-{number}")


def fleet_of(nodes: int) -> npt.NDArray[np.int32]:
    """Returns the components of each node, as indices into the catalogue."""
    chance = np.random.default_rng(SEED)
    images = np.stack([chance.choice(PACKAGES, COMPONENTS, replace=False) for _ in range(IMAGES)])
    image = chance.integers(0, IMAGES, nodes)
    patched = chance.integers(0, VERSIONS, nodes)
    packages = images[image]
    version = (patched[:, None] + packages) % VERSIONS
    for _ in range(OWN):
        place = chance.integers(0, COMPONENTS, nodes)
        version[np.arange(nodes), place] = chance.integers(0, VERSIONS, nodes)
    return (packages * VERSIONS + version).astype(np.int32)


def index_fleet(
    path: Path, catalogue: list[Component], fleet: npt.NDArray[np.int32]
) -> tuple[NodeColumns, NodeDocuments, float]:
    """Writes the SBOM index. Returns the nodes, their documents, and the seconds that the hosts' SBOMs took."""
    say(f"sbom: indexing {len(fleet)} documents of {COMPONENTS} components")
    columns = NodeColumns()
    columns.reserve(len(fleet))
    for node in range(len(fleet)):
        columns.put(_node_id(node), NodeSummary(domain=f"zone-{node % ZONES}"))
    nodes = NodeDocuments(columns)
    store = SbomStore(path)
    began_s = time.perf_counter()
    for first in range(0, len(fleet), LOT):
        lot: list[tuple[str, Sbom | str]] = [
            (
                f"{node:064x}",
                Sbom("1.6", tuple(catalogue[c] for c in row), COMPONENTS, 0, covers=COVERED),
            )
            for node, row in enumerate(fleet[first : first + LOT].tolist(), first)
        ]
        for number, document in enumerate(store.add(lot).values(), first):
            nodes.put_host(number, document.number, 1)
    indexed_s = time.perf_counter() - began_s
    _add_releases(store, nodes, len(fleet))
    store.close()
    return columns, nodes, indexed_s


def _add_releases(store: SbomStore, nodes: NodeDocuments, count: int) -> None:
    library = Package("maven", "org.example", "library")
    sboms: list[tuple[str, Sbom | str]] = [
        (f"release-{n}", Sbom("1.6", (Component(library, f"1.{n}"),), 1, 0, covers=COVERED))
        for n in range(RELEASES)
    ]
    numbers = [document.number for document in store.add(sboms).values()]
    for node, releases in enumerate(running_releases(count)):
        nodes.put_releases(node, [numbers[release] for release in releases])


def running_releases(nodes: int) -> list[list[int]]:
    """Returns the releases that each node runs. The SBOM of the release N has the digest "release-N"."""
    chance = random.Random(SEED)
    choices = [chance.sample(range(RELEASES), RUNNING) for _ in range(ZONES * STATES)]
    return [choices[node % len(choices)] for node in range(nodes)]


def _node_id(node: int) -> str:
    return f"n{node:06d}"


def _question(chance: random.Random) -> Question:
    number = chance.randrange(PACKAGES)
    text = f"<1.{chance.randrange(1, VERSIONS)}.0"
    # The whole fleet, one region, and one zone.
    first = chance.randrange(ZONES)
    width = chance.choice((ZONES, ZONES // REGIONS, 1))
    zones = tuple(sorted((first + n) % ZONES for n in range(width)))
    return Question(_package(number), text, zones)


def _ask(
    store: SbomStore, columns: NodeColumns, nodes: NodeDocuments, question: Question
) -> tuple[int, int, list[str]]:
    """Returns the number of nodes in the query, the number of affected nodes, and the first page."""
    found = store.find(read_question(question.package.purl(), question.text))
    result = nodes.evaluate(
        DocumentRanks(found), columns.in_domains({f"zone-{zone}" for zone in question.zones})
    )
    affected = result == RANK[EXPOSURE_AFFECTED]
    rows = columns.ids.next_rows(affected, "", PAGE)
    return (
        int(np.count_nonzero(result != OUTSIDE)),
        int(np.count_nonzero(affected)),
        [columns.ids.id_of(int(row)) for row in rows],
    )


def _baseline(
    scratch: Path,
    catalogue: list[Component],
    fleet: npt.NDArray[np.int32],
    questions: list[Question],
) -> tuple[list[float], list[tuple[int, int, list[str]]], int]:
    """Runs the same queries on a table with one row for each node and component, clustered by component."""
    say(f"sbom: a table of {NODES * COMPONENTS} rows, for comparison")
    path = scratch / "plain.sqlite"
    db = sqlite3.connect(path)
    db.executescript(
        "PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF; PRAGMA cache_size = -262144;"
        "CREATE TABLE node (id INTEGER PRIMARY KEY, name TEXT, zone INTEGER);"
        "CREATE INDEX node_zone ON node (zone);"
        "CREATE TABLE component (id INTEGER PRIMARY KEY, purl TEXT, version TEXT);"
        "CREATE TABLE holding (component INTEGER, node INTEGER, PRIMARY KEY (component, node)) WITHOUT ROWID;"
    )
    db.executemany(
        "INSERT INTO node VALUES (?, ?, ?)", ((n, _node_id(n), n % ZONES) for n in range(NODES))
    )
    db.executemany(
        "INSERT INTO component VALUES (?, ?, ?)",
        ((n, c.package.purl(), c.version) for n, c in enumerate(catalogue)),
    )
    db.execute("CREATE INDEX component_purl ON component (purl)")
    for rows in _holdings(fleet):
        db.executemany("INSERT INTO holding VALUES (?, ?)", rows)
    db.commit()
    taken, answers = [], []
    for number, question in enumerate([*questions[:WARM_UP], *questions]):
        began_s = time.perf_counter()
        answer = _ask_plain(db, question)
        if number >= WARM_UP:
            taken.append((time.perf_counter() - began_s) * 1000)
            answers.append(answer)
    db.close()
    return taken, answers, path.stat().st_size


def _holdings(fleet: npt.NDArray[np.int32]) -> Iterator[list[tuple[int, int]]]:
    """Yields pairs of component and node, in order."""
    pairs = fleet.astype(np.int64) * NODES + np.arange(NODES)[:, None]
    keys = np.sort(pairs.reshape(-1))
    for at in range(0, len(keys), ROWS_AT_ONCE):
        some = keys[at : at + ROWS_AT_ONCE]
        yield list(zip((some // NODES).tolist(), (some % NODES).tolist(), strict=True))


def _ask_plain(db: sqlite3.Connection, question: Question) -> tuple[int, int, list[str]]:
    range_ = read_range(question.text, question.package)
    versions = db.execute(
        "SELECT id, version FROM component WHERE purl = ?", (question.package.purl(),)
    ).fetchall()
    wanted = [id_ for id_, version in versions if range_.evaluate(version) is InRange.YES]
    marks, zones = ",".join("?" * len(wanted)), ",".join("?" * len(question.zones))
    query = f"FROM holding JOIN node ON node.id = node WHERE component IN ({marks}) AND zone IN ({zones})"
    values = (*wanted, *question.zones)
    asked = db.execute(
        f"SELECT count(*) FROM node WHERE zone IN ({zones})",  # noqa: S608
        question.zones,
    ).fetchone()[0]
    affected = db.execute(f"SELECT count(DISTINCT node) {query}", values).fetchone()[0]
    page = db.execute(f"SELECT DISTINCT name {query} ORDER BY name LIMIT {PAGE}", values)
    return asked, affected, [row[0] for row in page]


def _read_ms(catalogue: list[Component], fleet: npt.NDArray[np.int32]) -> float:
    """Returns the milliseconds to validate and read one document."""
    taken = []
    for row in fleet[:READS].tolist():
        components = [
            {
                "type": "library",
                "bom-ref": catalogue[c].package.purl(catalogue[c].version),
                "name": catalogue[c].package.name,
                "version": catalogue[c].version,
                "purl": catalogue[c].package.purl(catalogue[c].version),
            }
            for c in row
        ]
        document = {"bomFormat": "CycloneDX", "specVersion": "1.6", "components": components}
        data = json.dumps(document).encode()
        began_s = time.perf_counter()
        read_sbom(data)
        taken.append((time.perf_counter() - began_s) * 1000)
    return percentile(taken, 50)
