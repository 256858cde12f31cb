"""Commands during a soak that the real updater service rolls back."""

import asyncio
import json
from pathlib import Path

import pytest

from souverix.node.errors import UpdateFailed
from souverix.node.work.supervision import supervise_updater
from souverix.v1 import node_pb2
from tests.unit.node.applying_node import Node, gateway_config
from tests.unit.node.updates.delivered import ENVIRONMENT, install_by_hand, store_archive
from tools.lab.waiting import until


async def test_command_completes_when_soak_starts_and_the_service_can_still_roll_back(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("souverix.node.work.components.POLL_S", 0.05)
    node, settings = Node(tmp_path, "modem"), tmp_path / "node.toml"
    for name in node.components.names:
        install_by_hand(tmp_path / name)
        variables = {"DIRECTORY": str(tmp_path / name), **ENVIRONMENT}
        with settings.open("a") as file:
            file.write(f"[components.{name}]\nupdater = 'files'\nhealthy_s = 0.1\n")
            file.write(f"inspect_interval_s = 0.5\n[components.{name}.environment]\n")
            file.writelines(f"{key} = {json.dumps(text)}\n" for key, text in variables.items())
    request = gateway_config("2", store_archive(node.components.payload_directory("gateway"), "new"))
    modem = request.components["modem"]
    modem.target_version = "2"
    modem.payload_digest = store_archive(node.components.payload_directory("modem"), "new")
    request.terms.attempt, request.terms.soak_time.seconds = "a", 600
    request.terms.components.extend(["modem", "absent", "gateway"])

    def reported() -> set[tuple[int, str]]:
        node.components.describe(state := node_pb2.ActualState())
        return {(update.state, update.attempt) for part in state.components for update in part.updates}

    stop = asyncio.Event()
    process = asyncio.create_task(supervise_updater(settings, tmp_path, stop))
    try:
        async with node.running():
            node.applier.receive(request)
            await until(lambda: reported() == {(node_pb2.UPDATE_STATE_SOAKING, "a")})
            await node.applier.repair(["gateway", "modem"], "1")
            async with node.applier.lock:
                await node.applier.restart("gateway", "2")
            assert reported() == {(node_pb2.UPDATE_STATE_SOAKING, "a")}
            await until(lambda: not node.components.is_updating())
            (tmp_path / "modem/current/bad").touch()
            await until(lambda: reported() == {(node_pb2.UPDATE_STATE_ROLLED_BACK, "a")})
            with pytest.raises(UpdateFailed, match="gateway: ROLLED_BACK: modem failed"):
                await node.applier.repair(["gateway", "modem"], "3")
    finally:
        stop.set()
        await process
    restarts = (tmp_path / "restarts").read_text().splitlines()
    assert restarts == ["modem 2", "gateway 2", "gateway 2", "gateway 1", "modem 1"]
