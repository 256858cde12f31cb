"""Records the files of a small fleet in an archive, and rebuilds the fleet from the archive of any release.

The archives contain private keys, which belong only to this test fleet.
"""

import json
import re
import shutil
import tarfile
import time
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

from tests.fleet.fleet import Controller, Fleet, serve_agent
from tests.fleet.runtime import Host

ARCHIVE_DIR = Path(__file__).parent
ARCHIVE_SUFFIX = ".tar.xz"
SECRET = "correct horse"
UNSENT_REPORT_COUNT = 2
PAYLOAD = b"the content of tool 1.0"

#: The fleet's clock when the recording starts. Tests return to that day, so that no certificate or bundle expires.
_RECORDING_TIME_S = datetime(2026, 1, 5, tzinfo=UTC).timestamp()
_DOWNTIME_S = 3600

#: Lists the directory and the addresses that the recorded settings files contain.
_LOCATIONS_FILE = "locations.json"


@dataclass(frozen=True)
class RecordedFleet:
    """A stopped fleet. The root and the air-gapped `island` each have a bundle to import, in the fleet's directory."""

    fleet: Fleet
    island: Controller
    #: A node of the root domain, whose last reports have not been sent.
    node: Host


def record_fleet(fleet: Fleet, archive: Path) -> None:
    """Installs and uses a new fleet, stops it, and writes its files to `archive`."""
    fleet.clock.set_wall_clock(ahead_s=_RECORDING_TIME_S - time.time())
    fleet.init()
    root, directory = fleet.root, fleet.directory
    island, node = fleet.add_air_gapped_controller("island"), fleet.add_node("n1")
    root.send_bundle(island)
    fleet.add_user("bob", "viewer")

    (directory / "tool").write_bytes(PAYLOAD)
    root.ctl(
        "create artifact global/tool --kind package --component tool --component-version 1.0 --payload",
        directory / "tool",
    )
    root.ctl("label artifact global/tool team=voice tier=edge")
    root.ctl("create policy global/sip --config app:port=5060 --secret app:password=- --yes", stdin=SECRET)
    root.ctl("set policy global/sip --config app:port=5061 --yes")
    root.ctl("create policy global/obsolete --yes")
    root.ctl("delete policy global/obsolete --yes")
    fleet.advance(seconds=30)
    island.ctl("create node offshore --domain island --kind gateway")

    fleet.partition(node)
    fleet.record_reports(node, count=UNSENT_REPORT_COUNT)
    shutil.move(root.back_up(), directory / "global.backup")
    for exporter, importer in ((root, island), (island, root)):
        [bundle] = exporter.export_bundle(importer)
        shutil.move(bundle, directory / f"to-{importer.name}.bundle")
    for host in fleet.hosts:
        host.stop()

    (directory / _LOCATIONS_FILE).write_text(json.dumps(_list_locations(fleet, island)))
    with tarfile.open(archive, "w:xz") as tar:
        tar.add(directory, ".")


def load_fleet(fleet: Fleet, archive: Path) -> RecordedFleet:
    """Unpacks an archive into an empty fleet. Changes only the paths and addresses in settings files."""
    fleet.clock.set_wall_clock(ahead_s=_RECORDING_TIME_S + _DOWNTIME_S - time.time())
    unpack(archive, fleet.directory)
    island = Controller(fleet, "island", fleet.root)
    island.admin = "island-admin"
    fleet.partition(island)
    old_locations: list[str] = json.loads((fleet.directory / _LOCATIONS_FILE).read_text())
    relocate_settings(fleet.directory, dict(zip(old_locations, _list_locations(fleet, island), strict=True)))
    return RecordedFleet(fleet, island, Host("n1", fleet.directory / "n1", serve_agent, fleet.root))


def unpack(archive: Path, directory: Path) -> None:
    """Unpacks an archive with its file modes, but without its owners and times."""
    with tarfile.open(archive) as tar:
        for member in tar:
            path = directory / member.name
            if content := tar.extractfile(member):
                path.write_bytes(content.read())
            else:
                path.mkdir(exist_ok=True)
            path.chmod(member.mode)


def relocate_settings(directory: Path, new_locations: dict[str, str]) -> None:
    """Replaces recorded paths and addresses in all settings files."""
    pattern = re.compile("|".join(map(re.escape, new_locations)))
    for file in directory.rglob("*.toml"):
        file.write_text(pattern.sub(lambda match: new_locations[match[0]], file.read_text()))


def _list_locations(fleet: Fleet, island: Controller) -> list[str]:
    addresses = (fleet.root.address, fleet.root.enrollment_address, island.address, island.enrollment_address)
    return [str(fleet.directory), *(address[address.index(":") :] for address in addresses)]
