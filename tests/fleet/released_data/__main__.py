"""Records the test archives of a release: `python -m tests.fleet.released_data VERSION`."""

import tempfile
from pathlib import Path

import click
import pytest

from souverix.version import VERSION
from tests.fleet.fleet import Fleet
from tests.fleet.released_data.archives import ARCHIVE_DIR, ARCHIVE_SUFFIX, record_fleet
from tests.fleet.released_data.full.archive import get_archive_path
from tests.fleet.released_data.full.recording.recorder import record as record_full_archive
from tests.fleet.runtime import simulated_hosts
from tests.support.confinement import confined


@click.command()
@click.argument("version")
def main(version: str) -> None:
    """Create the missing archives of release VERSION, which must be the running build. None is ever replaced."""
    if version != VERSION:
        raise click.ClickException(f"the running build is {VERSION}, not {version}")
    recorders = {
        ARCHIVE_DIR / f"{VERSION}{ARCHIVE_SUFFIX}": record_small_archive,
        get_archive_path(VERSION): record_full_archive,
    }
    missing = [archive for archive in recorders if not archive.exists()]
    if not missing:
        raise click.ClickException(f"{VERSION} has already been recorded")
    for archive in missing:
        recorders[archive](archive)
        click.echo(f"created {archive}")


def record_small_archive(archive: Path) -> None:
    with (
        tempfile.TemporaryDirectory() as directory,
        pytest.MonkeyPatch.context() as patch,
        confined(patch),
        simulated_hosts(patch) as clock,
        Fleet(Path(directory), clock) as fleet,
    ):
        # The agent stores its installation path, which must not be that of a developer's checkout.
        patch.setattr("souverix.node.agent.PROGRAM", f"{VERSION} in /opt/souverix/node")
        record_fleet(fleet, archive)


if __name__ == "__main__":
    main()
