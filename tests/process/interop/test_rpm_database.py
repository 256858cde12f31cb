"""Compares the agent's inventory with `rpm -qa`, on databases that the rpm in PATH writes.

`.ci/run` uses Debian 12's rpm 4.18.0, and `.ci/release newer-rpm` uses conda-forge's rpm 4.20.1.
"""

import contextlib
import json
import os
import shutil
import sqlite3
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from controller.features.supply.sboms.sbom import read_sbom
from souverix.node.host.inventory import collect_inventory
from souverix.node.host.linux_host import LinuxHost

pytestmark = pytest.mark.skipif(shutil.which("rpmbuild") is None or os.geteuid() != 0, reason="needs rpmbuild and root")

DIRECTORY = "var/lib/rpm"
SIGNING_KEY = Path("/etc/apt/trusted.gpg.d/debian-archive-bookworm-automatic.asc")

#: The name, version, architecture and additional spec file line of each package.
PACKAGES = (
    ("openssl-libs", "3.0.7", "x86_64", "Epoch: 1"),
    ("openssl-libs", "3.0.7", "i686", "Epoch: 1"),
    ("kernel-core", "5.14.0", "x86_64", ""),
    ("kernel-core", "5.14.1", "x86_64", ""),
    ("ImageMagick-c++", "7.1~rc1^git2", "noarch", "Epoch: 0"),
)

# An unprivileged user may be unable to read the Python installation, so all imports come first.
# `Path.as_uri` imports `urllib.request` on its first call.
READER = """
import json, os, pathlib, sys, urllib.request
from souverix.node.host.linux_host import LinuxHost
os.setgroups([]); os.setgid(int(sys.argv[2])); os.setuid(int(sys.argv[2]))
sys.path.clear()
packages = LinuxHost(pathlib.Path(sys.argv[1])).packages()
rows = sorted(f"{p.name} {p.epoch}:{p.version} {p.architecture} {p.source_rpm}" for p in packages.rpm)
print(json.dumps(packages.error or rows))
"""
ROOT, NOBODY = 0, 65534


def run(*command: object) -> str:
    return subprocess.check_output(list(map(str, command)), text=True, umask=0o022)


def rpm(root: Path, *arguments: object) -> str:
    return run("rpm", "--dbpath", root / DIRECTORY, *arguments)


def query_rpm(root: Path) -> list[str]:
    """Returns the output of `rpm -qa`, without signing keys."""
    fields = "%{NAME} %{EPOCHNUM}:%{VERSION}-%{RELEASE} %{ARCH} %{SOURCERPM}\n"
    lines = rpm(root, "-qa", "--queryformat", fields).splitlines()
    return sorted(line for line in lines if not line.startswith("gpg-pubkey "))


def query_agent(root: Path, user: int) -> object:
    """Returns the packages that an agent finds as `user`, in the format of `query_rpm`, or else its error."""
    return json.loads(run(sys.executable, "-c", READER, root, user))


def snapshot_files(root: Path) -> dict[str, tuple[int, bytes]]:
    files = (root / DIRECTORY).iterdir()
    return {file.name: (file.stat().st_mtime_ns, file.read_bytes()) for file in files}


@pytest.fixture(scope="module")
def rpm_root(tmp_path_factory: pytest.TempPathFactory) -> Path:
    build, root = tmp_path_factory.mktemp("build"), tmp_path_factory.mktemp("root")
    for name, version, architecture, extra in PACKAGES:
        (spec := build / "package.spec").write_text(
            f"Name: {name}\nVersion: {version}\nRelease: 27.el9_4\n{extra}\n"
            "Summary: Test\nLicense: MIT\n%description\n%files\n"
        )
        macros = (f"--define={macro} {build}" for macro in ("_topdir", "_tmppath", "_dbpath"))
        run("rpmbuild", "-bb", "--target", architecture, *macros, spec)
    options = ("--justdb", "--nodeps", "--ignorearch", "--force", "--nosignature")
    for file in build.glob("RPMS/*/*.rpm"):
        rpm(root, "--install", *options, file)
    run("rpmkeys", "--dbpath", root / DIRECTORY, "--import", SIGNING_KEY)
    assert "gpg-pubkey" in rpm(root, "-qa")
    assert len(query_rpm(root)) == len(PACKAGES)
    return root


