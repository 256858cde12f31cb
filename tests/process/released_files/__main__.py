"""Records the files of a release: `python -m tests.process.released_files VERSION`.

Needs swtpm, SoftHSM and Helm. After recording a release, add it to `RELEASES` in `recording.py`.
"""

import sys
import tempfile
from pathlib import Path

import click
import pytest

from souverix.version import VERSION
from tests.process.released_files import agent_files, federation, helm, hsm, pinned_node, settings, tpm_node
from tests.process.released_files.recording import Recording, get_archive
from tests.support.processes.softhsm import create_softhsm
from tools.lab.processes import find_program


@click.command(help="Record the files of the installed build, which must have this VERSION.")
@click.argument("version")
@click.option("--out", type=Path, help="The archive to create. Default: VERSION.tar.xz beside the tests.")
def main(version: str, out: Path | None) -> None:
    archive = out or get_archive(version)
    if version != VERSION:
        sys.exit(f"cannot record {version}, because the installed build is {VERSION}")
    if archive.exists():
        sys.exit(f"{archive} already exists; a published release is never recorded again")
    with (
        tempfile.TemporaryDirectory() as directory,
        tempfile.TemporaryDirectory(dir="/dev/shm") as tmpfs,
        pytest.MonkeyPatch.context() as patch,
    ):
        recording = Recording(Path(directory, "files"), Path(tmpfs))
        settings.record(recording)
        helm.record(recording, Path(find_program("helm")))
        federation.record(recording)
        with create_softhsm(recording / hsm.TOKEN_DIR, patch) as token:
            hsm.record(recording, token)
            tpm_node.record(recording)
        agent_files.record(recording)
        pinned_node.record(recording)
        recording.pack(archive)


if __name__ == "__main__":
    main()
