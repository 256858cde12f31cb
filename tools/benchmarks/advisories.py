"""Benchmark: matches 50,000 advisories with the fleet of the benchmark `sbom`. The baseline is osv-scanner, offline,
with the same archives and the SBOMs of 100 hosts, one call each. The figures are processor time.

Each advisory is about one of the catalogue's 2,000 packages, so nearly all must be evaluated. The whole pass imports
the archives into an empty store, matches them, and answers `ListVulnerabilities` for all nodes: the totals, and a page
of 100 with their nodes counted. The product counts the nodes of other pages only on request. A new record is imported
and matched, and its nodes are found as for `FindVulnerableNodes`.

The product's parts run in this process, in threads as in a controller, without gRPC. Meanwhile, the event loop serves
calls for the vulnerabilities of one node, which is not matched yet. Their cost counts, too.

All verdicts and counts are compared with what the records were made from, and those for PyPI also with osv-scanner.
"""

from __future__ import annotations

import asyncio
import gc
import json
import random
import resource
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from controller.features.advisories.feeds.importing import import_into
from controller.features.advisories.feeds.store import FeedStore
from controller.features.advisories.matching.api import find_exposure, list_page
from controller.features.advisories.matching.matcher import Matcher
from controller.features.advisories.matching.matches import Matches
from controller.features.advisories.matching.postings import Numbers
from controller.features.advisories.matching.survey import Stores, Survey
from controller.features.advisories.matching.uses import Place, node_uses
from controller.features.advisories.osv.ecosystems import ecosystem_of
from controller.features.advisories.osv.evaluation import Status
from controller.features.advisories.vex.products import Product
from controller.features.advisories.vex.suppressions import Suppressions
from controller.features.supply.sboms.sbom import Component
from controller.features.supply.sboms.store import SbomStore
from controller.fleet.supply.installed import Installed
from controller.main import SWITCH_INTERVAL_S
from controller.readmodel.node_summary import NodeSummary
from controller.scheduling.steady_clock import wall_clock_ms
from controller.telemetry import gc_tuning
from souverix.v1 import vulnerability_pb2
from tools.benchmarks import sbom
from tools.benchmarks.report import RUNS, percentile, report, rounded, say
from tools.lab.osv_scanner import sbom_of, scan, write_archive
from tools.lab.processes import find_program

RECORDS = 50_000
SCANNED = 100
PAGE = 100

#: The hosts' release of Debian. Each record also has entries for the two next to it.
RELEASE = 12

#: Seconds between two calls during the pass.
CALL_EVERY_S = 0.5


class Invented(NamedTuple):
    """An advisory, and what it is meant to say."""

    ecosystem: str
    cve: str
    #: Indices into the catalogue.
    affected: range
    record: dict[str, Any]


class Fleet:
    """The nodes, and the parts of a controller that match their SBOMs."""

    def __init__(self, directory: Path, nodes: int) -> None:
        self.catalogue = [
            each._replace(distro_release=str(RELEASE)) if each.source else each
            for each in sbom.all_components()
        ]
        self.hosts = sbom.fleet_of(nodes)
        self.rows = np.arange(nodes)
        self.matches = Matches()
        path = directory / "sboms.sqlite"
        self._columns, self._documents, _ = sbom.index_fleet(path, self.catalogue, self.hosts)
        for row, releases in enumerate(sbom.running_releases(nodes)):
            installed = tuple(Installed(f"service-{n}", "1", f"release-{n}") for n in releases)
            summary = NodeSummary(domain=f"zone-{row % sbom.ZONES}", installed=installed)
            self._columns.put(self._columns.ids.id_of(row), summary)
        self._stores = Stores(FeedStore(directory / "advisories.sqlite"), SbomStore(path))
        self._releases = self._stores.sboms.lookup([f"release-{n}" for n in range(sbom.RELEASES)])
        self._matcher = Matcher(*self._stores)
        self._feeds = self._stores.feeds.feeds()

    def close(self) -> None:
        """Closes the stores."""
        self._stores.feeds.close()
        self._stores.sboms.close()

    def match(self, files: Sequence[Path]) -> None:
        """Imports files, and matches what they change. Blocks."""
        feeds, changed = self._stores.feeds, set[str]()
        for path in files:
            changed |= import_into(feeds, path, wall_clock_ms()).changed
        self.matches, self._feeds = self._matcher.update(changed), feeds.feeds()

    async def survey(self, rows: Numbers) -> Survey:
        """Returns a survey of some nodes, by the last pass."""
        uses = await node_uses(self._columns, self._documents, rows, self._releases_of)
        return Survey(self._stores, self.matches, list(self._feeds.values()), Suppressions(), uses)

    async def first_page(self, rows: Numbers) -> vulnerability_pb2.ListVulnerabilitiesResponse:
        """Lists the vulnerabilities of some nodes."""
        request = vulnerability_pb2.ListVulnerabilitiesRequest(page_size=PAGE)
        return await asyncio.to_thread(list_page, request, await self.survey(rows))

    def nodes_with(self, components: range) -> int:
        """Counts the hosts that have one of some components, without the product."""
        has = (self.hosts >= components.start) & (self.hosts < components.stop)
        return int(has.any(axis=1).sum())

    def _releases_of(self, domain: str, on: Sequence[Installed]) -> Iterator[tuple[int, Place]]:
        for component, version, digest in on:
            place = Place(domain, Product(component, version), component, digest, version, digest)
            yield self._releases[digest].number, place


