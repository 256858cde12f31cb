"""Describes the files of a release in CycloneDX.

The components are read from the finished archives. The lock file would be wrong, because it includes development tools
and lacks the interpreter, and because each package bundles different libraries.
"""

import hashlib
import subprocess
import tarfile
import tomllib
from collections.abc import Iterator, Mapping
from email.parser import BytesHeaderParser
from pathlib import Path, PurePosixPath
from typing import IO, Any
from zipfile import ZipFile

from packageurl import PackageURL
from packaging.utils import canonicalize_name

from tools import browser_files
from tools.packages.interpreter import PINS, Architecture

Component = dict[str, Any]

#: Commands that convert a package on stdin to a tar stream.
_TO_TAR = {".deb": ("dpkg-deb", "--fsys-tarfile", "-"), ".rpm": ("rpm2archive", "--nocompression", "-")}

_NPM_PACKAGES = {name: package for package, files in browser_files.FILES.items() for name in files.values()}


def build_sbom(digests: Mapping[Path, str], version: str, commit: str) -> dict[str, Any]:
    """Returns an SBOM that nests each archive's contents under the archive. `digests` has each archive's SHA-256."""
    return {
        "bomFormat": "CycloneDX",
        "specVersion": "1.6",
        "version": 1,
        "metadata": {
            "component": {"type": "application", "name": "souverix", "version": version},
            "properties": [{"name": "souverix:commit", "value": commit}],
        },
        "components": [
            _describe_file(archive.name, digest) | {"components": _list_components(archive)}
            for archive, digest in digests.items()
        ],
    }


def _list_components(archive: Path) -> list[Component]:
    components = {
        component.get("purl") or component["name"]: component
        for path, content in _iter_files(archive)
        for component in _identify(archive, path, content)
    }
    return [components[key] for key in sorted(components)]


def _iter_files(archive: Path) -> Iterator[tuple[PurePosixPath, IO[bytes]]]:
    if archive.suffix == ".whl":
        with ZipFile(archive) as wheel:
            for name in wheel.namelist():
                with wheel.open(name) as file:
                    yield PurePosixPath(name), file
        return
    command = _TO_TAR[archive.suffix]
    with archive.open("rb") as package, subprocess.Popen(command, stdin=package, stdout=subprocess.PIPE) as process:
        with tarfile.open(fileobj=process.stdout, mode="r|") as tar:
            for member in tar:
                if member.isfile() and (content := tar.extractfile(member)):
                    yield PurePosixPath(member.name), content
        process.communicate()  # Padding follows the last member.
    if process.returncode:
        raise subprocess.CalledProcessError(process.returncode, command)


def _identify(archive: Path, path: PurePosixPath, content: IO[bytes]) -> Iterator[Component]:
    """Yields the components whose presence a file in the archive proves."""
    if path.match("*.dist-info/METADATA"):
        metadata = BytesHeaderParser().parsebytes(content.read())
        yield _describe_library("pypi", canonicalize_name(metadata["Name"]), metadata["Version"])
    elif path.match("*.libs/*"):  # A wheel bundles these shared libraries without their versions.
        yield _describe_file(f"{path.parent.name}/{path.name}", hashlib.sha256(content.read()).hexdigest())
    elif path.match("souverix/console/static/vendor/*"):
        name, _, version = _NPM_PACKAGES[path.name].rpartition("@")
        yield _describe_library("npm", name, version)
    elif path.match(f"share/{PINS.name}"):
        pinned = (Architecture(key, **table) for key, table in tomllib.load(content).items())
        (architecture,) = (entry for entry in pinned if archive.stem.endswith((entry.name, entry.machine)))
        for pin in architecture.builds:
            name, version, build = pin.split("=")
            yield _describe_library(
                "conda", name, version, build=build, channel="conda-forge", subdir=architecture.platform
            )


def _describe_file(name: str, sha256: str) -> Component:
    return {"type": "file", "name": name, "hashes": [{"alg": "SHA-256", "content": sha256}]}


def _describe_library(ecosystem: str, name: str, version: str, **qualifiers: str) -> Component:
    namespace, _, short_name = name.rpartition("/")
    purl = PackageURL(ecosystem, namespace, short_name, version, qualifiers)
    return {"type": "library", "name": name, "version": version, "purl": purl.to_string()}
