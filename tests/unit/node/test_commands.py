import asyncio
import io
import tarfile
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from souverix.agent.v1 import action_pb2, nodelink_pb2
from souverix.diagnosis.logs import MAX_LOG_BYTES
from souverix.node.errors import CommandRejected, DiskUnwritable, StateUnavailable
from souverix.node.work import commands as commands_module
from souverix.node.work.actions import MAX_PING_BYTES
from souverix.node.work.collected_logs import CollectedLogs
from souverix.v1 import command_pb2, lifecycle_pb2
from tests.support.clock import Clock
from tests.unit.node.agent_fixtures import NOW_US, command_frame
from tests.unit.node.command_harness import CommandHarness
from tests.unit.node.command_harness import harness as harness
from tools.lab.waiting import until

REJECTED = command_pb2.DELIVERY_STATE_REJECTED


async def test_command_runs_on_a_node_whose_clock_is_a_year_ahead(harness: CommandHarness) -> None:
    a_year_ago_us = NOW_US - 365 * 86_400_000_000
    in_time = command_frame("c", expire_us=a_year_ago_us)
    assert (await harness.result_of(in_time)).state == command_pb2.DELIVERY_STATE_SUCCEEDED
    late = command_frame("late", expire_us=a_year_ago_us, left_us=-1)
    assert (await harness.result_of(late)).state == command_pb2.DELIVERY_STATE_EXPIRED


@pytest.mark.parametrize(
    ("frame", "error"),
    [
        (command_frame("c", ping=command_pb2.Ping(payload="x" * (MAX_PING_BYTES + 1))), "1024 bytes"),
        (command_frame("c", expire_us=0, left_us=0), "requires a valid send_time"),
    ],
    ids=["long-ping", "no-expiry"],
)
async def test_unsupported_command_is_rejected_with_a_reason(
    harness: CommandHarness, tmp_path: Path, frame: nodelink_pb2.CommandFrame, error: str
) -> None:
    result = await harness.result_of(frame)
    assert result.state == REJECTED
    assert error in result.error_message
    assert not (tmp_path / "config").exists()


async def test_node_reports_when_no_policy_applies(harness: CommandHarness) -> None:
    action = action_pb2.ResolvedRepair()
    result = await harness.result_of(command_frame("c", apply_desired_state=action))
    assert result.state == REJECTED
    assert "this node has no desired state" in result.error_message


def test_command_without_a_valid_id_is_skipped(harness: CommandHarness) -> None:
    harness.commands.receive(command_frame(""))
    harness.commands.receive(command_frame("x" * (commands_module.MAX_COMMAND_ID_BYTES + 1)))
    assert not harness.commands.is_working


async def test_slow_step_does_not_block_other_commands(
    harness: CommandHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    end = asyncio.Event()

    async def take_long(step: lifecycle_pb2.DecommissionStep) -> dict[str, Any]:
        await end.wait()
        return {"program": "drain"}

    monkeypatch.setattr(harness.commands.workers.decommission_hooks, "complete", take_long)
    async with harness.working():
        harness.commands.receive(command_frame("long", complete_step=command_pb2.CompleteStep()))
        harness.commands.receive(command_frame("ping"))
        await until(lambda: harness.finished == ["ping"])
        end.set()
        await until(lambda: harness.finished == ["ping", "long"])


async def test_node_cannot_be_wiped_by_a_command(harness: CommandHarness) -> None:
    step = lifecycle_pb2.DECOMMISSION_STEP_WIPED
    result = await harness.result_of(command_frame("c", complete_step=command_pb2.CompleteStep(step=step)))
    assert result.state == REJECTED
    assert "cannot be wiped by a command" in result.error_message


async def test_step_without_a_hook_is_rejected(harness: CommandHarness) -> None:
    result = await harness.result_of(command_frame("c", complete_step=command_pb2.CompleteStep(step=1)))
    assert result.state == REJECTED
    assert "perform the step manually" in result.error_message


async def test_a_script_that_the_owner_has_not_allowed_is_rejected(harness: CommandHarness) -> None:
    script = command_pb2.RunScript(script="/bin/rm")
    result = await harness.result_of(command_frame("c", run_script=script))
    assert result.state == REJECTED
    assert "script '/bin/rm' is not available on this node (declared: none)" in result.error_message


async def test_log_tail_is_stored_as_an_inventory_blob(harness: CommandHarness) -> None:
    harness.log.write_bytes(b"old" + b"x" * MAX_LOG_BYTES)
    result = await harness.result_of(command_frame("c", collect_logs=command_pb2.CollectLogs()))
    assert result.state == command_pb2.DELIVERY_STATE_SUCCEEDED, result.error_message
    report = harness.backlog.next_after(0)
    assert report is not None
    [blob] = [entry for entry in report.inventory.blobs if entry.name == "logs"]
    assert (blob.digest, blob.size_bytes) == (result.output["digest"], result.output["size_bytes"])
    archive = b"".join(harness.backlog.get_chunk(chunk.digest) or b"" for chunk in blob.chunks or [blob])
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        [entry] = tar.getmembers()
        assert entry.name == str(harness.log).lstrip("/")
        assert entry.size == MAX_LOG_BYTES


async def test_log_collection_is_rejected_if_no_logs_are_configured(tmp_path: Path) -> None:
    with pytest.raises(CommandRejected, match="no logs are configured"):
        CollectedLogs([], tmp_path).collect()


async def test_restart_records_a_result_and_is_not_repeated(harness: CommandHarness) -> None:
    frame = command_frame("c", restart=command_pb2.Restart())
    result = await harness.result_of(frame)
    assert result.state == command_pb2.DELIVERY_STATE_SUCCEEDED
    await harness.commands.recover()
    assert await harness.result_of(frame) == result
    assert harness.restarts == 1


async def test_only_known_components_can_be_restarted(harness: CommandHarness) -> None:
    result = await harness.result_of(command_frame("c", restart=command_pb2.Restart(component="modem")))
    assert result.state == REJECTED
    assert result.error_message == "this node has no component 'modem' (available: none)"


async def test_commands_and_cancellations_wait_for_a_failing_disk(harness: CommandHarness, clock: Clock) -> None:
    async with harness.working():
        with patch.object(harness.ledger, "add", side_effect=DiskUnwritable("full")):
            for command_id in ("first", "cancelled", "first", "last"):
                harness.commands.receive(command_frame(command_id))
            await clock.advance(seconds=5)
            harness.commands.cancel(nodelink_pb2.CancelFrame(command_id="cancelled"))
            await clock.advance(seconds=5)
            assert harness.finished == []
        await until(lambda: len(harness.finished) == 3)
    results = [harness.commands.get_result(command_id) for command_id in ("first", "cancelled", "last")]
    succeeded, cancelled = command_pb2.DELIVERY_STATE_SUCCEEDED, command_pb2.DELIVERY_STATE_CANCELLED
    assert [result and result.state for result in results] == [succeeded, cancelled, succeeded]


def test_too_many_unfinished_commands_close_the_stream(harness: CommandHarness) -> None:
    for number in range(commands_module.MAX_ACTIVE_COMMANDS):
        harness.commands.receive(command_frame(str(number)))
    with pytest.raises(StateUnavailable, match="too many unfinished commands"):
        harness.commands.receive(command_frame("one more"))
