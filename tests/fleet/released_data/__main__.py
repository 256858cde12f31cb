"""Records the test archive of the current version: `python -m tests.fleet.released_data`."""

import tempfile
from pathlib import Path

import pytest

from souverix.version import VERSION
from tests.fleet.fleet import Fleet
from tests.fleet.released_data.archives import ARCHIVE_DIR, ARCHIVE_SUFFIX, record_fleet
from tests.fleet.runtime import simulated_hosts
from tests.support.confinement import confined


def main() -> None:
    """Creates or replaces the archive."""
    archive = ARCHIVE_DIR / f"{VERSION}{ARCHIVE_SUFFIX}"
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
