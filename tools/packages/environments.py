"""The Python environments in /opt/souverix, as `deploy/debian/environments.toml` declares them.

uv runs here, with the configuration of whoever builds, and not in debian/rules: debhelper hides the home directory.
"""

import os
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from zipfile import ZipFile

from tools import run_uv
from tools.packages.interpreter import HOST_CA, LIBRARY, Architecture

ROOT = Path(__file__).resolve().parents[2]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]

#: Wheels may need up to glibc 2.28, as debian/rules and the RPM's spec say.
WHEEL_PLATFORM = "manylinux_2_28"

#: The CA bundles that libraries ship. The host's bundle replaces them.
BUNDLED_CA = ("certifi/cacert.pem", "grpc/_cython/_credentials/roots.pem")

#: Files that only type checkers and compilers read.
FOR_DEVELOPERS = ("**/*.pyi", "google/**/*.proto")

#: cffi's binding generator and its C parser. Compiled bindings need only the module `_cffi_backend`.
BINDING_GENERATOR = ("cffi", "pycparser", "pycparser-*.dist-info")

#: The API descriptors, which only the controller reads, for gRPC reflection.
DESCRIPTORS = PurePosixPath("souverix", "contract.binpb")

LAUNCHER = """\
#!{prefix}/bin/python
from {module} import {function}

{function}()
"""


@dataclass(frozen=True)
class Environment:
    """Programs, with the packages of this project and the libraries that they import."""

    name: str
    programs: Sequence[str]
    packages: Sequence[str]
    libraries: Sequence[str]

    @property
    def prefix(self) -> PurePosixPath:
        """Where the Debian packages install it."""
        return PurePosixPath("/opt/souverix", self.name)

    def below(self, root: Path) -> Path:
        """Returns its directory within a package's files."""
        return root / self.prefix.relative_to("/")

    def install(self, root: Path, architecture: Architecture, wheel: Path, python: Path) -> None:
        """Adds libraries and programs to the interpreter below `root`, and compiles them.

        `python` is an interpreter of the same version that runs on this machine.
        """
        tree = self.below(root)
        site = tree / LIBRARY / "site-packages"
        self._install_libraries(site, architecture, python)
        self._unpack(wheel, site)
        for unused in [file for pattern in FOR_DEVELOPERS for file in site.glob(pattern)]:
            unused.unlink()
        for bundle in (site / name for name in BUNDLED_CA):
            if bundle.exists():
                bundle.unlink()
                bundle.symlink_to(os.path.relpath(tree / HOST_CA, bundle.parent))
        for program in self.programs:
            module, _, function = PROJECT["scripts"][program].partition(":")
            file = tree / "bin" / program
            file.write_text(LAUNCHER.format(prefix=self.prefix, module=module, function=function))
            file.chmod(0o755)
        # Bytecode that depends on the times of files would be stale where ostree sets them to zero.
        options = ("-q", "-f", "--invalidation-mode=unchecked-hash", "-s", root, "-p", "/")
        subprocess.run([python, "-I", "-m", "compileall", *options, tree / LIBRARY], check=True)

    def _install_libraries(self, site: Path, architecture: Architecture, python: Path) -> None:
        subprocess.run(
            [
                *(sys.executable, "-P", run_uv.__file__, "pip", "install", "--quiet"),
                *(f"--python={python}", f"--python-platform={architecture.machine}-{WHEEL_PLATFORM}"),
                *("--only-binary=:all:", f"--constraint={run_uv.LOCK_FILE}"),
                "--link-mode=copy",  # The files are modified later, which must not affect uv's cache.
                *(f"--target={site}", *self.libraries),
            ],
            check=True,
        )
        (site / ".lock").unlink()
        # Programs and tests of libraries.
        for directory in (site / "bin", *site.rglob("tests")):
            shutil.rmtree(directory, ignore_errors=True)
        for directory in [path for pattern in BINDING_GENERATOR for path in site.glob(pattern)]:
            shutil.rmtree(directory)
        for file in site.rglob("*"):
            if file.is_file():
                file.chmod(0o644)  # some wheels mark text files as executable

    def _unpack(self, wheel: Path, site: Path) -> None:
        """Unpacks the environment's packages and their version metadata from a wheel."""
        with ZipFile(wheel) as archive:
            for member in archive.infolist():
                path = PurePosixPath(member.filename)
                if path.name == "METADATA" or self._contains(path):
                    file = Path(archive.extract(member, site))
                    file.chmod(member.external_attr >> 16)  # updaters are executable

    def _contains(self, file: PurePosixPath) -> bool:
        """Whether a file is within one of its packages, or directly in a package around one."""
        if file == DESCRIPTORS:
            return "controller" in self.packages
        folders = [PurePosixPath(*package.split(".")) for package in self.packages]
        return any(file.is_relative_to(folder) or file.parent == folder.parent for folder in folders)


def environments() -> dict[str, Environment]:
    """Returns all, by their names."""
    tables = tomllib.loads((ROOT / "deploy" / "debian" / "environments.toml").read_text())
    return {name: Environment(name, **table) for name, table in tables.items()}
