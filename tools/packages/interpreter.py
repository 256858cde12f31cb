"""Provides the Python interpreter pinned in `deploy/debian/interpreter.toml`.

The packages bundle this interpreter so that they do not depend on the host's Python version.
"""

import json
import shutil
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path, PurePosixPath

PINS = Path(__file__).resolve().parents[2] / "deploy" / "debian" / "interpreter.toml"

VERSION = "3.15"
LIBRARY = PurePosixPath("lib", f"python{VERSION}")

#: The certificate authorities that the host trusts, within an environment.
HOST_CA = PurePosixPath("ssl", "cert.pem")

#: OpenSSL and zoneinfo look for these within the environment.
HOST_FILES = {
    HOST_CA: "/etc/ssl/certs/ca-certificates.crt",
    PurePosixPath("ssl", "certs"): "/etc/ssl/certs",
    PurePosixPath("share", "zoneinfo"): "/usr/share/zoneinfo",
}

#: Parts of the standard library that are left out.
UNUSED = (
    # For developers.
    *("config-3.*", "ensurepip", "pydoc.py", "pydoc_data", "_pyrepl", "venv", "*.orig"),
    *("bdb.py", "pdb.py", "doctest.py", "unittest", "pickletools.py", "trace.py"),
    *("cProfile.py", "_lsprof.*", "profile.py", "profiling", "pstats.py"),
    *("test", "_test*", "_ctypes_test.*", "_xx*", "xx*", "_sysconfigdata_*conda*"),
    # Pure Python equivalents of compiled modules.
    *("_pydatetime.py", "_pydecimal.py", "_pyio.py"),
    # Mail clients.
    *("imaplib.py", "mailbox.py", "poplib.py"),
    # They need libraries that are not pinned.
    *("idlelib", "tkinter", "_tkinter.*", "turtle.py", "turtledemo", "curses", "_curses*"),
    *("readline.*", "dbm", "_uuid.*"),
    # Made later.
    *("__pycache__", "site-packages"),
)


@dataclass(frozen=True)
class Architecture:
    """A kind of processor, and its builds of the interpreter."""

    #: Its name in Debian, in conda, and in RPM and wheels.
    name: str
    platform: str
    machine: str
    #: The SHA-256 of each conda package, by NAME=VERSION=BUILD.
    builds: Mapping[str, str]


def architectures() -> list[Architecture]:
    """Returns those for which an interpreter is pinned."""
    return [Architecture(name, **table) for name, table in tomllib.loads(PINS.read_text()).items()]


def install_interpreter(architecture: Architecture, tree: Path, prefix: PurePosixPath) -> None:
    """Puts the interpreter into `tree`, which is installed as `prefix`. Exits if a download is not the pinned one."""
    with tempfile.TemporaryDirectory() as scratch:
        source = Path(scratch, "python")
        # conda's Python requires the SQLite release that it was compiled with, although SQLite's ABI is stable. A
        # separate environment lets the pin lag behind until that release has a build without ICU.
        sqlite = [build for build in architecture.builds if build.startswith("libsqlite=")]
        others = [build for build in architecture.builds if build not in sqlite]
        for directory, builds in ((source, others), (Path(scratch, "sqlite"), sqlite)):
            _download(builds, architecture.platform, directory, prefix)
            for build in builds:
                _verify_and_copy_licenses(build, architecture.builds[build], directory, tree)

        shutil.copytree(source / LIBRARY, tree / LIBRARY, ignore=shutil.ignore_patterns(*UNUSED))
        for library in Path(scratch).glob("*/lib/*.so*"):
            if not library.name.startswith("libpython"):  # the program is linked statically
                shutil.copy(library, tree / "lib", follow_symlinks=False)
        tree.joinpath("bin").mkdir()
        shutil.copy(source / "bin" / f"python{VERSION}", tree / "bin" / "python")

    shutil.copy(PINS, tree / "share")
    # Without it, libraries in the user's ~/.local would come before those of the environment.
    tree.joinpath("pyvenv.cfg").write_text("include-system-site-packages = false\n")
    for link, target in HOST_FILES.items():
        tree.joinpath(link).parent.mkdir(exist_ok=True)
        tree.joinpath(link).symlink_to(target)


def _download(builds: Sequence[str], platform: str, directory: Path, prefix: PurePosixPath) -> None:
    """Creates a conda environment with these builds in `directory`, relocated to `prefix`."""
    subprocess.run(
        [
            *("micromamba", "create", "--quiet", "--yes", "--no-deps", "--no-pyc"),
            *("--skip-run-link-scripts", "--override-channels", "--channel=conda-forge"),
            *(f"--platform={platform}", f"--prefix={directory}"),
            *(f"--relocate-prefix={prefix}", *builds),
        ],
        stdout=subprocess.DEVNULL,
        check=True,
    )


def _verify_and_copy_licenses(build: str, sha256: str, directory: Path, tree: Path) -> None:
    """Copies a build's licenses from a conda environment to `tree`. Exits if its digest is not `sha256`."""
    name = build.replace("=", "-")
    record = json.loads(directory.joinpath("conda-meta", f"{name}.json").read_text())
    if record["sha256"] != sha256:
        sys.exit(f"packages: {name} has the SHA-256 {record['sha256']}, not that in {PINS}")
    # SQLite is in the public domain, and has no such file.
    if (licenses := Path(record["extracted_package_dir"], "info", "licenses")).exists():
        shutil.copytree(licenses, tree / "share" / "licenses" / name)
