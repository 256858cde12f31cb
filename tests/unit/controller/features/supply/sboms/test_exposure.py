"""Tests that package exposure queries over gRPC return either a correct result or unknown with a reason."""

import asyncio
import json
import shutil
import sys
from pathlib import Path
from typing import Any

import grpc
import pytest

from souverix.node.host.linux_host import LinuxHost
from souverix.node.host.packages import DebianPackage, Packages, PythonPackage
from souverix.node.host.sbom import build_sbom_blob
from souverix.v1 import artifact_pb2, observation_pb2
from tests.unit.controller.features.supply.artifact_steps import report_sbom
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import expect_rpc_error
from tools.lab.waiting import DEADLINE_S
from tools.packages.interpreter import PINS

NODE = "host-1"

#: The packages that an agent finds on a Debian host.
DEBIAN_HOST = Packages(
    (
        DebianPackage("gcc-12-base", "amd64", "12.2.0-14", "gcc-12"),
        DebianPackage("libc6", "amd64", "2.36-9+deb12u4", "glibc"),
        DebianPackage("libstdc++6", "amd64", "12.2.0-14+b1", "gcc-12", "12.2.0-14"),
        DebianPackage("openssl", "amd64", "3.0.11-1"),
    ),
    (PythonPackage("zope.interface", "6.1"),),
)


def agents_document(packages: Packages, version: str = "") -> bytes:
    system = observation_pb2.OperatingSystem(id="debian", name="Debian GNU/Linux", version=version)
    value = build_sbom_blob(packages, system)
    assert value is not None
    return b"".join(value.chunks.values())


def scanner_sbom(*purls: str, **more: Any) -> bytes:
    """Returns a scanner's SBOM that does not declare its coverage."""
    components = [
        {"type": "library", "bom-ref": str(number), "name": "x", "purl": purl} for number, purl in enumerate(purls)
    ]
    document = {"bomFormat": "CycloneDX", "specVersion": "1.6", "components": components, **more}
    return json.dumps(document).encode()


async def read(root: Controller, document: bytes) -> None:
    """Delivers a node's SBOM, and waits until it is indexed."""
    await report_sbom(root, NODE, document)
    async with asyncio.timeout(DEADLINE_S):
        while True:
            counts = (await find_affected_nodes(root, "pkg:deb/x/y")).counts
            if counts.nodes and not counts.unknown_no_sbom and not counts.unknown_not_read:
                return
            await asyncio.sleep(0.02)


async def find_affected_nodes(root: Controller, purl: str, range_: str = "") -> Any:
    request = artifact_pb2.FindAffectedNodesRequest(purl=purl, version_range=range_, include_unknown=True)
    return await root.stub.FindAffectedNodes(request)


async def exposure(root: Controller, purl: str, range_: str = "") -> str:
    """Returns the name of the node's exposure."""
    reply = await find_affected_nodes(root, purl, range_)
    if not reply.nodes:
        assert reply.counts.not_affected == 1
        return "NOT_AFFECTED"
    return artifact_pb2.Exposure.Name(reply.nodes[0].exposure).removeprefix("EXPOSURE_")


async def test_unscanned_package_types_are_unknown(root: Controller) -> None:
    await read(root, agents_document(DEBIAN_HOST))

    reply = await find_affected_nodes(root, "pkg:maven/org.apache.logging.log4j/log4j-core", "<2.17.1")
    assert [(n.node, n.exposure) for n in reply.nodes] == [(NODE, artifact_pb2.EXPOSURE_UNKNOWN_NOT_COVERED)]
    assert (reply.counts.not_affected, reply.counts.unknown_not_covered) == (0, 1)
    assert await exposure(root, "pkg:deb/debian/bash") == "NOT_AFFECTED"
    # Other interpreters of the host may have it, in another version.
    assert await exposure(root, "pkg:pypi/django", "<4") == "UNKNOWN_NOT_COVERED"
    assert await exposure(root, "pkg:pypi/zope-interface", "<6") == "UNKNOWN_NOT_COVERED"
    assert await exposure(root, "pkg:pypi/zope-interface", "<7") == "AFFECTED"


