"""A fix that arrives while a command's restart waits for a component that stays down."""

import asyncio
import json
from dataclasses import replace
from pathlib import Path

import pytest

from souverix.agent.v1 import action_pb2
from souverix.node.updates.records import ComponentRecord, read_record
from souverix.node.updates.states import UpdateState
from souverix.node.work.commands import Commands
from souverix.node.work.supervision import supervise_updater
from souverix.v1 import command_pb2
from tests.unit.node.agent_fixtures import command_frame
from tests.unit.node.applying_node import Node, gateway_config
from tests.unit.node.command_harness import CommandHarness
from tests.unit.node.updates.delivered import ENVIRONMENT, install_by_hand, store_archive
from tools.lab.waiting import until


@pytest.mark.parametrize("is_repair", [False, True])
async def test_a_new_desired_state_ends_the_health_wait_of_a_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_repair: bool
) -> None:
    monkeypatch.setattr("souverix.node.work.components.POLL_S", 0.05)
    monkeypatch.setattr("souverix.node.work.applier.RECONCILE_INTERVAL_S", 0.2)
    node, settings = Node(tmp_path), tmp_path / "node.toml"
    install_by_hand(tmp_path / "gateway")
    (tmp_path / "gateway/current/bad").touch()
    variables = {"DIRECTORY": str(tmp_path / "gateway"), **ENVIRONMENT}
    settings.write_text(
        "[components.gateway]\nupdater = 'files'\nhealthy_s = 0.1\nstart_timeout_s = 3600\n"
        "[components.gateway.environment]\n"
        + "".join(f"{key} = {json.dumps(text)}\n" for key, text in variables.items())
    )
    (tmp_path / "commands").mkdir()
    harness, payloads = CommandHarness(tmp_path / "commands"), node.components.payload_directory("gateway")
    commands = Commands(harness.ledger, replace(harness.commands.workers, applier=node.applier), lambda _: None)
    if is_repair:
        frame = command_frame("c", apply_desired_state=action_pb2.ResolvedRepair(components=["gateway"]))
    else:
        frame = command_frame("c", restart=command_pb2.Restart(component="gateway"))

    def is_verifying_restart() -> bool:
        update = (read_record(payloads.parent, ComponentRecord) or ComponentRecord()).update
        return update is not None and update.target.is_restart and update.state is UpdateState.VERIFYING

    stop = asyncio.Event()
    workers = asyncio.gather(supervise_updater(settings, tmp_path, stop), commands.run(stop), node.applier.run(stop))
    try:
        node.applier.receive(gateway_config("1", ""))
        await until(lambda: node.components.has_failed("gateway"))
        commands.receive(frame)
        await until(is_verifying_restart)
        node.applier.receive(fix := gateway_config("2", store_archive(payloads, "new")))
        await until(lambda: node.components.target("gateway").payload == fix.components["gateway"].payload_digest)
        await until(lambda: not (node.components.is_updating() or commands.is_working))
    finally:
        stop.set()
        await workers
    assert node.components.all_match_targets()
    assert not node.components.has_failed("gateway")
    result = commands.get_result("c")
    assert result is not None
    assert result.state == command_pb2.DELIVERY_STATE_FAILED
    assert "stopped waiting because the target changed" in result.error_message
