"""Tests the severity limit with real SBOM and feed formats, and its treatment of unknown results."""

import json

import pytest

from controller.fleet.supply.trust import effective_policy, load_supply_trust
from souverix.trust.documents import sha256_digest
from souverix.v1 import artifact_pb2
from tests.support.builders.advisories import osv_affected, osv_record, read_case
from tests.unit.cli.scripted import ctl
from tests.unit.controller.features.advisories.fixes.vulnerable_releases import (
    create_exemption,
    declare_releases,
    import_advisories,
    lib_advisory,
    sbom_of,
    set_severity_limit,
)
from tests.unit.controller.features.supply.sboms.sbom_steps import complete_sbom, declare_release, upload_sbom
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import expect_rpc_error

#: Buildroot 2026.08-rc1 (utils/generate-cyclonedx) identifies components only by CPE.
BUSYBOX = {
    "bom-ref": "busybox",
    "type": "library",
    "name": "busybox",
    "version": "1.38.0",
    "cpe": "cpe:2.3:a:busybox:busybox:1.38.0:-:*:*:*:*:*:*",
    "properties": [{"name": "BR_TYPE", "value": "target"}],
}
BUILDROOT = json.dumps({"bomFormat": "CycloneDX", "specVersion": "1.6", "components": [BUSYBOX]}).encode()


async def expect_rejection(root: Controller, sbom: bytes | None, domain: str = "global") -> str:
    """Tries to publish a release, and returns the message with which the severity limit rejects it."""
    reference = await upload_sbom(root, sbom, domain) if sbom else None
    error = await expect_rpc_error(declare_release(root, domain, "9", sbom=reference))
    assert error.info.reason == "SEVERITY_LIMIT_EXCEEDED"
    return error.message


@pytest.mark.parametrize("sbom", ["trivy-cyclonedx", "trivy-spdx"])
async def test_source_package_advisory_rejects_both_trivy_formats(root: Controller, sbom: str) -> None:
    entry = osv_affected("Debian:12", "zlib", "introduced=0")
    await import_advisories(root, osv_record("CVE-2026-1001", entry, database_specific={"severity": "CRITICAL"}))
    await set_severity_limit(root, "HIGH")
    assert "is affected by CVE-2026-1001 (critical)" in await expect_rejection(root, read_case(sbom))


async def test_almalinux_severity_is_read_from_the_summary(root: Controller) -> None:
    """ALSA-2023:6266 is abridged from github.com/AlmaLinux/osv-database at 42c381a. The other notice is synthetic."""
    entry = osv_affected("AlmaLinux:9", "squid", "introduced=0 fixed=7:5.5-5.el9_2.1")
    await import_advisories(
        root,
        osv_record("ALSA-2023:6266", entry, summary="Critical: squid security update", related=["CVE-2023-46847"]),
        osv_record("ALBA-2099:0001", entry, summary="squid bug fix update"),
    )
    await set_severity_limit(root, "HIGH")
    sbom = complete_sbom("pkg:rpm/alma/squid@5.5-5.el9?epoch=7&distro=alma-9.2")
    assert "is affected by CVE-2023-46847 (critical)" in await expect_rejection(root, sbom)


@pytest.mark.parametrize(
    ("sbom", "reason"),
    [
        pytest.param(BUILDROOT, "CPEs are not matched", id="only CPEs"),
        pytest.param(
            complete_sbom("pkg:pypi/lib@2", "pkg:generic/blob@1"), "unmatched components: blob", id="partly matched"
        ),
        pytest.param(None, "no SBOM", id="no SBOM"),
        pytest.param(complete_sbom("pkg:npm/left@1.0.0"), "no feed for npm", id="no feed"),
        pytest.param(sbom_of("nightly"), "may be affected by CVE-2026-1001 (critical)", id="undecided"),
    ],
)
async def test_incomplete_scan_is_rejected_unless_allowed(root: Controller, sbom: bytes | None, reason: str) -> None:
    await import_advisories(root, lib_advisory(1001, "introduced=0 fixed=2", "CRITICAL"))
    await set_severity_limit(root, "HIGH", allow_unknown_severity=True)
    assert reason in await expect_rejection(root, sbom)

    await set_severity_limit(root, "HIGH", allow_incomplete_scan=True)
    await declare_releases(root, "2", sbom=await upload_sbom(root, sbom) if sbom else None)
    assert "is affected by" in await expect_rejection(root, sbom_of("1"))


async def test_undecided_finding_within_the_limit_passes(root: Controller) -> None:
    await import_advisories(root, lib_advisory(1001, "introduced=0 fixed=2"))
    await set_severity_limit(root, "HIGH")
    await declare_releases(root, "nightly")


