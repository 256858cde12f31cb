"""Zones prefetch rollout content before their wave, and nodes before their maintenance window."""

import io
import tarfile
from datetime import UTC, datetime
from pathlib import Path

from souverix.payloads.files import payload_file_name
from souverix.trust.documents import sha256_digest
from tests.process.ctl import Ctl
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.waiting import wait_until

TOP, ZONE = "global", "zone"

#: The rollout selects the first two. The domain corrects the drift of the last.
NODES = {"canary": TOP, "selected": ZONE, "corrected": ZONE}


def start_agent(federation: LocalFederation, node: str) -> None:
    """Starts an agent whose component becomes healthy only once the file `go` exists."""
    directory = federation.directory / node
    directory.mkdir()
    check = f"test ! -e current/app -o -e {federation.directory / 'go'}"
    (directory / "node.toml").write_text(
        f"""\
[components.gateway]
updater = "files"
environment = {{ DIRECTORY = "{directory}", CHECK = "{check}" }}
inspect_interval_s = 0.5
start_timeout_s = 120
healthy_s = 0.1
"""
    )
    federation.start_agent(NODES[node], node, "--config", str(directory / "node.toml"))


def offer(root: Ctl, directory: Path, version: str) -> str:
    """Publishes a version. Returns the file name of its payload."""
    archive = directory / f"{version}.tar"
    with tarfile.open(archive, "w") as packed:
        entry = tarfile.TarInfo("app")
        entry.size = len(version)
        packed.addfile(entry, io.BytesIO(version.encode()))
    root("create", "payload", str(archive))
    kind = ("--kind", "package", "--component", "gateway", "--component-version", version)
    root("create", "artifact", f"{TOP}/gateway-{version}", *kind, "--payload", str(archive))
    return payload_file_name(sha256_digest(archive.read_bytes()))


def test_content_is_prefetched_before_the_wave_and_the_window(tmp_path: Path) -> None:
    def holders(payload: str) -> set[str]:
        files = tmp_path.glob(f"**/components/gateway/payloads/{payload}")
        return {node for file in files for node in NODES if node in str(file.relative_to(tmp_path))}

    def installed() -> set[str]:
        return {node for node in NODES if (tmp_path / node / "current" / "app").exists()}

    plans = [DomainPlan(TOP, kind="global", level="global", log="sqlite"), DomainPlan(ZONE, TOP, log="sqlite")]
    with LocalFederation(tmp_path, plans) as federation:
        federation.start_all()
        top, zone = Ctl.at(federation, TOP), Ctl.at(federation, ZONE)
        for node in NODES:
            start_agent(federation, node)
        later = (datetime.now(UTC).hour + 6) % 24
        closed = ("--maintenance-window", f"{later:02}:00-{later:02}:59")
        zone("set", "domain", ZONE, *closed, "--drift-correction", "correct")
        one, two = offer(top, tmp_path, "1"), offer(top, tmp_path, "2")
        listing = ("get", "nodes", "--subtree", "--filter", "phase = ACTIVE", "-o", "json")
        wait_until(lambda: len(top(*listing).json.get("nodes", [])) == len(NODES), "all nodes")

        for node in ("canary", "selected"):
            top("set", "node", node, "--tag", "staged")
        waves = ("--node-tag", "staged", "--wave", "canary: id = canary")
        target = ("--version", "gateway=1", "--soak-time", "100ms")
        top("create", "policy", f"{TOP}/one", *target, *waves)
        wait_until(lambda: any(tmp_path.glob(f"**/cached/{one}")), "the content at the zone")
        zone("set", "desired-state", "corrected", "--version", "gateway=2")
        wait_until(lambda: holders(two) == {"corrected"}, "the content of the desired state")
        assert holders(one) <= {"canary"}

        (tmp_path / "go").touch()
        wait_until(lambda: holders(one) == {"canary", "selected"}, "the content of the wave")
        assert installed() == {"canary"}

        zone("set", "domain", ZONE, "--maintenance-window", "")
        wait_until(lambda: installed() == set(NODES), "the updates in the window")
