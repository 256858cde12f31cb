"""Tests kernels, old releases and third-party builds, from a host's dpkg database to the API.

Unless marked as invented, the IDs, ranges and dates are excerpts of real records. Each record cites its commit in
github.com/vulsio/vuls-data-raw-debian-osv or github.com/canonical/ubuntu-security-notices.
"""

import dataclasses
import tempfile
from pathlib import Path

import pytest

from souverix.node.host.linux_host import LinuxHost
from souverix.node.host.sbom import build_sbom_blob
from souverix.v1.vulnerability_pb2 import FindVulnerableNodesRequest
from tests.support.builders.advisories import osv_affected, osv_record
from tests.support.builders.feeds import build_tar_xz, import_feed
from tests.unit.controller.features.advisories.matching.exposures import (
    AFFECTED,
    GLIBC_CVE,
    KERNEL_CVE,
    UNAFFECTED,
    UNCOVERED,
    get_exposure,
    list_fixes,
)
from tests.unit.controller.features.advisories.queries import (
    gaps_in,
    get_exposures,
    import_advisories,
    list_vulnerabilities,
    wait_for_items,
)
from tests.unit.controller.features.supply.artifact_steps import report_sbom
from tests.unit.controller.features.supply.sboms.sbom_steps import complete_sbom
from tests.unit.controller.harness import Controller

DEBIAN_RECORDS = (
    # Commit 3ec2a8f.
    osv_record(
        KERNEL_CVE,
        osv_affected("Debian:11", "linux", "introduced=0 fixed=5.10.209-2"),
        osv_affected("Debian:12", "linux", "introduced=0 fixed=6.1.76-1", versions=["6.1.76-1~bpo11+1"]),
        osv_affected("Debian:13", "linux", "introduced=0 fixed=6.6.15-1"),
        published="2024-01-31T13:15:10Z",
    ),
    # Commit 033d154.
    osv_record(
        GLIBC_CVE,
        osv_affected("Debian:11", "glibc", "introduced=0"),
        osv_affected("Debian:12", "glibc", "introduced=0"),
        osv_affected("Debian:13", "glibc", "introduced=0 fixed=2.40-6"),
        published="2025-01-22T13:15:20Z",
    ),
)


def package(name: str, version: str, source: str, built_using: str = "") -> str:
    """Returns a stanza of dpkg's status file."""
    return (
        f"Package: {name}\nStatus: install ok installed\nVersion: {version}\n"
        f"Source: {source}\nBuilt-Using: {built_using}\n"
    )


def signed_kernel(release: str, version: str, series: str = "") -> str:
    """Returns the stanza of a standard Debian kernel."""
    source = f"linux-signed{series}-amd64 ({version.replace('-', '+')})"
    return package(f"linux-image-{release}", version, source, f"linux{series} (= {version})")


def host(uname: str, *packages: str, system: str = "debian 12") -> bytes:
    """Returns the SBOM that an agent generates, without Python packages. `uname` is the output of `uname -rv`."""
    distribution, number = system.split()
    release, _, version = uname.partition(" ")
    files = {
        "etc/os-release": f"ID={distribution}\nNAME={distribution}\nVERSION={number}\nVERSION_ID={number}\n",
        "var/lib/dpkg/status": "\n".join(packages),
        "proc/sys/kernel/osrelease": release,
        "proc/sys/kernel/version": version,
    }
    with tempfile.TemporaryDirectory() as directory:
        for name, text in files.items():
            (path := Path(directory, name)).parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)
        linux = LinuxHost(Path(directory))
        installed = dataclasses.replace(linux.packages(), python=(), conda=())
        blob = build_sbom_blob(installed, linux.inventory().os)
    assert blob is not None
    return b"".join(blob.chunks.values())


OLD_UNAME = "6.1.0-17-amd64 #1 SMP PREEMPT_DYNAMIC Debian 6.1.69-1 (2023-12-30)"
OLD_KERNEL = signed_kernel("6.1.0-17-amd64", "6.1.69-1")
FIXED_KERNEL = signed_kernel("6.1.0-18-amd64", "6.1.76-1")
HEADERS = package("linux-libc-dev", "6.1.69-1", "linux")


