"""A node is "not affected" only if a feed has evidence for it. All records are invented."""

import json

import pytest

from controller.features.advisories.feeds.live import LiveFeeds
from controller.features.supply.sboms.kernels import RUNNING_KERNEL
from tests.support.builders.advisories import osv_affected, osv_record
from tests.support.builders.feeds import build_zip, import_feed
from tests.unit.controller.features.advisories.matching.exposures import AFFECTED, UNAFFECTED, UNCOVERED, get_exposure
from tests.unit.controller.features.advisories.queries import (
    gaps_in,
    import_advisories,
    list_vulnerabilities,
    wait_for_items,
)
from tests.unit.controller.features.supply.artifact_steps import report_sbom
from tests.unit.controller.features.supply.sboms.sbom_steps import complete_sbom
from tests.unit.controller.harness import Controller

CVE, UNDECIDED = "CVE-2099-0001", "UNKNOWN_VERSION"


def deb_sbom(name: str, version: str, system: str = "debian-12", source: str = "") -> bytes:
    distribution = system.partition("-")[0]
    return complete_sbom(f"pkg:deb/{distribution}/{name}@{version}?distro={system}&upstream={source or name}")


def advisory(id_: str, ecosystem: str, name: str, day: str = "2025-12-01", **fields: object) -> bytes:
    return osv_record(id_, osv_affected(ecosystem, name, "introduced=0 fixed=2-1"), published=day, **fields)


@pytest.mark.parametrize(
    ("last_day", "expected", "gaps"),
    [
        ("2025-12-01", UNAFFECTED, {}),
        ("2025-11-30", UNCOVERED, {}),
        ("2025-10-17", UNCOVERED, {"no current advisories for Debian 12": 1}),
    ],
)
async def test_release_is_ruled_out_only_if_the_feed_tracked_it_when_the_advisory_appeared(
    root: Controller, last_day: str, expected: str, gaps: dict[str, int]
) -> None:
    await report_sbom(root, "edge", deb_sbom("oak", "1-1"))
    await import_advisories(root, advisory("OLD", "Debian:12", "elm", last_day), advisory(CVE, "Debian:13", "oak"))
    assert await get_exposure(root, CVE) == expected
    assert gaps_in(await list_vulnerabilities(root)) == gaps


async def test_feed_that_predates_an_advisory_does_not_rule_it_out(root: Controller) -> None:
    await report_sbom(root, "edge", complete_sbom("pkg:pypi/oak@1"))
    await import_advisories(root, advisory("OLD", "PyPI", "elm", modified="2025-11-01T00:00:00Z"))
    await import_feed(root.stub, advisory(CVE, "npm", "oak"))
    assert await get_exposure(root, CVE) == UNCOVERED


async def test_entry_for_all_releases_does_not_show_that_a_release_is_tracked(root: Controller) -> None:
    await report_sbom(root, "edge", deb_sbom("oak", "1-1", "debian-9"))
    await import_advisories(root, advisory("OWN", "Debian", "elm"), advisory(CVE, "Debian:13", "oak"))
    assert await get_exposure(root, CVE) == UNCOVERED
    assert gaps_in(await list_vulnerabilities(root)) == {"no current advisories for Debian 9": 1}


async def test_archive_without_publication_times_has_them_after_another_import(root: Controller) -> None:
    records = advisory("OLD", "Debian:12", "elm"), advisory(CVE, "Debian:13", "oak")
    await report_sbom(root, "edge", deb_sbom("oak", "1-1"))
    await import_advisories(root, *records)
    with root.host.get(LiveFeeds).store.transaction() as transaction:
        transaction.state("Debian").archive.ClearField("last_published_ms")  # As release 0.1.0 stores it.
    await root.stop()
    await root.start()
    assert await get_exposure(root, CVE) == UNCOVERED
    assert not gaps_in(await list_vulnerabilities(root))

    await import_advisories(root, *records)
    assert await get_exposure(root, CVE) == UNAFFECTED


@pytest.mark.parametrize(("ended", "expected"), [("12", UNCOVERED), ("11", UNAFFECTED)])
async def test_advisory_for_all_packages_ends_the_coverage_of_its_release(
    root: Controller, ended: str, expected: str
) -> None:
    await report_sbom(root, "edge", deb_sbom("oak", "1-1"))
    await import_advisories(root, advisory("OLD", "Debian:12", "elm"), advisory(CVE, "Debian:13", "oak"))
    assert await get_exposure(root, CVE) == UNAFFECTED

    await import_feed(root.stub, advisory("x_EOL", f"Debian:{ended}", "*", schema_version="1.9.0"))

    assert await get_exposure(root, CVE) == await get_exposure(root, "x_EOL") == expected
    gaps = {"x_EOL applies to all packages of Debian 12": 1} if expected == UNCOVERED else {}
    assert gaps_in(await list_vulnerabilities(root)) == gaps


@pytest.mark.parametrize(
    ("schema", "version", "expected"),
    [
        ("1.9.1", "2-1", UNAFFECTED),
        ("1.10.0", "2-1", UNCOVERED),
        ("1.x", "2-1", UNCOVERED),
        ("1.10.0", "1-1", AFFECTED),
    ],
)
async def test_record_with_a_newer_schema_finds_nodes_but_rules_out_none(
    root: Controller, schema: str, version: str, expected: str
) -> None:
    await report_sbom(root, "edge", deb_sbom("oak", version))
    await import_advisories(
        root, advisory("OLD", "Debian:12", "elm"), advisory(CVE, "Debian:12", "oak", schema_version=schema)
    )
    assert await get_exposure(root, CVE) == expected
    assert bool(gaps_in(await list_vulnerabilities(root))) == (expected != UNAFFECTED)