@pytest.fixture
def root(rpm_root: Path) -> Iterator[Path]:
    """A copy of the system that every user can read. Its path needs escaping in a URI."""
    with tempfile.TemporaryDirectory(suffix=" #?") as directory:
        shutil.copytree(rpm_root, directory, dirs_exist_ok=True)
        Path(directory).chmod(0o755)
        yield Path(directory)


@pytest.mark.parametrize("user", [ROOT, NOBODY])
@pytest.mark.parametrize("missing", ["", "wal", "shm", "wal shm"])
def test_inventory_equals_rpm_and_changes_no_file(root: Path, user: int, missing: str) -> None:
    expected = query_rpm(root)
    for suffix in missing.split():
        (root / DIRECTORY / f"rpmdb.sqlite-{suffix}").unlink()
    files = snapshot_files(root)

    assert query_agent(root, user) == expected
    assert snapshot_files(root) == files


def test_transaction_in_the_write_ahead_log_is_visible(root: Path) -> None:
    uri = f"{(root / DIRECTORY).as_uri()}/rpmdb.sqlite?mode=ro"
    with contextlib.closing(sqlite3.connect(uri, uri=True)) as reader:
        # An open read transaction prevents rpm from moving its changes to the main file. rpm tries for 10 s.
        reader.executescript("BEGIN; SELECT count(*) FROM Packages")
        rpm(root, "--erase", "--justdb", "ImageMagick-c++")
        while_open = query_agent(root, ROOT)
        assert query_agent(root, NOBODY) == while_open
    files = snapshot_files(root)
    assert files["rpmdb.sqlite-wal"][1]

    assert query_agent(root, ROOT) == query_agent(root, NOBODY) == while_open
    assert snapshot_files(root) == files
    assert while_open == query_rpm(root)


@pytest.mark.parametrize("directory", ["usr/lib/sysimage/rpm", "usr/share/rpm"])
def test_database_in_the_image_reaches_the_sbom(root: Path, directory: str) -> None:
    shutil.copytree(root / DIRECTORY, root / directory)
    rpm(root, "--erase", "--justdb", "ImageMagick-c++")  # The copy in /var is now obsolete.

    observed = collect_inventory(LinuxHost(root), 0)

    listing, document = (observed.chunks[blob.digest] for blob in observed.inventory.blobs)
    sbom = read_sbom(document)
    assert len(json.loads(listing)["rpm"]) == len(PACKAGES)
    assert sbom.covers == {"rpm"}
    assert {(entry.package.name, entry.version) for entry in sbom.components} >= {
        ("ImageMagick-c++", "7.1~rc1^git2-27.el9_4"),
        ("openssl-libs", "1:3.0.7-27.el9_4"),
    }


@pytest.mark.parametrize("value", [b"", bytes(8), b"\xff" * 8, 7])
def test_one_corrupt_header_makes_all_packages_unknown(root: Path, value: bytes | int) -> None:
    with contextlib.closing(sqlite3.connect(root / DIRECTORY / "rpmdb.sqlite")) as database:
        database.execute("UPDATE Packages SET blob = ? WHERE hnum = 2", (value,))
        database.commit()
    packages = LinuxHost(root).packages()
    assert not packages.rpm
    assert packages.error.endswith("/var/lib/rpm: package header 2 is corrupt")


def test_missing_permission_is_reported(root: Path) -> None:
    (root / DIRECTORY).chmod(0o700)
    expected = "failed to read the RPM database in /var/lib/rpm: Permission denied"
    assert query_agent(root, NOBODY) == expected