async def test_host_is_affected_until_it_runs_the_fixed_kernel(root: Controller) -> None:
    await import_advisories(root, *DEBIAN_RECORDS)
    await report_sbom(root, "edge", host(OLD_UNAME, OLD_KERNEL))
    assert await list_fixes(root) == ["6.1.76-1"]

    await report_sbom(root, "edge", host(OLD_UNAME, OLD_KERNEL, FIXED_KERNEL, HEADERS), 2)
    assert await get_exposure(root) == AFFECTED
    assert await list_fixes(root) == ["6.1.76-1 (reboot required)"]
    await wait_for_items(root, 1, "the fix is installed on 1 node and requires only a reboot")

    await report_sbom(root, "edge", host(OLD_UNAME, FIXED_KERNEL), 3)
    assert await get_exposure(root) == UNCOVERED
    await wait_for_items(root, 1, "cannot determine")

    await report_sbom(root, "edge", host("6.1.0-18-amd64", OLD_KERNEL, FIXED_KERNEL, HEADERS), 4)
    assert await get_exposure(root) == UNAFFECTED
    assert not gaps_in(await list_vulnerabilities(root))
    await wait_for_items(root, 0)


@pytest.mark.parametrize(
    ("packages", "fix"),
    [
        pytest.param(
            [signed_kernel("6.1.0-17-amd64", "6.1.76-1")], "6.1.76-1 (reboot required)", id="upgraded-in-place"
        ),
        pytest.param(
            [OLD_KERNEL, signed_kernel("6.5.0-0.deb12.4-amd64", "6.5.10-1~bpo12+1")],
            "6.1.76-1",
            id="newer-but-vulnerable",
        ),
        pytest.param(
            [OLD_KERNEL, package("linux-image-6.1.0-18-amd64-dbg", "6.1.76-1", "linux")], "6.1.76-1", id="debug-symbols"
        ),
    ],
)
async def test_reboot_is_suggested_only_if_a_fixed_kernel_is_installed(
    root: Controller, packages: list[str], fix: str
) -> None:
    await import_advisories(root, *DEBIAN_RECORDS)
    await report_sbom(root, "edge", host(OLD_UNAME, *packages))
    assert await list_fixes(root) == [fix]


@pytest.mark.parametrize(
    ("name", "source", "expected"),
    [
        ("linux-libc-dev", "linux", UNAFFECTED),
        ("usbip", "linux", "UNKNOWN_VERSION"),
        ("linux-headers-amd64", "linux-signed-amd64%406.1.69%2B1", UNAFFECTED),
        ("linux-image-6.1.0-17-amd64", "linux-signed-amd64%406.1.69%2B1", AFFECTED),
        ("linux-image-6.1.0-17-amd64-unsigned", "linux", AFFECTED),
    ],
)
async def test_only_kernels_in_a_scanner_sbom_match_kernel_advisories(
    root: Controller, name: str, source: str, expected: str
) -> None:
    await import_advisories(root, *DEBIAN_RECORDS)
    await report_sbom(root, "edge", complete_sbom(f"pkg:deb/debian/{name}@6.1.69-1?distro=debian-12&upstream={source}"))
    assert await get_exposure(root) == expected


@pytest.mark.parametrize(
    ("system", "version", "series", "fixes"),
    [
        ("debian 12", "6.5.10-1~bpo12+1", "", ["6.6.15-1"]),
        ("debian 11", "6.1.69-1~bpo11+1", "", ["6.1.76-1"]),
        ("debian 11", "6.1.76-1~bpo11+1", "", []),
        ("debian 12", "6.12.122-1~deb12u1", "-6.12", []),
        # The remaining versions are synthetic.
        ("debian 11", "6.1.69-1~deb11u1", "-6.1", ["6.1.76-1"]),
        ("debian 12", "5.10.205-2+deb11u1", "", ["5.10.209-2"]),
    ],
)
async def test_package_is_matched_against_the_release_that_it_came_from(
    root: Controller, system: str, version: str, series: str, fixes: list[str]
) -> None:
    await import_advisories(root, *DEBIAN_RECORDS)
    await report_sbom(root, "edge", host("6.0.0-amd64", signed_kernel("6.0.0-amd64", version, series), system=system))
    assert await list_fixes(root) == fixes
    assert not gaps_in(await list_vulnerabilities(root))