def run(nodes: int = sbom.NODES, records: int = RECORDS, scanned: int = SCANNED) -> dict[str, Any]:
    """Returns the report: the processor seconds of the whole pass. Raises `AssertionError` for a wrong answer."""
    scanner, chance = find_program("osv-scanner"), random.Random(sbom.SEED)
    with tempfile.TemporaryDirectory() as scratch, closing(Fleet(Path(scratch), nodes)) as fleet:
        directory = Path(scratch)
        invented = [_invent(number, fleet.catalogue, chance) for number in range(records + RUNS)]
        first, later = invented[:records], invented[records:]
        archives = [
            write_archive(directory, name, (e.record for e in first if e.ecosystem == name))
            for name in ("Debian", "PyPI")
        ]
        say(f"advisories: a pass over {records} records")
        with _as_a_controller():
            pass_s, calls_ms = asyncio.run(_whole_pass(fleet, archives, first))
            new_s = [asyncio.run(_new_record(fleet, directory, each)) for each in later]
            began_s = time.process_time()
            asyncio.run(fleet.first_page(fleet.rows))
            list_s = time.process_time() - began_s
        say(
            f"advisories: {pass_s:.1f} s, a new record {max(new_s):.2f} s at most; now {scanned} calls of osv-scanner"
        )
        rows = chance.sample(range(nodes), scanned)
        scanner_s = sum(_scan_s(scanner, directory, fleet, row, first) for row in rows)
    return report(
        "advisories",
        "s of CPU",
        [pass_s],
        {"osv-scanner": [scanner_s]},
        nodes=nodes,
        records=records,
        scanned=scanned,
        vulnerabilities=len(fleet.matches.vulnerabilities),
        new_record_ms=[rounded(each * 1000) for each in new_s],
        new_record_to_pass=rounded(statistics.median(new_s) / pass_s),
        list_ms=rounded(list_s * 1000),
        calls_meanwhile=len(calls_ms),
        call_p50_ms=rounded(percentile(calls_ms, 50)),
        call_max_ms=rounded(max(calls_ms)),
    )


@contextmanager
def _as_a_controller() -> Iterator[None]:
    """Gives the interpreter a controller's settings."""
    interval_s, thresholds = sys.getswitchinterval(), gc.get_threshold()
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    gc_tuning.begin()
    try:
        yield
    finally:
        sys.setswitchinterval(interval_s)
        gc.set_threshold(*thresholds)


def _invent(number: int, catalogue: Sequence[Component], chance: random.Random) -> Invented:
    """Returns an advisory whose bounds lie between the catalogue's versions. No two have the same fix."""
    lowest = chance.randrange(sbom.PACKAGES) * sbom.VERSIONS
    package, cve = catalogue[lowest].package, f"CVE-2099-{number:05}"
    ecosystem = ecosystem_of(package)
    end = chance.randint(1, sbom.VERSIONS)
    start = chance.randrange(end) if ecosystem == "PyPI" else 0

    def entry(name: str, fixed: str) -> dict[str, Any]:
        events = [{"introduced": f"1.{start}" if start else "0"}]
        events += [{"fixed": fixed}] if end < sbom.VERSIONS else []
        ranges = [{"type": "ECOSYSTEM", "events": events}]
        return {"package": {"ecosystem": name, "name": package.name}, "ranges": ranges}

    fixed = f"{end - 1}.{number + 10}"
    if ecosystem == "PyPI":
        entries = [entry(ecosystem, f"1.{fixed}")]
    else:
        releases = enumerate(range(RELEASE - 1, RELEASE + 2))
        entries = [entry(f"Debian:{n}", f"{major}.{fixed}-1+deb{n}u1") for major, n in releases]
    impact = "/".join(f"{metric}:{chance.choice('LH')}" for metric in "CIA")
    vector = f"CVSS:3.1/AV:{chance.choice('NALP')}/AC:L/PR:N/UI:N/S:U/{impact}"
    record = {
        "id": f"x_TEST-{number}",
        "modified": "2026-01-01T00:00:00Z",
        "summary": f"An invented flaw in {package.name}",
        "aliases" if ecosystem == "PyPI" else "upstream": [cve],
        "severity": [{"type": "CVSS_V3", "score": vector}],
        "affected": entries,
    }
    return Invented(ecosystem, cve, range(lowest + start, lowest + end), record)