async def test_bundled_interpreter_is_found(root: Controller, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patched:
        patched.setattr(sys, "prefix", str(tmp_path))
        assert not LinuxHost(tmp_path).packages().conda
        (tmp_path / "share").mkdir()
        shutil.copy(PINS, tmp_path / "share")
        packages = LinuxHost(tmp_path).packages()
    await read(root, agents_document(packages))

    versions = {package.name: package.version for package in packages.conda}
    for name in ("python", "openssl"):
        assert await exposure(root, f"pkg:conda/{name}@{versions[name]}") == "AFFECTED"
        assert await exposure(root, f"pkg:conda/{name}") == "AFFECTED"
    # The host may have other environments.
    assert await exposure(root, "pkg:conda/numpy") == "UNKNOWN_NOT_COVERED"


async def test_source_package_query_finds_its_binary_packages(root: Controller) -> None:
    await read(root, agents_document(DEBIAN_HOST))

    reply = await find_affected_nodes(root, "pkg:deb/debian/gcc-12?arch=source", "<=12.2.0-14")
    assert [list(node.purls) for node in reply.nodes] == [
        ["pkg:deb/debian/gcc-12-base@12.2.0-14", "pkg:deb/debian/libstdc%2B%2B6@12.2.0-14%2Bb1"]
    ]
    assert await exposure(root, "pkg:deb/debian/glibc", "<2.36-9+deb12u5") == "AFFECTED"
    assert await exposure(root, "pkg:deb/debian/glibc?arch=source", "<2.36") == "NOT_AFFECTED"
    # libc6 is not a source package.
    assert await exposure(root, "pkg:deb/debian/libc6?arch=source") == "NOT_AFFECTED"
    assert await exposure(root, "pkg:deb/debian/libc6") == "AFFECTED"


async def test_unreported_source_packages_are_unknown(root: Controller) -> None:
    await read(root, scanner_sbom("pkg:deb/debian/libssl3@3.0.9-1", "pkg:deb/debian/bash@5.2-1"))
    assert await exposure(root, "pkg:deb/debian/openssl?arch=source") == "UNKNOWN_NOT_COVERED"
    assert await exposure(root, "pkg:deb/debian/bash?arch=source", "<6") == "UNKNOWN_VERSION"


async def test_advisory_ranges_are_interpreted_correctly(root: Controller) -> None:
    await read(
        root,
        scanner_sbom(
            "pkg:npm/lodash@4.17.21",
            "pkg:npm/semver@7.5.1",
            "pkg:maven/org.apache.logging.log4j/log4j-core@2.14.1",
            "pkg:apk/alpine/musl@1.2.4_git20230717-r4?arch=x86_64&distro=alpine-3.19.1",
        ),
    )
    log4j = "pkg:maven/org.apache.logging.log4j/log4j-core"
    assert {
        (purl, range_): await exposure(root, purl, range_)
        for purl, range_ in (
            ("pkg:npm/lodash", ">=4.0.0 <4.17.20"),
            ("pkg:npm/lodash", ">=4.0.0 <4.17.22"),
            ("pkg:npm/semver", "7.x"),
            ("pkg:npm/semver", "7.0.0 - 7.5.1"),
            (log4j, "[2.0,2.17.1)"),
            ("pkg:apk/alpine/musl", "<1.2.5-r0"),
        )
    } == {
        ("pkg:npm/lodash", ">=4.0.0 <4.17.20"): "NOT_AFFECTED",
        ("pkg:npm/lodash", ">=4.0.0 <4.17.22"): "AFFECTED",
        ("pkg:npm/semver", "7.x"): "AFFECTED",
        ("pkg:npm/semver", "7.0.0 - 7.5.1"): "AFFECTED",
        (log4j, "[2.0,2.17.1)"): "AFFECTED",
        ("pkg:apk/alpine/musl", "<1.2.5-r0"): "AFFECTED",
    }


@pytest.mark.parametrize(
    ("purl", "range_", "place"),
    [
        ("pkg:npm/lodash", "vers:deb/<5", "vers:deb/<5"),
        ("pkg:npm/lodash", ">=1.0.0|>=2.0.0", ">=1.0.0"),
        ("pkg:npm/lodash", "<1.0.0|>=1.0.0", ">=1.0.0"),
        ("pkg:npm/lodash", "before 4.17.20", "before"),
        ("pkg:maven/log4j-core", "<2", "group"),
        ("pkg:deb/debian/bash?distro=stable", "", "not identify a release of debian"),
        ("pkg:deb/debian/bash?distro=jammy", "", "not identify a release of debian"),
        ("pkg:deb/bash?distro=12", "", "not identify a release of a distribution"),
        ("pkg:openssl", "", "neither a name"),
        ("openssl", "=<1", "not a valid range"),
    ],
)
async def test_malformed_queries_are_rejected_with_the_error_position(
    root: Controller, purl: str, range_: str, place: str
) -> None:
    error = await expect_rpc_error(find_affected_nodes(root, purl, range_))
    assert error.code is grpc.StatusCode.INVALID_ARGUMENT
    assert place in error.message


@pytest.mark.parametrize(
    "purl",
    [
        "pkg:rpm/redhat/dbus@1.12.20-8.el9?arch=x86_64&epoch=1&distro=rhel-9.3",
        "pkg:rpm/redhat/dbus@1:1.12.20-8.el9?arch=x86_64&epoch=1&distro=redhat-9.3",
        "pkg:rpm/dbus@1.12.20-8.el9?epoch=1&distro=rhel-9.3",
    ],
    ids=["syft and trivy", "cdxgen", "no namespace"],
)
async def test_epoch_applies_in_every_notation(root: Controller, purl: str) -> None:
    await read(root, scanner_sbom(purl))
    assert await exposure(root, "pkg:rpm/redhat/dbus", "<1:1.12.20-7.el9_1") == "NOT_AFFECTED"
    assert await exposure(root, "pkg:rpm/redhat/dbus", "<2:0") == "AFFECTED"
    within = ">=1:1.12.0|<1:1.12.20-9.el9"
    assert await exposure(root, "pkg:rpm/rhel/dbus", within) == "AFFECTED"


async def test_one_package_is_found_by_each_of_its_spellings(root: Controller) -> None:
    await read(
        root,
        scanner_sbom(
            "pkg:deb/debian/openssl@3.0.11-1?distro=debian-12",
            "pkg:pypi/zope.interface@6.1",
            "pkg:golang/github.com/Hashicorp/Vault@v1.9.0#api",
        ),
    )
    for purl in (
        "pkg:deb/Debian/OpenSSL",
        "pkg:deb/openssl",
        "pkg:deb/openssl?distro=debian-12",
        "OpenSSL",
        "zope.interface",
        "github.com/hashicorp/vault/api",
        "pkg:deb/debian/openssl@3.0.11-1",
        "pkg:pypi/zope-interface",
        "pkg:pypi/Zope_Interface",
        "pkg:golang/github.com/hashicorp/vault/api",
    ):
        assert (purl, await exposure(root, purl)) == (purl, "AFFECTED")
    assert await exposure(root, "pkg:deb/ubuntu/openssl") == "NOT_AFFECTED"
    assert await exposure(root, "pkg:deb/debian/openssl@3.0.9-1") == "NOT_AFFECTED"


async def test_possible_package_match_is_unknown(root: Controller) -> None:
    nameless = {"type": "library", "name": "log4j-core", "version": "2.14.1"}
    document = json.loads(scanner_sbom("pkg:npm/lodash", "pkg:deb/curl@7.88", "pkg:maven/a/b@1"))
    document["components"].append(nameless)
    await read(root, json.dumps(document).encode())
    log4j = "pkg:maven/org.apache.logging.log4j/log4j-core"
    assert await exposure(root, log4j, "<2.17.1") == "UNKNOWN_VERSION"
    assert await exposure(root, log4j, "<2") == "NOT_AFFECTED"
    assert await exposure(root, "pkg:npm/lodash", "<4") == "UNKNOWN_VERSION"
    assert await exposure(root, "pkg:deb/debian/curl", "<8") == "UNKNOWN_VERSION"


@pytest.mark.parametrize(
    ("aggregate", "expected"), [("complete", "NOT_AFFECTED"), ("incomplete", "UNKNOWN_NOT_COVERED")]
)
async def test_sbom_can_declare_its_own_completeness(root: Controller, aggregate: str, expected: str) -> None:
    await read(root, scanner_sbom("pkg:npm/lodash@4.17.21", compositions=[{"aggregate": aggregate}]))
    assert await exposure(root, "pkg:npm/semver") == expected
    assert await exposure(root, "pkg:maven/a/b") == expected
    assert await exposure(root, "semver") == expected
    assert await exposure(root, "pkg:npm/lodash") == "AFFECTED"


@pytest.mark.parametrize(
    ("version", "expected"), [("12 (bookworm)", "AFFECTED"), ("11 (bullseye)", "NOT_AFFECTED"), ("", "UNKNOWN_VERSION")]
)
async def test_fix_in_one_distribution_release_does_not_apply_to_another(
    root: Controller, version: str, expected: str
) -> None:
    await read(root, agents_document(DEBIAN_HOST, version))
    for purl in ("pkg:deb/debian/glibc?distro=debian-12", "pkg:deb/debian/glibc?arch=source&distro=bookworm"):
        assert await exposure(root, purl, "<2.36-9+deb12u5") == expected
        assert await exposure(root, purl, "<2.36-9+deb12u4") == "NOT_AFFECTED"
    assert await exposure(root, "pkg:deb/debian/glibc", "<2.36-9+deb12u5") == "AFFECTED"


async def test_plain_name_matches_all_package_types_with_their_own_version_ordering(root: Controller) -> None:
    await read(
        root,
        scanner_sbom(
            "pkg:maven/org.example/Logger@2.0-beta9",
            "pkg:deb/debian/liblogger1@2.0-1?upstream=logger&distro=debian-12",
            "pkg:npm/%40example/logger@1.9.0",
        ),
    )

    async def found(name: str, range_: str) -> list[str]:
        (node,) = (await find_affected_nodes(root, name, range_)).nodes
        assert node.exposure == artifact_pb2.EXPOSURE_AFFECTED
        return [purl.partition("/")[0] for purl in node.purls]

    assert await found("logger", "") == ["pkg:deb", "pkg:maven", "pkg:npm"]
    assert await found("logger", "<2.0") == ["pkg:maven", "pkg:npm"]
    assert await found("org.example:logger", "") == ["pkg:maven"]
    assert await found("@example/logger", "^1.2") == ["pkg:npm"]
    # Debian has no such notation.
    assert await exposure(root, "liblogger1", "^1.2") == "UNKNOWN_VERSION"
    # The package may be of a type that was not scanned.
    assert await exposure(root, "other") == "UNKNOWN_NOT_COVERED"