@pytest.mark.parametrize(
    ("uname", "installed", "reason"),
    [
        pytest.param(
            "6.1.0-rpi7-rpi-v8 #1 SMP PREEMPT Debian 1:6.1.63-1+rpt1 (2023-11-24)",
            package("linux-image-6.1.0-rpi7-rpi-v8", "1:6.1.63-1+rpt1", "linux"),
            "third-party builds: linux",
            id="raspberry-pi-os",
        ),
        pytest.param(
            "6.6.1",
            package("linux-image-6.6.1", "6.6.1-1", "linux-upstream"),
            "third-party builds: linux-upstream",
            id="self-built",
        ),
        pytest.param(
            "6.5.11-7-pve",
            FIXED_KERNEL,
            "running kernels that no installed package provides: 6.5.11-7-pve",
            id="container",
        ),
    ],
)
async def test_foreign_kernel_is_unknown_only_for_kernel_vulnerabilities(
    root: Controller, uname: str, installed: str, reason: str
) -> None:
    await import_advisories(root, *DEBIAN_RECORDS)
    await report_sbom(root, "edge", host(uname, installed))
    await report_sbom(root, "standard", host("6.1.0-18-amd64", FIXED_KERNEL))
    assert await get_exposures(root, KERNEL_CVE, include_unknown=True) == {"edge": UNCOVERED}
    assert await get_exposure(root, GLIBC_CVE) == UNAFFECTED
    assert gaps_in(await list_vulnerabilities(root)) == {f"the Debian feed does not cover {reason}": 1}


@pytest.mark.parametrize(
    ("version", "expected"), [("2.41-12", UNAFFECTED), ("2.41-12+rpt1", UNCOVERED), ("2.40-5+rpt1", AFFECTED)]
)
async def test_third_party_rebuild_is_never_ruled_out(root: Controller, version: str, expected: str) -> None:
    await import_advisories(root, *DEBIAN_RECORDS)
    await report_sbom(root, "edge", host("", package("libc6", version, "glibc"), system="debian 13"))
    assert await get_exposure(root, GLIBC_CVE) == expected


@pytest.mark.parametrize(("id_", "published"), [("DLA-9001-1", "2025-01-20"), ("CVE-2099-0001", "2024-06-30")])
async def test_end_of_life_release_is_unknown_despite_remaining_records(
    root: Controller, id_: str, published: str
) -> None:
    invented = osv_affected("Debian:10", "glibc", "introduced=0 fixed=2.28-10+deb10u4")
    await import_advisories(root, *DEBIAN_RECORDS, osv_record(id_, invented, published=published))
    await report_sbom(root, "edge", host("", package("libc6", "2.28-10", "glibc"), system="debian 10"))
    assert await get_exposure(root, GLIBC_CVE) == UNCOVERED
    assert await get_exposure(root, id_) == AFFECTED
    assert gaps_in(await list_vulnerabilities(root)) == {"no current advisories for Debian 10": 1}