async def test_unknown_severity_is_rejected_unless_allowed_or_exempted(root: Controller) -> None:
    await import_advisories(root, lib_advisory(1001, "introduced=0", ""))
    await set_severity_limit(root, "HIGH", allow_incomplete_scan=True)
    message = await expect_rejection(root, sbom_of("1"))
    assert "CVE-2026-1001 (unknown)" in message

    _, *command, flag = message.split("`")[1].split()
    await ctl(*command, flag, "--server", root.address)
    await declare_releases(root, "1")
    await ctl(*command, "--unset", "allow-unknown-severity", "--server", root.address)
    assert await expect_rejection(root, sbom_of("1")) == message
    await create_exemption(root, 1001)
    await declare_releases(root, "2")


async def test_only_the_domain_that_sets_a_limit_can_allow_unknown_results(root: Controller) -> None:
    await root.declare("zone")
    digest = load_supply_trust(root.state, "zone").digest
    await set_severity_limit(root, "HIGH")
    await set_severity_limit(root, "HIGH", "zone", allow_incomplete_scan=True, allow_unknown_severity=True)
    assert "no advisory feeds" in await expect_rejection(root, sbom_of("1"), "zone")
    assert not effective_policy(root.state, "zone").allow_incomplete_scan

    await set_severity_limit(root, "CRITICAL")
    await declare_release(root, "zone", "1")
    assert effective_policy(root.state, "zone").allow_incomplete_scan
    assert load_supply_trust(root.state, "zone").digest == digest


async def test_sbom_that_cannot_be_matched_can_be_replaced(root: Controller) -> None:
    await declare_releases(root, "2", sbom=await upload_sbom(root, BUILDROOT))
    await import_advisories(root, lib_advisory(1001, "introduced=0 fixed=2"))
    await set_severity_limit(root, "LOW")
    sbom = await upload_sbom(root, sbom_of("2"))
    request = artifact_pb2.UpdateArtifactRequest(
        artifact={"name": "domains/global/artifacts/web-2", "spec": {"sbom": sbom}},
        update_mask={"paths": ["spec.sbom"]},
    )
    assert (await root.stub.UpdateArtifact(request)).artifact.spec.sbom == sbom


async def test_minor_finding_does_not_hide_an_undecided_critical_finding(root: Controller) -> None:
    minor = osv_record(
        "GHSA-minor",
        osv_affected("PyPI", "other", "introduced=0"),
        aliases=["CVE-2026-1001"],
        database_specific={"severity": "LOW"},
    )
    await import_advisories(root, lib_advisory(1001, "introduced=0 fixed=2", "CRITICAL"), minor)
    await set_severity_limit(root, "HIGH")
    sbom = complete_sbom("pkg:pypi/lib@nightly", "pkg:pypi/other@1")
    assert "may be affected by CVE-2026-1001 (critical)" in await expect_rejection(root, sbom)


async def test_kernel_typed_as_operating_system_is_an_unmatched_component(root: Controller) -> None:
    await import_advisories(root, lib_advisory(1001, "introduced=0 fixed=2"))
    await set_severity_limit(root, "HIGH")
    sbom = json.loads(complete_sbom("pkg:pypi/lib@2"))
    sbom["components"].append({"type": "operating-system", "name": "kernel", "cpe": "cpe:/o:linux:linux_kernel:6.6.73"})
    assert "unmatched components: kernel" in await expect_rejection(root, json.dumps(sbom).encode())


async def test_fix_in_a_module_stream_overrides_the_advisories_of_other_streams(root: Controller) -> None:
    newer, own = (
        osv_record(
            f"ALSA-2099:{stream}",
            osv_affected("AlmaLinux:9", "nodejs", f"introduced=0 fixed={stream}.9.0-1.module_el9"),
            summary=f"Critical: nodejs:{stream} security update",
            related=["CVE-2099-0001"],
        )
        for stream in (20, 18)
    )
    vulnerable, fixed = (
        complete_sbom(f"pkg:rpm/alma/nodejs@{version}-1.module_el9?distro=alma-9.2")
        for version in ("18.8.0", "18.10.0")
    )
    await set_severity_limit(root, "HIGH")
    await import_advisories(root, newer)
    assert "may be affected by" in await expect_rejection(root, fixed)

    await import_advisories(root, newer, own)
    assert "is affected by" in await expect_rejection(root, vulnerable)
    await declare_releases(root, "2", sbom=await upload_sbom(root, fixed))


async def test_rejection_explains_how_to_send_a_missing_sbom_across_an_air_gap(root: Controller) -> None:
    await set_severity_limit(root, "HIGH")
    assert "bundle export" not in await expect_rejection(root, BUILDROOT)

    await import_advisories(root, lib_advisory(1001, "introduced=0 fixed=2"))
    sbom = sbom_of("2")
    reference = {"digest": sha256_digest(sbom), "media_type": "application/vnd.cyclonedx+json", "size_bytes": len(sbom)}
    error = await expect_rpc_error(declare_releases(root, "2", sbom=reference))
    assert "the SBOM has not been received or indexed yet" in error.message
    assert "bundle export --with-payload" in error.message
    assert "bundle export" not in await expect_rejection(root, BUILDROOT)
