"""A node validates a script's parameters, runs it, and reports a typed result without secrets."""

from souverix.v1 import command_pb2
from tests.fleet.fleet import Fleet
from tests.fleet.scripts import Behaviour, Ending, SimulatedScripts


def test_a_failed_script_reports_its_masked_output_and_exit_code(fleet: Fleet, scripts: SimulatedScripts) -> None:
    root = fleet.root
    fleet.add_node("edge-1", settings=scripts.allow("edge-1"))
    (file := fleet.directory / "password").write_text("correct horse")
    root.ctl("set", "desired-state", "edge-1", "--secret", f"app:password={file}")
    fleet.advance(seconds=10)
    behaviour = Behaviour(duration_s=3, exit_code=117, stdout="eth1 is down: correct horse\n")
    scripts.add("edge-1", "diagnose", behaviour, parameters={"name": {}, "tries": {"type": "integer", "default": 2}})

    action = {"run_script": {"script": "diagnose", "parameters": {"name": "eth1"}}}
    command = root.api.IssueCommand(command_pb2.IssueCommandRequest(targets={"nodes": ["edge-1"]}, action=action))
    fleet.advance(seconds=10)

    [delivery] = root.api.ListDeliveries(command_pb2.ListDeliveriesRequest(name=command.command.name)).deliveries
    assert delivery.state == command_pb2.DELIVERY_STATE_FAILED
    assert (delivery.script_result.exit_code, delivery.script_result.stdout) == (117, "eth1 is down: [secret]\n")
    assert [(run.parameters, run.ending) for run in scripts.runs] == [({"name": "eth1", "tries": "2"}, Ending.EXITED)]
