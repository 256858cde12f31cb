"""Components for the `files` updater, with version 1 preinstalled."""

import hashlib
import io
import tarfile
from pathlib import Path

#: Logs each restart. A component fails with the file `bad` or a bad configuration, and is degraded with `worn`.
ENVIRONMENT = {
    "RESTART": 'echo "$SOUVERIX_COMPONENT $(basename "$(readlink current)")" >>../restarts',
    "CHECK": "if [ -e current/bad ] || grep -qs bad config.json; then echo dead; exit 1; fi; [ ! -e worn ] || exit 75",
}


def install_by_hand(directory: Path) -> None:
    (directory / "releases/1").mkdir(parents=True)
    (directory / "releases/1/program").touch()
    (directory / "current").symlink_to("releases/1")


def store_archive(directory: Path, *files: str) -> str:
    """Stores an archive as the agent stores a download. Returns its digest."""
    content = io.BytesIO()
    with tarfile.open(fileobj=content, mode="w") as tar:
        for name in files:
            tar.addfile(tarfile.TarInfo(name))
    digest = hashlib.sha256(content.getvalue()).hexdigest()
    directory.mkdir(parents=True, exist_ok=True)
    (directory / digest).write_bytes(content.getvalue())
    return f"sha256:{digest}"