async def test_record_with_a_newer_schema_does_not_show_that_a_release_is_tracked(root: Controller) -> None:
    await report_sbom(root, "edge", deb_sbom("oak", "1-1"))
    await import_advisories(
        root, advisory("NEW", "Debian:12", "elm", schema_version="1.10.0"), advisory(CVE, "Debian:13", "oak")
    )
    assert await get_exposure(root, CVE) == UNCOVERED


async def test_small_archive_does_not_cover_its_ecosystem(root: Controller) -> None:
    await report_sbom(root, "edge", deb_sbom("oak", "1-1"))
    reply = await import_feed(root.stub, build_zip([advisory("x_ACME-1", "Debian:12", "acme")]), complete=False)
    assert reply.partial_ecosystems == ["Debian"]
    assert gaps_in(await list_vulnerabilities(root)) == {"no complete feed for Debian": 1}


@pytest.mark.parametrize(
    ("name", "version", "source", "expected"),
    [
        ("linux-perf", "1-1", "linux", UNDECIDED),
        ("linux-perf", "2-1", "linux", UNAFFECTED),
        ("bpftool", "7.1", "linux%401-1", UNDECIDED),
        ("linux-doc", "1-1", "linux", UNAFFECTED),
        ("linux-image-acme", "6.1.5-1", "linux-acme", UNCOVERED),
        ("acme-kernel", "6.1.5-1", "acme-kernel", UNCOVERED),
        ("linux-image-amd64", "6.1.5-1", "linux-latest", UNAFFECTED),
        ("nfs-kernel-server", "2.6.2-4", "nfs-utils", UNAFFECTED),
    ],
)
async def test_programs_from_kernel_sources_are_not_ruled_out(
    root: Controller, name: str, version: str, source: str, expected: str
) -> None:
    await report_sbom(root, "edge", deb_sbom(name, version, source=source))
    await import_advisories(root, advisory(CVE, "Debian:12", "linux"))
    assert await get_exposure(root, CVE) == expected


async def test_rpm_kernel_tool_is_not_ruled_out(root: Controller) -> None:
    await report_sbom(
        root, "edge", complete_sbom("pkg:rpm/redhat/perf@1-1?distro=rhel-9.4&upstream=kernel-1-1.src.rpm")
    )
    await import_advisories(root, advisory(CVE, "Red Hat:enterprise_linux:9::baseos", "perf"))
    assert await get_exposure(root, CVE) == UNDECIDED


@pytest.mark.parametrize(("running", "expected"), [("5.15.0-10", UNAFFECTED), ("5.15.0-1", UNDECIDED)])
async def test_only_the_running_kernels_tools_count(root: Controller, running: str, expected: str) -> None:
    sbom = json.loads(
        complete_sbom(
            f"pkg:deb/ubuntu/linux-image-{running}-generic@5.15.0-10.1?distro=ubuntu-22.04&upstream=linux",
            "pkg:deb/ubuntu/linux-tools-5.15.0-1@5.15.0-1.1?distro=ubuntu-22.04&upstream=linux",
        )
    )
    sbom.setdefault("metadata", {})["properties"] = [{"name": RUNNING_KERNEL, "value": f"{running}-generic"}]
    await report_sbom(root, "edge", json.dumps(sbom).encode())
    entry = osv_affected("Ubuntu:22.04:LTS", "linux", "introduced=0 fixed=5.15.0-5.1")
    await import_advisories(root, osv_record(CVE, entry))
    assert await get_exposure(root, CVE) == expected


@pytest.mark.parametrize(
    ("name", "version", "expected"),
    [
        pytest.param("dropped", "3-1", UNCOVERED, id="dropped-from-the-release"),
        pytest.param("kept", "3-1", UNCOVERED, id="inherited-from-the-preceding-release"),
        pytest.param("kept", "3-1ubuntu0.1", UNCOVERED, id="updated-in-the-preceding-release"),
        pytest.param("kept", "4-1", UNAFFECTED, id="built-for-the-release"),
        pytest.param("dropped", "3-1ubuntu0.22.04.1", UNAFFECTED, id="names-the-release"),
    ],
)
async def test_advisory_for_an_earlier_ubuntu_release_rules_out_only_builds_of_the_current_one(
    root: Controller, name: str, version: str, expected: str
) -> None:
    await report_sbom(root, "edge", deb_sbom(name, version, "ubuntu-22.04"))
    await import_advisories(
        root,
        osv_record(CVE, osv_affected("Ubuntu:20.04:LTS", name, "introduced=0", versions=["1-1"])),
        osv_record("OTHER", osv_affected("Ubuntu:22.04:LTS", "kept", "introduced=0", versions=["3-1", "4-1"])),
    )
    assert await get_exposure(root, CVE) == expected


@pytest.mark.parametrize(
    "update",
    [
        pytest.param({"ecosystem": "Debian:13"}, id="release-left-the-feed"),
        pytest.param({"ecosystem": "Debian:13", "schema_version": "1.10.0"}, id="newer-schema"),
    ],
)
async def test_item_stays_open_if_its_advisory_stops_covering_the_release(
    root: Controller, update: dict[str, str]
) -> None:
    await report_sbom(root, "edge", deb_sbom("oak", "1-1"))
    await import_advisories(root, advisory(CVE, "Debian:12", "oak"))
    await wait_for_items(root, 1)

    await import_advisories(root, advisory(CVE, name="oak", modified="2026-02-01T00:00:00Z", **update))

    await wait_for_items(root, 1, "cannot determine")
