"""Decommissioning hooks configured by the node's owner."""

import asyncio
from pathlib import Path

import pytest

from souverix.node.errors import CommandRejected, StepFailed
from souverix.node.settings import DecommissioningSettings
from souverix.node.work import decommissioning
from souverix.node.work.decommissioning import DecommissionHooks
from souverix.trust.documents import sha256_digest
from souverix.v1 import lifecycle_pb2
from tools.lab.waiting import until

MOVED = lifecycle_pb2.DECOMMISSION_STEP_WORKLOAD_MOVED
EXPORTED = lifecycle_pb2.DECOMMISSION_STEP_DATA_EXPORTED


def programs(path: Path, script: str) -> DecommissionHooks:
    """Both steps are done by one shell script."""
    program = path / "program"
    program.write_text(f"#!/bin/sh\n{script}\n")
    program.chmod(0o700)
    settings = DecommissioningSettings(move_workload=str(program), export_data=str(program))
    return DecommissionHooks(settings, path, "edge-7")


async def test_export_is_reported_with_its_digest(tmp_path: Path) -> None:
    script = 'echo "copying"; printf "%s" "$1" >"$SOUVERIX_DIR/all"; echo file=all'
    evidence = await programs(tmp_path, script).complete(EXPORTED)
    assert evidence["file"] == str(tmp_path / "decommissioning" / "all")
    assert evidence["digest"] == sha256_digest(b"export-data")
    assert evidence["size_bytes"] == len("export-data")


async def test_hook_is_retried_after_a_temporary_failure(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(decommissioning, "TEMPFAIL_RETRY_S", 0.01)
    script = 'echo "$1" >>calls; [ "$(wc -l <calls)" -ge 3 ] || exit 75'
    await programs(tmp_path, script).complete(MOVED)
    calls = tmp_path / "decommissioning" / "calls"
    assert calls.read_text().split() == ["move-workload"] * 3


@pytest.mark.parametrize(
    ("script", "cause"),
    [
        ("echo no node has room; exit 1", "export-data failed: no node has room"),
        ("echo done", "did not print a file=PATH line"),
        ("echo file=nothing", "failed to read export file .*nothing: No such file"),
    ],
)
async def test_failed_step_reports_the_reason(tmp_path: Path, script: str, cause: str) -> None:
    with pytest.raises(StepFailed, match=cause):
        await programs(tmp_path, script).complete(EXPORTED)


async def test_step_without_a_hook_requires_manual_action(tmp_path: Path) -> None:
    nothing = DecommissionHooks(DecommissioningSettings(), tmp_path, "edge-7")
    with pytest.raises(CommandRejected, match="no hook for DECOMMISSION_STEP_DATA_EXPORTED"):
        await nothing.complete(EXPORTED)
    with pytest.raises(CommandRejected):
        await nothing.complete(lifecycle_pb2.DECOMMISSION_STEP_AUDIT_CLOSED)


async def test_hook_is_terminated_when_the_agent_stops(tmp_path: Path) -> None:
    work = asyncio.create_task(programs(tmp_path, "echo $$ >pid; sleep 3600").complete(MOVED))
    written = tmp_path / "decommissioning" / "pid"
    await until(lambda: written.exists() and written.read_text().strip() != "")
    pid = int(written.read_text())
    work.cancel()
    await asyncio.gather(work, return_exceptions=True)
    await until(lambda: not Path(f"/proc/{pid}").exists())
