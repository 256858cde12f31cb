"""The simulator as a real process."""

from pathlib import Path

from click.testing import CliRunner

from souverix.fleetsim.main import main
from tests.unit.node.programs import run_program, terminate_and_read_log
from tests.unit.node.scripted_controller import ScriptedController, serve_controller
from tools.lab.waiting import until


async def test_a_simulated_fleet_has_a_stream_for_each_node(tmp_path: Path) -> None:
    async with serve_controller(ScriptedController()) as controller:
        async with run_program(
            *("souverix.fleetsim.main", "--count", "12", "--prefix", "edge-a1-", "--seed", "3"),
            *("--controller", controller.address, "--state-dir", str(tmp_path)),
        ) as process:
            await until(lambda: len(controller.open_streams) == 12)
            await until(lambda: len(controller.reports) == 24)
            await terminate_and_read_log(process)
        await until(lambda: len(controller.goodbyes) == 12)
    assert {hello.node for hello in controller.hellos} == {f"edge-a1-{n:02}" for n in range(1, 13)}
    assert len({hello.source for hello in controller.hellos}) == 12
    assert {report.sequence for report in controller.reports} == {1, 2}


def test_invalid_configuration_exits_with_a_reason_and_code_2() -> None:
    arguments = ["--nodes", "2", "--controller", "127.0.0.1:1"]
    runs = {"mutually exclusive": ["--relays", "1", "--streams"], "must be used together": ["--tls", "x"]}
    for cause, options in runs.items():
        result = CliRunner().invoke(main, [*arguments, *options])
        assert result.exit_code == 2
        assert result.stderr.startswith("souverix-fleetsim: ")
        assert cause in result.stderr