async def _whole_pass(
    fleet: Fleet, archives: Sequence[Path], invented: Sequence[Invented]
) -> tuple[float, list[float]]:
    """Returns the processor seconds, and the milliseconds of each call meanwhile, from when it was due."""
    began_s, calls_ms = time.process_time(), []
    matching = asyncio.create_task(asyncio.to_thread(fleet.match, archives))
    while not matching.done():
        due_s = time.perf_counter() + CALL_EVERY_S
        await asyncio.sleep(CALL_EVERY_S)
        await fleet.first_page(fleet.rows[:1])
        calls_ms.append((time.perf_counter() - due_s) * 1000)
    await matching
    page = await fleet.first_page(fleet.rows)
    spent_s = time.process_time() - began_s
    _check_pass(fleet, invented, page)
    return spent_s, calls_ms


def _check_pass(
    fleet: Fleet, invented: Sequence[Invented], page: vulnerability_pb2.ListVulnerabilitiesResponse
) -> None:
    is_present = np.bincount(fleet.hosts.reshape(-1), minlength=len(fleet.catalogue)) > 0
    meant = {each.cve: each.affected for each in invented if is_present[each.affected].any()}
    matches = fleet.matches
    _check("the vulnerabilities", set(matches.vulnerabilities), set(meant))
    for cve, matched in matches.vulnerabilities.items():
        found = {matches.components[id_]: each.status for id_, each in matched.verdicts.items()}
        _check(
            cve, found, {fleet.catalogue[c]: Status.AFFECTED for c in meant[cve] if is_present[c]}
        )
    _check("the totals", sum(count for _, count in page.counts.ListFields()), len(meant))
    _check("the size of the page", len(page.vulnerabilities), min(PAGE, len(meant)))
    for each in page.vulnerabilities:
        _check(f"the nodes of {each.id}", each.affected_nodes, fleet.nodes_with(meant[each.id]))


async def _new_record(fleet: Fleet, directory: Path, new: Invented) -> float:
    """Returns the processor seconds from the file of one record to its nodes."""
    path = directory / "new.json"
    path.write_text(json.dumps(new.record))
    request = vulnerability_pb2.FindVulnerableNodesRequest(vulnerability=new.cve)
    began_s = time.process_time()
    await asyncio.to_thread(fleet.match, [path])
    found = await asyncio.to_thread(find_exposure, request, await fleet.survey(fleet.rows))
    spent_s = time.process_time() - began_s
    _check(f"the nodes of {new.cve}", len(found.listed_rows), fleet.nodes_with(new.affected))
    return spent_s


def _scan_s(
    scanner: str, directory: Path, fleet: Fleet, row: int, invented: Sequence[Invented]
) -> float:
    """Returns the processor seconds that osv-scanner takes for one host."""
    held = set(fleet.hosts[row].tolist())
    components = [fleet.catalogue[c] for c in held]
    document = sbom_of(each.package.purl(each.version, each.distro_release) for each in components)
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    found = scan(scanner, directory, document)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    # For Debian, osv-scanner 2.2.2 does not use the release that an SBOM names.
    _check(
        "what osv-scanner finds for PyPI",
        {each.advisory for each in found if each.ecosystem == "PyPI"},
        {e.record["id"] for e in invented if e.ecosystem == "PyPI" and held & set(e.affected)},
    )
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def _check(what: str, found: object, expected: object) -> None:
    if found != expected:
        raise AssertionError(f"{what}: {found!s:.200} instead of {expected!s:.200}")