@pytest.mark.parametrize(("running", "expected"), [("5.4.0-1112-fips", AFFECTED), ("5.4.0-1116-fips", UNAFFECTED)])
async def test_fips_kernel_is_matched_against_ubuntus_own_archive(
    root: Controller, running: str, expected: str
) -> None:
    # Commit 03f64e4. The versions do not contain "fips", and `upstream` does not contain the plain CVE ID.
    entry = osv_affected(
        "Ubuntu:Pro:FIPS-updates:20.04:LTS",
        "linux-fips",
        "introduced=0 fixed=5.4.0-1116.126",
        versions=["5.4.0-1112.122"],
    )
    await import_feed(root.stub, build_tar_xz([osv_record("USN-7393-1", entry, upstream=["UBUNTU-CVE-2024-23848"])]))
    packages = (
        package("linux-image-5.4.0-1112-fips", "5.4.0-1112.122", "linux-signed-fips"),
        package("linux-modules-5.4.0-1112-fips", "5.4.0-1112.122", "linux-fips"),
        package("linux-fips-headers-5.4.0-1112", "5.4.0-1112.122", "linux-fips"),
        package("linux-image-unsigned-5.4.0-1116-fips", "5.4.0-1116.126", "linux-fips"),
    )
    await report_sbom(root, "edge", host(running, *packages, system="ubuntu 20.04"))
    assert await get_exposure(root, "CVE-2024-23848") == expected


@pytest.mark.parametrize(
    ("source", "version"),
    [
        pytest.param("linux-hwe-5.15", "5.15.0-100.110~20.04.1", id="left-behind-by-an-upgrade"),
        pytest.param("linux-acme", "5.15.0-100.1", id="vendor-flavour"),
    ],
)
async def test_ubuntu_kernel_is_unknown_until_the_feed_lists_it_for_its_release(
    root: Controller, source: str, version: str
) -> None:
    # The records are synthetic.
    ranges = "introduced=0 fixed=5.15.0-900.910"
    earlier_release = osv_affected("Ubuntu:20.04:LTS", "linux-hwe-5.15", "introduced=0 fixed=5.15.0-1.1")
    entries = (osv_affected("Ubuntu:22.04:LTS", "linux", ranges), earlier_release)
    await import_advisories(root, advisory := osv_record("CVE-2099-0001", *entries))
    kernel = package("linux-image-5.15.0-100-generic", version, source)
    await report_sbom(root, "edge", host("5.15.0-100-generic", kernel, system="ubuntu 22.04"))
    assert await get_exposure(root, "CVE-2099-0001") == UNCOVERED
    reason = "the Ubuntu feed does not cover kernels that it does not list for this release"
    assert gaps_in(await list_vulnerabilities(root)) == {f"{reason}: {source}": 1}

    fixed_long_ago = osv_affected("Ubuntu:22.04:LTS", source, "introduced=0 fixed=5.15.0-1.1")
    await import_advisories(root, advisory, osv_record("CVE-2099-0002", fixed_long_ago))
    assert await get_exposure(root, "CVE-2099-0001") == UNAFFECTED
    assert not gaps_in(await list_vulnerabilities(root))


@pytest.mark.parametrize(("build", "expected"), [("2.2", AFFECTED), ("2.10.6", AFFECTED), ("2.10.7", UNAFFECTED)])
async def test_fips_build_is_judged_by_its_own_stream(root: Controller, build: str, expected: str) -> None:
    # UBUNTU-CVE-2025-26465 at commit 120d1c6. The notice is synthetic, and repeats the main stream's entry.
    cve, prefix, fips = "CVE-2025-26465", "1:7.2p2-4ubuntu2.fips.", "Ubuntu:Pro:FIPS:16.04:LTS"
    main = osv_affected("Ubuntu:Pro:16.04:LTS", "openssh", "introduced=0 fixed=1:7.2p2-4ubuntu2.10+esm7")
    updates = osv_affected(fips, "openssh", f"introduced=0 fixed={prefix}2.10.7", versions=[f"{prefix}2.10.6"])
    certified = osv_affected(fips, "openssh", "introduced=0", versions=[f"{prefix}2.2"])
    await report_sbom(root, "edge", host("", package("ssh", prefix + build, "openssh"), system="ubuntu 16.04"))

    await import_advisories(root, notice := osv_record("USN-9001-1", main, upstream=[cve]))
    assert await get_exposure(root, cve) == "UNKNOWN_VERSION"

    await import_advisories(root, notice, osv_record(f"UBUNTU-{cve}", main, updates, certified, upstream=[cve]))
    assert await get_exposure(root, cve) == expected
    assert await list_fixes(root) == ([f"{prefix}2.10.7"] if expected == AFFECTED else [])


