"""Fetches the files of others that the console sends to browsers, from npm, into `souverix/console/static/vendor/`.

They are not committed, but are part of the built package, so that the console needs no other host. Without npm, the
console uses a system font, and redraws a changed page instead of patching it.
"""

import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

VENDOR = Path(__file__).resolve().parent.parent / "souverix" / "console" / "static" / "vendor"

DOWNLOAD_TIMEOUT_S = 120

#: Package with its version -> path in the package -> name here.
FILES = {
    "htmx.org@4.0.2": {"dist/htmx.min.js": "htmx.min.js", "LICENSE": "htmx.LICENSE"},
    "@fontsource-variable/atkinson-hyperlegible-next@6.0.1": {
        "files/atkinson-hyperlegible-next-latin-wght-normal.woff2": "atkinson.woff2",
        "LICENSE": "atkinson.LICENSE",
    },
}


def main() -> None:
    """Fetches the files that are missing or older than this script. A failure is only a warning."""
    changed_s = Path(__file__).stat().st_mtime
    wanted = [VENDOR / name for files in FILES.values() for name in files.values()]
    if all(file.exists() and file.stat().st_mtime >= changed_s for file in wanted):
        return
    try:
        fetch(FILES, VENDOR)
    except (OSError, subprocess.SubprocessError, tarfile.TarError) as error:
        cause = f"the download failed: {error}" if shutil.which("npm") else "npm is not installed"
        print(f"warning: the console will use a system font and simpler page updates, because {cause}", file=sys.stderr)


def fetch(packages: dict[str, dict[str, str]], directory: Path) -> None:
    """Copies files of npm packages, given like `FILES`, into a directory.

    Raises `OSError`, `subprocess.SubprocessError` or `tarfile.TarError`.
    """
    directory.mkdir(exist_ok=True)
    for package, files in packages.items():
        with tempfile.TemporaryDirectory() as scratch:
            subprocess.run(
                ["npm", "pack", package, "--silent", "--fetch-retries=0"],
                timeout=DOWNLOAD_TIMEOUT_S,
                cwd=scratch,
                check=True,
                stdout=subprocess.DEVNULL,
            )
            (archive,) = Path(scratch).glob("*.tgz")
            with tarfile.open(archive) as packed:
                for source, name in files.items():
                    member = packed.extractfile(f"package/{source}")
                    assert member is not None, f"{source} of {package} is not a regular file"
                    (directory / name).write_bytes(member.read())


if __name__ == "__main__":
    main()
