"""Tests RHEL CoreOS hosts and RPM kernels, from the host's files to the API.

The os-release values are those of RHCOS 4.18 and 4.19, as quoted in a public project's tests. The advisory is invented.
"""

import dataclasses
from pathlib import Path

import pytest

from controller.features.supply.sboms.sbom import read_contents
from souverix.node.host.linux_host import LinuxHost
from souverix.node.host.packages import Packages, RpmPackage
from souverix.node.host.sbom import build_sbom_blob
from tests.support.builders.advisories import osv_affected, osv_record
from tests.unit.controller.features.advisories.matching.exposures import (
    AFFECTED,
    KERNEL_CVE,
    UNAFFECTED,
    UNCOVERED,
    get_exposure,
    list_fixes,
)
from tests.unit.controller.features.advisories.queries import gaps_in, import_advisories, list_vulnerabilities
from tests.unit.controller.features.supply.artifact_steps import report_sbom
from tests.unit.controller.harness import Controller
from tests.unit.node.host_files import write_host_file

NAME = "Red Hat Enterprise Linux CoreOS"
OS_RELEASES = {
    "418.94.202506251005-0": 'ID="rhcos"\nVERSION="418.94.202506251005-0"\nVERSION_ID="4.18"',
    "9.6.20250530-0": 'ID="rhel"\nVERSION="9.6.20250530-0 (Plow)"\nVERSION_ID="9.6"\nVARIANT_ID=coreos',
}
OLD, FIXED = "5.14.0-427.13.1.el9_4", "5.14.0-427.20.1.el9_4"
KERNEL_PACKAGES = ("kernel", "kernel-core", "kernel-modules-extra", "kernel-devel")
ADVISORY = osv_record(
    KERNEL_CVE,
    *(
        osv_affected("Red Hat:enterprise_linux:9::baseos", name, f"introduced=0 fixed={FIXED}")
        for name in KERNEL_PACKAGES
    ),
)


def encode_sbom(host: LinuxHost, packages: Packages) -> bytes:
    blob = build_sbom_blob(packages, host.inventory().os)
    assert blob is not None
    return b"".join(blob.chunks.values())


@pytest.mark.parametrize("field", ["VERSION", "OSTREE_VERSION", "IMAGE_VERSION"])
def test_image_version_omits_the_code_name(tmp_path: Path, field: str) -> None:
    write_host_file(tmp_path, "etc/os-release", f'VARIANT_ID=coreos\n{field}="9.6.20250530-0 (Plow)"')
    assert LinuxHost(tmp_path).inventory().os.image_version == "9.6.20250530-0"


@pytest.mark.parametrize("image_version", OS_RELEASES)
async def test_host_is_affected_until_it_runs_the_fixed_kernel(
    root: Controller, tmp_path: Path, image_version: str
) -> None:
    write_host_file(tmp_path, "usr/lib/os-release", f'NAME="{NAME}"\n{OS_RELEASES[image_version]}')
    host = LinuxHost(tmp_path)
    assert host.inventory().os.image_version == image_version

    def build_sbom(running: str, *installed: str) -> bytes:
        packages = tuple(
            RpmPackage(name, "x86_64", version, source_rpm=f"kernel-{version}.src.rpm")
            for name in KERNEL_PACKAGES
            for version in installed
        )
        return encode_sbom(host, Packages(rpm=packages, running_kernel=f"{running}.x86_64 #1 SMP"))

    await import_advisories(root, ADVISORY)
    await report_sbom(root, "edge", build_sbom(OLD, OLD))
    assert set(await list_fixes(root)) == {FIXED}

    await report_sbom(root, "edge", build_sbom(OLD, OLD, FIXED), 2)
    assert await get_exposure(root) == AFFECTED
    assert set(await list_fixes(root)) == {f"{FIXED} (reboot required)"}

    await report_sbom(root, "edge", build_sbom(OLD, FIXED), 3)
    assert await get_exposure(root) == UNCOVERED

    await report_sbom(root, "edge", build_sbom(FIXED, OLD, FIXED), 4)
    assert await get_exposure(root) == UNAFFECTED
    assert not gaps_in(await list_vulnerabilities(root))


@pytest.mark.parametrize(
    ("file", "reason"),
    [("rpmdb.sqlite", "file is not a database"), ("Packages", "the Berkeley DB format is not supported")],
)
async def test_unreadable_database_is_unknown_even_if_dpkg_lists_packages(
    root: Controller, tmp_path: Path, file: str, reason: str
) -> None:
    write_host_file(tmp_path, f"var/lib/rpm/{file}", "not SQLite" * 100)
    write_host_file(tmp_path, "var/lib/dpkg/status", "Package: a\nStatus: install ok installed\nVersion: 1")
    host = LinuxHost(tmp_path)
    packages = dataclasses.replace(host.packages(), python=(), conda=())
    assert packages.error == f"failed to read the RPM database in /var/lib/rpm: {reason}"

    await import_advisories(root, ADVISORY)
    await report_sbom(root, "edge", encode_sbom(host, packages))
    assert (await get_exposure(root)).startswith("UNKNOWN")
    assert "the SBOM does not list all packages" in gaps_in(await list_vulnerabilities(root))


@pytest.mark.parametrize(
    ("version", "release"),
    [
        ("418.94.202506251005-0", "9.4"),
        ("43.81.202003052336.0", "8.1"),
        ("9.6.20250530-0", "9.6"),
        ("4.12", "8"),  # openshift/openshift-docs, pull request 54591
        ("4.13", "9"),  # openshift/openshift-docs, pull request 56254
        ("4.18", "9"),
        ("4.99", ""),
    ],
)
def test_rhcos_packages_belong_to_a_rhel_release(version: str, release: str) -> None:
    items = [
        {"type": "operating-system", "name": NAME, "version": version},
        {"purl": "pkg:rpm/redhat/a@1-1"},
        {"purl": "pkg:rpm/rhcos/a@1-1"},
        {"purl": f"pkg:rpm/rhcos/a@1-1?distro=rhcos-{version}"},
    ]
    [component] = read_contents({}, items).components
    assert (component.package.namespace, component.distro_release) == ("redhat", release)


def test_only_the_running_kernel_flavour_is_active() -> None:
    kernels = {
        f"{OLD}.x86_64": f"kernel-core@{OLD}",
        f"{FIXED}.x86_64": f"kernel-core@{FIXED}",
        f"{FIXED}.x86_64+rt": f"kernel-rt-core@{FIXED}",
        f"{FIXED}.aarch64+64k-debug": f"kernel-64k-debug-core@{FIXED}",
        "5.14.0-284.11.1.rt14.296.el9_2.x86_64": "kernel-rt-core@5.14.0-284.11.1.rt14.296.el9_2",
        "5.15.0-106.131.4.el8uek.x86_64.debug": "kernel-uek-debug-core@5.15.0-106.131.4.el8uek",
        "6.12.90-120.164.amzn2023.x86_64": "kernel6.12@6.12.90-120.164.amzn2023",
    }
    items = [{"purl": f"pkg:rpm/redhat/{kernel}"} for kernel in kernels.values()]
    for release, expected in kernels.items():
        running = {"name": "souverix:running-kernel", "value": f"{release} #1 SMP"}
        components = read_contents({"metadata": {"properties": [running]}}, items).components
        [active] = (component for component in components if not component.is_inactive)
        assert f"{active.package.name}@{active.version}" == expected