@pytest.mark.parametrize(("version", "expected"), [("0.142+rpt1", UNCOVERED), ("0.142+nmu1", UNAFFECTED)])
async def test_third_party_rebuild_of_a_native_package_is_not_ruled_out(
    root: Controller, version: str, expected: str
) -> None:
    invented = osv_affected("Debian:12", "oak", "introduced=0 fixed=0.142+deb12u1")
    await import_advisories(root, osv_record("CVE-2099-0001", invented))
    await report_sbom(root, "edge", host("", package("oak", version, "oak")))
    assert await get_exposure(root, "CVE-2099-0001") == expected


@pytest.mark.parametrize(
    ("name", "source", "expected"),
    [
        ("raspberrypi-kernel", "raspberrypi-firmware", UNCOVERED),
        ("proxmox-kernel-6.5.11-7-pve", "proxmox-kernel-6.5", UNCOVERED),
        ("linux-image-current-rockchip64", "linux-6.1.63", UNCOVERED),
        ("proxmox-kernel-helper", "proxmox-kernel-helper", UNAFFECTED),
    ],
)
async def test_vendor_kernel_in_a_scanner_sbom_is_not_ruled_out(
    root: Controller, name: str, source: str, expected: str
) -> None:
    await import_advisories(root, *DEBIAN_RECORDS)
    await report_sbom(root, "edge", complete_sbom(f"pkg:deb/debian/{name}@23.1-1?distro=debian-12&upstream={source}"))
    assert await get_exposure(root) == expected


async def test_listed_version_is_affected_despite_another_releases_suffix(root: Controller) -> None:
    # Debian 12's package index has this version. The record is synthetic.
    version = "1:15.0.2-0+deb11u1"
    entries = (
        osv_affected("Debian:11", "designate", "introduced=0 fixed=1:11.0.0-3"),
        osv_affected("Debian:12", "designate", "introduced=0", versions=[version]),
    )
    await import_advisories(root, osv_record("CVE-2099-0001", *entries))
    await report_sbom(root, "edge", host("", package("designate", version, "designate")))
    assert await get_exposure(root, "CVE-2099-0001") == AFFECTED


@pytest.mark.parametrize(
    ("system", "version", "expected"), [("debian 10", "2.28-10", UNCOVERED), ("debian 13", "2.41-12", UNAFFECTED)]
)
async def test_record_without_a_feed_rules_out_only_the_releases_that_it_names(
    root: Controller, system: str, version: str, expected: str
) -> None:
    await import_feed(root.stub, DEBIAN_RECORDS[1])
    await report_sbom(root, "edge", host("", package("libc6", version, "glibc"), system=system))
    assert await get_exposure(root, GLIBC_CVE) == expected


async def test_search_reports_only_the_gaps_that_may_hide_the_vulnerability(root: Controller) -> None:
    await import_advisories(root, *DEBIAN_RECORDS)
    nodejs = package("nodejs", "20.20.2-1nodesource1", "nodejs")
    await report_sbom(root, "edge", host("", nodejs, package("libc6", "2.41-12+rpt1", "glibc"), system="debian 13"))
    reason = "the Debian feed does not cover third-party builds: glibc"
    assert gaps_in(await list_vulnerabilities(root)) == {f"{reason}, nodejs": 1}

    for id_, gaps in {GLIBC_CVE: {reason: 1}, KERNEL_CVE: {}}.items():
        reply = await root.stub.FindVulnerableNodes(FindVulnerableNodesRequest(vulnerability=id_))
        assert gaps_in(reply) == gaps
        assert reply.coverage.unknown_nodes == reply.counts.unknown_no_feed == len(gaps)


