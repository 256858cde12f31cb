"""`souverix-node` as a real process: startup, shutdown and status."""

import asyncio
import json
import time
from pathlib import Path

import pytest
from click.testing import CliRunner

from souverix.node import status
from souverix.node.main import main
from tests.unit.node.agent_fixtures import command_frame
from tests.unit.node.programs import run_program, terminate_and_read_log
from tests.unit.node.scripted_controller import ScriptedController, serve_controller
from tools.lab.waiting import until


async def test_reports_this_host_and_stops_cleanly(tmp_path: Path) -> None:
    state_dir = str(tmp_path / "state")
    async with serve_controller(ScriptedController()) as controller:
        arguments = ["--controller", controller.address, "--state-dir", state_dir]
        async with run_program("souverix.node.main", "run", "--node", "edge-7", *arguments) as process:
            await until(lambda: len(controller.reports) == 2)
            log = await terminate_and_read_log(process)
        await until(lambda: controller.goodbyes)
        async with run_program("souverix.node.main", "run", *arguments) as process:
            await until(lambda: len(controller.hellos) == 2)
            await terminate_and_read_log(process)
    assert [hello.node for hello in controller.hellos] == ["edge-7", "edge-7"]
    assert controller.reports[0].inventory.memory_bytes > 0
    events = [line.split()[2] for line in log.splitlines()]
    assert events[0] == "agent_started"
    assert events[-1] == "agent_stopped"
    assert {"dialling", "fence_stored", "linked"} <= set(events)


async def test_a_killed_agent_answers_a_repeated_command_from_its_ledger(tmp_path: Path) -> None:
    frame = command_frame("c", expire_us=time.time_ns() // 1000 + 60_000_000, at_most_once=True)
    arguments = ["run", "--node", "edge-7", "--state-dir", str(tmp_path)]
    async with serve_controller(ScriptedController()) as controller:
        controller.script.acknowledges_results = False
        arguments += ["--controller", controller.address]
        async with run_program("souverix.node.main", *arguments) as process:
            await until(lambda: "edge-7" in controller.open_streams)
            await controller.send("edge-7", command=frame)
            await until(lambda: controller.results)
            process.kill()
            await process.wait()
        await until(lambda: not controller.open_streams)
        async with run_program("souverix.node.main", *arguments):
            await until(lambda: len(controller.results) == 2)
            await controller.send("edge-7", command=frame)
            await until(lambda: len(controller.results) == 3)
    assert controller.results[0] == controller.results[1] == controller.results[2]
    assert len({hello.source for hello in controller.hellos}) == 1


async def test_status_shows_the_state_of_a_running_agent(tmp_path: Path) -> None:
    async with serve_controller(ScriptedController()) as controller:
        arguments = ("--controller", controller.address, "--state-dir", str(tmp_path))
        async with run_program("souverix.node.main", "run", "--node", "edge-7", *arguments):
            await until(lambda: len(controller.reports) == 2)
            result = CliRunner().invoke(main, ["status", "--state-dir", str(tmp_path), "--json"])
            shown = CliRunner().invoke(main, ["status", "--state-dir", str(tmp_path)])
    (node,) = json.loads(result.stdout)
    assert (node["node"], node["domain"], node["fence"]) == ("edge-7", "edge-zone-a1", "1/zone-a1/1/1")
    assert node["backlog"]["numbered"] == 2
    assert shown.exit_code == 0
    assert shown.stdout.startswith("edge-7\n")


async def test_check_passes_once_the_installed_agent_has_reached_a_controller(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def check(*options: str) -> tuple[int, str]:
        arguments = ["status", "--check", "--state-dir", str(tmp_path), *options]
        done = CliRunner().invoke(main, arguments)
        return done.exit_code, done.stdout.strip()

    assert check("--wait", "0.1")[0] == 1, "there is no agent yet"
    async with serve_controller(ScriptedController()) as controller:
        arguments = ("--controller", controller.address, "--state-dir", str(tmp_path))
        async with run_program("souverix.node.main", "run", "--node", "edge-7", *arguments) as process:
            linked = (0, f"healthy: connected to {controller.address}")
            assert await asyncio.to_thread(check, "--wait", "60") == linked
            with monkeypatch.context() as patch:
                patch.setattr(status, "PROGRAM", "2.0 in /opt/new")
                assert await asyncio.to_thread(check) == (
                    1,
                    "agent 2.0 in /opt/new has not connected to a controller yet",
                )
            await terminate_and_read_log(process)
    assert check() == (1, "no agent is running with this state directory")
    async with run_program("souverix.node.main", "run", *arguments):
        await until(lambda: "Connection refused" in check()[1])
        assert check()[0] == 1
        assert check()[1].startswith("disconnected for ")
        # As an updater's check, this passes during an outage if the program has reached a controller before.
        monkeypatch.setenv("SOUVERIX_COMPONENT", "agent")
        assert check() == (0, "the agent is running and has connected to its controller")


def test_invalid_configuration_exits_with_a_reason_and_code_2(tmp_path: Path) -> None:
    state_dir = str(tmp_path / "state")
    runs = {
        "Provide a certificate": ["--node", "a", "--controller", "10.0.0.1:1"],
        "pass --node ID": ["--controller", "127.0.0.1:1"],
        "pass --controller or set `controllers` in the configuration file": ["--node", "a"],
    }
    for cause, arguments in runs.items():
        result = CliRunner().invoke(main, ["run", "--state-dir", state_dir, *arguments])
        assert result.exit_code == 2
        assert cause in result.stderr


async def test_state_directory_of_another_node_is_rejected(tmp_path: Path) -> None:
    async with serve_controller(ScriptedController()) as controller:
        arguments = ("--controller", controller.address, "--state-dir", str(tmp_path))
        async with run_program("souverix.node.main", "run", "--node", "edge-7", *arguments) as process:
            await until(lambda: controller.hellos)
            await terminate_and_read_log(process)
        async with run_program("souverix.node.main", "run", "--node", "edge-8", *arguments) as process:
            _, log = await process.communicate()
    assert process.returncode == 2
    assert b"belongs to edge-7, not to edge-8" in log
