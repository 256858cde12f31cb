"""Decommissioning runs the owner's hooks to completion, even if the agent is killed in the middle."""

import hashlib
from collections.abc import Iterator
from pathlib import Path

import pytest

from souverix.trust.identity import Kind
from tests.process.ctl import Ctl
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.processes import RunningProcess
from tools.lab.waiting import DEADLINE_S, wait_until

ROOT = "global"
PLANS = [DomainPlan(ROOT, kind="global", level="global", log="sqlite")]

#: The owner's hook for all steps. Its first export and its first wipe never finish.
PROGRAM = """\
#!/bin/sh
set -eu
echo "$1" >>calls
if [ "$1" = export-data ]; then
    [ "$(grep -c export-data calls)" != 1 ] || sleep 3600
    printf "all that it knew" >export
    echo file=export
fi
if [ "$1" = wipe-data ]; then
    [ -e "$0.wiping" ] || { touch "$0.wiping"; sleep 3600; }
    rm "$0.data"
fi
"""


@pytest.fixture
def federation(tmp_path: Path) -> Iterator[LocalFederation]:
    """A controller, and the hook and settings for a node."""
    hook = tmp_path / "hook"
    hook.write_text(PROGRAM)
    hook.chmod(0o700)
    (tmp_path / "node.toml").write_text(f"""\
[decommissioning]
move_workload = "{hook}"
export_data = "{hook}"
wipe_data = "{hook}"
[components.gateway]
updater = "{hook}"
""")
    with LocalFederation(tmp_path, PLANS) as federation:
        federation.start_all()
        yield federation


def start_agent(federation: LocalFederation, tls: Path | None = None) -> RunningProcess:
    settings, enrollment = federation.directory / "node.toml", federation.enrollment_address(ROOT)
    return federation.start_agent(ROOT, "edge-1", f"--config={settings}", f"--enrollment={enrollment}", tls=tls)


def revocations(ctl: Ctl) -> list[str]:
    return [entry["id"] for entry in ctl("get", "revocations", "-o", "json").json["revocations"]]


def test_an_interrupted_export_is_repeated(federation: LocalFederation, tmp_path: Path) -> None:
    ctl, agent = Ctl.at(federation, ROOT), start_agent(federation)
    ctl("wait", "node", "edge-1", "--for", "phase=ACTIVE")
    ctl("set", "lifecycle", "edge-1", "start-decommission", "--reason", "end of life")
    calls = tmp_path / "agent-edge-1/decommissioning/calls"
    wait_until(lambda: calls.exists() and "export-data" in calls.read_text(), "the first export")

    agent.kill()
    start_agent(federation)

    ctl("wait", "node", "edge-1", "--for", "phase=RETIRED")
    assert calls.read_text().split() == ["move-workload", "export-data", "export-data"]
    records = [entry["record"] for entry in ctl("get", "audit", "-o", "json").json["entries"]]
    steps = {record["reason"]: record for record in records if record["action"] == "node.decommission_step"}
    assert len(steps) == 4
    digest = hashlib.sha256(b"all that it knew").hexdigest()
    assert steps["DECOMMISSION_STEP_DATA_EXPORTED"]["details"]["digest"] == f"sha256:{digest}"
    assert revocations(ctl) == ["identity-node-edge-1"]


def test_an_interrupted_wipe_is_completed(federation: LocalFederation, tmp_path: Path) -> None:
    data, state_dir = tmp_path / "hook.data", tmp_path / "agent-edge-1"
    data.touch()
    tls = federation.enroll(ROOT, Kind.NODE, "edge-1")
    ctl, agent = Ctl.at(federation, ROOT), start_agent(federation, tls)
    ctl("wait", "node", "edge-1", "--for", "phase=ACTIVE")

    def is_wipe_pending() -> bool:
        return "wipeNotConfirmed" in ctl("get", "node", "edge-1", "-o", "json").json["node"]["lifecycle"]

    ctl("set", "lifecycle", "edge-1", "start-emergency-decommission", "--reason", "stolen")
    assert revocations(ctl) == ["identity-node-edge-1"]
    wait_until((tmp_path / "hook.wiping").exists, "the first wipe")
    assert not (tls / "identity.pem").exists()
    assert not (state_dir / "agent.db").exists()
    assert is_wipe_pending()

    agent.kill()
    agent = start_agent(federation, tls)

    ctl("wait", "node", "edge-1", "--for", "phase=RETIRED")
    assert not is_wipe_pending()
    assert not data.exists()
    assert agent.process.wait(DEADLINE_S) == 0
    agent.kill()
    assert {path.name for path in state_dir.iterdir()} == {"format", "lock", "wipe.json"}
    assert start_agent(federation, tls).process.wait(DEADLINE_S) == 2