@pytest.mark.parametrize(
    ("version", "events", "expected"),
    [
        pytest.param("1.1-1ubuntu2", "introduced=0", "UNKNOWN_VERSION", id="listed"),
        pytest.param("1.1-1ubuntu1", "introduced=0 fixed=1.1-1ubuntu3", "UNKNOWN_VERSION", id="older-than-the-fix"),
        pytest.param("1.0-1", "introduced=0", "UNKNOWN_VERSION", id="older-than-an-affected-version"),
        pytest.param("1.0-1", "introduced=1.1-1", UNAFFECTED, id="older-than-the-vulnerability"),
        pytest.param("2.0-0ubuntu0.21.10.1", "introduced=0", UNCOVERED, id="release-without-advisories"),
        pytest.param("3.0-0ubuntu0.22.04.1", "introduced=0", UNAFFECTED, id="current"),
    ],
)
async def test_leftover_from_an_ubuntu_upgrade_is_not_reported_as_unaffected(
    root: Controller, version: str, events: str, expected: str
) -> None:
    # The records are invented.
    await import_advisories(
        root,
        osv_record("CVE-2099-0001", osv_affected("Ubuntu:20.04:LTS", "cedar", events, versions=["1.1-1ubuntu2"])),
        osv_record("CVE-2099-0002", osv_affected("Ubuntu:22.04:LTS", "birch", "introduced=0")),
    )
    await report_sbom(root, "edge", host("", package("libcedar", version, "cedar"), system="ubuntu 22.04"))
    assert await get_exposure(root, "CVE-2099-0001") == expected


@pytest.mark.parametrize(
    ("version", "expected"),
    [
        pytest.param("1.1.1f-1ubuntu2.23", UNCOVERED, id="20.04"),
        pytest.param("3.0.2-0ubuntu1", UNAFFECTED, id="22.04"),
        pytest.param("3.0.2-0ubuntu1.3", UNAFFECTED, id="unlisted-update"),
    ],
)
async def test_ubuntu_build_that_predates_its_release_is_unknown_for_advisories_that_omit_its_origin(
    root: Controller, version: str, expected: str
) -> None:
    # The records are invented. The versions are among those that USN-6937-1 lists for openssl in 22.04.
    versions = ["1.1.1l-1ubuntu1", "3.0.0-1ubuntu1", "3.0.2-0ubuntu1", "3.0.2-0ubuntu1.2", "3.0.2-0ubuntu1.4"]
    old_branch_only = osv_record(
        "CVE-2099-0001", osv_affected("Ubuntu:20.04:LTS", "cedar", "introduced=0 fixed=1.1.1f-1ubuntu2.1")
    )
    await import_advisories(
        root,
        old_branch_only,
        osv_record("CVE-2099-0002", osv_affected("Ubuntu:22.04:LTS", "cedar", "introduced=0", versions=versions)),
        osv_record(
            "CVE-2099-0003",
            osv_affected("Ubuntu:22.04:LTS", "cedar", f"introduced={versions[-1]}", versions=versions[-1:]),
        ),
    )
    await report_sbom(root, "other", host("", package("libcedar", "3.0.2-0ubuntu2", "cedar"), system="ubuntu 22.04"))
    assert not gaps_in(await list_vulnerabilities(root))
    await report_sbom(root, "edge", host("", package("libcedar", version, "cedar"), system="ubuntu 22.04"))

    assert await get_exposure(root, "CVE-2099-0001") == expected
    assert await get_exposure(root, "CVE-2099-0002") == AFFECTED
    gaps = {"the Ubuntu feed does not cover builds for an earlier release: cedar": 1} if expected == UNCOVERED else {}
    assert gaps_in(await list_vulnerabilities(root)) == gaps

    birch = osv_affected("Ubuntu:22.04:LTS", "birch", "introduced=0")
    corrected = osv_record("CVE-2099-0002", birch, modified="2026-12-01T00:00:00Z")
    await import_advisories(root, old_branch_only, corrected)
    assert not gaps_in(await list_vulnerabilities(root))
