import json
from importlib.metadata import distributions

import pytest

from souverix.node.host.packages import (
    CHUNK_BYTES,
    DebianPackage,
    Packages,
    PythonPackage,
    build_packages_blob,
    parse_dpkg_status,
    python_packages,
    split_into_chunks,
)

STATUS = """\
Package: bash
Status: install ok installed
Architecture: amd64
Version: 5.2.15-2
Description: a shell
 Version: 9.9 in a description is not a version
 .
Conffiles:
 /etc/skel/.bashrc 1f98b8f3f3c8f8927eca945d59dcc1c6

PACKAGE: held
status: hold ok installed
version: 1:2.0~rc1+dfsg-1
architecture: all
Source: held-src (1.9)

Package: removed
Status: deinstall ok config-files
Version: 1
Architecture: all

Package: half
Status: install reinstreq half-installed
Version: 1

Package: no-version
Status: install ok installed

Status: install ok installed
Version: 3

\t
no colon here
Package: twice
Package: ignored
Status: install ok installed
Version: 1

Package: no-status
Version: 1


Package: last
Status: install ok installed
Version: 0.1"""


def test_only_installed_packages_with_valid_stanzas_are_listed() -> None:
    assert parse_dpkg_status(STATUS.split("\n")) == [
        DebianPackage("bash", "amd64", "5.2.15-2"),
        DebianPackage("held", "all", "1:2.0~rc1+dfsg-1", "held-src"),
        DebianPackage("last", "", "0.1"),
        DebianPackage("twice", "", "1"),
    ]


@pytest.mark.parametrize(
    ("state", "counts"),
    [
        ("triggers-pending", True),
        ("triggers-awaited", True),
        ("half-configured", True),
        ("unpacked", True),
        ("half-installed", False),
        ("config-files", False),
    ],
)
def test_packages_are_listed_if_their_files_are_present(state: str, counts: bool) -> None:
    stanza = f"Package: bash\nStatus: install ok {state}\nVersion: 5"
    assert bool(parse_dpkg_status(stanza.splitlines())) is counts


def test_source_package_has_its_own_version() -> None:
    held = next(package for package in parse_dpkg_status(STATUS.split("\n")) if package.name == "held")
    assert (held.source, held.source_version) == ("held-src", "1.9")


def test_line_endings_and_duplicate_stanzas_are_ignored() -> None:
    doubled = (STATUS + "\n\n" + STATUS).replace("\n", "\r\n")
    assert parse_dpkg_status(doubled.splitlines(keepends=True)) == parse_dpkg_status(STATUS.splitlines())


def test_empty_or_unrecognized_file_yields_no_packages() -> None:
    assert parse_dpkg_status([]) == []
    assert parse_dpkg_status(["\x00\x01", " : : ", ":", "{}", ""]) == []


def test_package_list_is_canonical_and_content_addressed() -> None:
    packages = Packages((DebianPackage("a", "all", "1"),), (PythonPackage("b", "2"),))
    value = build_packages_blob(packages)
    assert value is not None
    assert list(value.chunks) == [value.reference.digest]
    assert json.loads(value.chunks[value.reference.digest]) == {
        "debian": [{"architecture": "all", "name": "a", "version": "1"}],
        "python": [{"name": "b", "version": "2"}],
        "rpm": [],
    }
    assert value == build_packages_blob(packages)


def test_long_list_is_split_into_chunks_and_reassembled() -> None:
    content = bytes(range(256)) * (CHUNK_BYTES // 100)
    value = split_into_chunks(content, "packages", "application/json")
    listed = [value.chunks[chunk.digest] for chunk in value.reference.chunks]
    assert b"".join(listed) == content
    assert [chunk.size_bytes for chunk in value.reference.chunks] == [len(part) for part in listed]
    assert value.reference.size_bytes == len(content)
    assert max(map(len, listed)) == CHUNK_BYTES


def test_oversized_list_is_omitted() -> None:
    packages = Packages(tuple(DebianPackage(f"p{n}", "all", "1" * 900_000) for n in range(20)))
    assert build_packages_blob(packages) is None


def test_python_packages_match_standard_library_discovery() -> None:
    found = {PythonPackage(distribution.metadata["Name"], distribution.version) for distribution in distributions()}
    assert python_packages() == sorted(found)
    assert "protobuf" in {package.name for package in found}


def test_built_using_is_the_source_of_signed_packages_only() -> None:
    def parse_source(fields: str) -> tuple[str, str]:
        (package,) = parse_dpkg_status(["Status: install ok installed", *fields.split("; ")])
        return package.source, package.source_version

    # The first two packages are from Debian 12's package index.
    assert parse_source(
        "Package: linux-image-amd64; Source: linux-signed-amd64 (6.1.176+1); Version: 6.1.176-1; "
        "Built-Using: linux (= 6.1.176-1)"
    ) == ("linux", "")
    assert parse_source(
        "Package: grub-efi-amd64-signed; Version: 1+2.06+13+deb12u1; Built-Using: grub2 (= 2.06-13+deb12u1)"
    ) == ("grub2", "2.06-13+deb12u1")
    assert parse_source("Package: oak-static; Source: oak; Version: 1; Built-Using: glibc (= 2.36-9)") == ("oak", "")
