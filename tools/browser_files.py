"""Fetches the files of others that the console sends to browsers, from npm, into `souverix/console/static/vendor/`.

They are not committed, but are part of the built package, so that the console needs no other host. Without npm, the
console works, but its pages do not update by themselves.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

VENDOR = Path(__file__).resolve().parent.parent / "souverix" / "console" / "static" / "vendor"

#: Package with its version -> path in the package -> name here.
FILES = {
    "htmx.org@4.0.1": {
        "dist/htmx.min.js": "htmx.min.js",
        "LICENSE": "htmx.LICENSE",
    },
    "@fontsource-variable/atkinson-hyperlegible-next@5.3.0": {
        "files/atkinson-hyperlegible-next-latin-wght-normal.woff2": "atkinson.woff2",
        "LICENSE": "atkinson.LICENSE",
    },
}


def main() -> int:
    """Fetches all files. Returns the exit code."""
    if shutil.which("npm") is None:
        sys.stderr.write(
            "npm is not installed: pages of the console will not update by themselves\n"
        )
        return 0
    fetch(FILES, VENDOR)
    return 0


def fetch(packages: dict[str, dict[str, str]], directory: Path) -> None:
    """Copies files of npm packages, given like `FILES`, into a directory. Raises `CalledProcessError` if npm fails."""
    directory.mkdir(exist_ok=True)
    for package, files in packages.items():
        with tempfile.TemporaryDirectory() as scratch:
            subprocess.run(
                ["npm", "pack", package, "--silent"],
                cwd=scratch,
                check=True,
                stdout=subprocess.DEVNULL,
            )
            (archive,) = Path(scratch).glob("*.tgz")
            with tarfile.open(archive) as packed:
                packed.extractall(scratch, filter="data")
            for source, name in files.items():
                shutil.copyfile(Path(scratch) / "package" / source, directory / name)


if __name__ == "__main__":
    sys.exit(main())
