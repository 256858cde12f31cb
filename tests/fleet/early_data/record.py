"""Records a fleet with unfinished commands and removed features. It runs only in a checkout of commit 7f25fd7f8:

    PYTHONPATH=. .venv/bin/python PATH/TO/record.py ARCHIVE

The archive contains private keys, which belong only to this test fleet.
"""

import json
import shutil
import sys
import tarfile
import tempfile
import time
from datetime import UTC, datetime
from pathlib import Path

import pytest

from souverix.v1 import job_pb2
from tests.fleet.fleet import Fleet
from tests.fleet.runtime import Host, simulated_hosts
from tests.fleet.sites import Sites
from tests.support.confinement import confined


def crash(host: Host) -> None:
    """Stops a host with its files as they are now. An agent that stops gracefully withdraws its postponed change."""
    frozen_dir = shutil.copytree(host.data_dir, host.directory / "frozen")
    host.stop()
    shutil.rmtree(host.data_dir)
    frozen_dir.rename(host.data_dir)


def record(fleet: Fleet, sites: Sites) -> dict[str, object]:
    """Installs, uses and stops a new fleet. Returns what a test needs to know about it."""
    fleet.clock.set_wall_clock(ahead_s=datetime(2026, 1, 5, tzinfo=UTC).timestamp() - time.time())
    fleet.init()
    root, relay, commands = fleet.root, fleet.add_relay("relay"), {}

    def issue(label: str, command: str) -> None:
        commands[label] = root.ctl(f"command {command} --ttl 1d -o json").json["command"]["id"]
        fleet.advance(seconds=3)

    root.ctl("create policy global/base --config app:port=5060 --yes")
    root.ctl("create policy global/special --config app:port=5070 --node-tag special --yes")
    root.ctl("create node named --domain global --kind gateway")
    root.ctl("set desired-state named --policy special --config app:site=harbour")
    named, configured = fleet.add_node("named", relay=relay), fleet.add_node("configured")
    finished, restarting, draining, configuring = map(
        sites.add_node, ("finished", "restarting", "draining", "configuring")
    )

    issue("applied config", "apply-config configured --config app:port=5080")
    configured.stop()
    issue("unsent config", "apply-config configured --config app:port=5081")
    spec = job_pb2.JobSpec(node_filter="id = configured")
    spec.action.apply_config.components["app"].document.update({"port": 5082})
    root.api.CreateJob(job_pb2.CreateJobRequest(domain="global", job_id="configure", spec=spec))

    issue("acknowledged", "ping finished")
    issue("undelivered", "restart finished --component sip")
    fleet.partition(finished.host)
    fleet.partition(relay)
    fleet.advance(seconds=60)
    fleet.record_reports(named, finished.host, count=2)

    draining.has_calls = configuring.has_calls = True
    issue("postponed config", "apply-config configuring --config sip:port=5083")
    issue("postponed", "restart draining --component sip")
    issue("queued at most once", "restart draining --component sip --at-most-once")
    issue("queued at least once", "restart draining --component sip")
    issue("queued config", "apply-config draining --config sip:port=5084")
    sites.wait_until(lambda: draining.hook_calls and configuring.hook_calls)
    issue("running", "restart restarting --component sip")
    sites.wait_until(lambda: restarting.restarts, step_s=1)
    for daemon in (restarting, draining, configuring):
        crash(daemon.host)
    for host in fleet.hosts:
        host.stop()
    assert [len(daemon.restarts) for daemon in (finished, restarting, draining, configuring)] == [1, 1, 0, 0]

    ports = [address[address.index(":") :] for address in (root.address, root.enrollment_address, relay.address)]
    return {"stop_time_s": time.time(), "locations": [str(fleet.directory), *ports], "commands": commands}


def main(archive: str) -> None:
    with (
        tempfile.TemporaryDirectory() as directory,
        pytest.MonkeyPatch.context() as patch,
        confined(patch),
        simulated_hosts(patch) as clock,
        Fleet(Path(directory), clock) as fleet,
    ):
        # The agent stores its installation path, which must not be that of a developer's checkout.
        patch.setattr("souverix.node.agent.PROGRAM", "0.1.0 in /opt/souverix/node")
        recording = record(fleet, Sites(fleet, patch))
        (fleet.directory / "recording.json").write_text(json.dumps(recording))
        with tarfile.open(archive, "w:xz") as tar:
            tar.add(directory, ".")


if __name__ == "__main__":
    main(sys.argv[1])
