"""Commands that run programs on the node: scripts and journalctl."""

from __future__ import annotations

import io
import os
import tarfile
from pathlib import Path

import pytest

from souverix.node.work.collected_logs import CollectedLogs
from souverix.node.work.scripts import MAX_OUTPUT_BYTES
from souverix.v1 import command_pb2
from tests.unit.node.agent_fixtures import command_frame
from tests.unit.node.command_harness import CommandHarness
from tests.unit.node.command_harness import harness as harness


async def test_allowed_script_runs_once_and_returns_its_output(harness: CommandHarness) -> None:
    harness.script.write_text('#!/bin/sh\necho run >>runs\nseq 9999\necho "cleaned by $1"\n')
    harness.script.chmod(0o700)
    frame = command_frame("c", run_script=command_pb2.RunScript(script="clean"))
    result = await harness.result_of(frame)
    assert result.state == command_pb2.DELIVERY_STATE_SUCCEEDED, result.error_message
    output = str(result.output["output"])
    assert output.endswith("9999\ncleaned by clean")
    assert len(output) <= MAX_OUTPUT_BYTES
    assert await harness.result_of(frame) == result
    assert (harness.script.parent / "scripts" / "runs").read_text() == "run\n"


async def test_failed_script_reports_the_reason(harness: CommandHarness) -> None:
    harness.script.write_text("#!/bin/sh\necho the disk is gone\nexit 3\n")
    harness.script.chmod(0o700)
    result = await harness.result_of(command_frame("c", run_script=command_pb2.RunScript(script="clean")))
    assert result.state == command_pb2.DELIVERY_STATE_FAILED
    assert result.error_message == "clean failed: the disk is gone"


def test_log_collection_includes_the_journal_and_explains_missing_logs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    journalctl = tmp_path / "journalctl"
    journalctl.write_text('#!/bin/sh\necho "journal of $2"\n')
    journalctl.chmod(0o700)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    logs = CollectedLogs(["gateway.service", "/nowhere/log"], tmp_path)
    archive = b"".join(logs.collect().chunks.values())
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        found = {entry.name: tar.extractfile(entry) for entry in tar}
        assert {name: file.read() for name, file in found.items() if file} == {
            "gateway.service": b"journal of gateway.service\n",
            "nowhere/log": b"failed to read /nowhere/log: No such file or directory\n",
        }
