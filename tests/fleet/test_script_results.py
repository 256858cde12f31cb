"""The controller's side of scripts: catalogues, read-only commands, result limits, and access to output."""

import itertools
from collections.abc import Iterator
from typing import Any
from unittest.mock import patch

import grpc
import pytest
from google.protobuf import descriptor_pool, message_factory

from controller.auth.methods import READ_METHODS
from controller.fleet.commands.script_results import LARGE_RESULT_BYTES, SMALL_RESULT_BYTES
from federation.events.aspects import DELIVERY
from souverix.node.settings import DEFAULT_REPORT_INTERVAL_S
from souverix.node.updates.records import Target, Update
from souverix.node.updates.states import UpdateState
from souverix.node.work.components import Components
from souverix.v1 import command_pb2, controller_pb2, node_pb2, script_pb2
from tests.fleet.fleet import ROOT, Controller, Fleet
from tests.fleet.scripts import Behaviour, SimulatedScripts
from tests.fleet.sites import Sites
from tools.lab.stubs import Stub

MARKER = "marker-in-the-output"
TALKATIVE = Behaviour(exit_code=3, stdout=MARKER, stderr=MARKER, json=f'"{MARKER}"')


def run_script(controller: Controller, *nodes: str, **script: Any) -> str:
    """Issues the script "check", and returns the command's name."""
    request = command_pb2.IssueCommandRequest(
        targets={"nodes": nodes}, action={"run_script": {"script": "check", **script}}
    )
    return str(controller.api.IssueCommand(request).command.name)


def read_delivery(controller: Controller, command: str, user: str = "") -> command_pb2.Delivery:
    reply = Stub(controller.channel(user)).ListDeliveries(command_pb2.ListDeliveriesRequest(name=command))
    delivery: command_pb2.Delivery = reply.deliveries[0]
    return delivery


def list_scripts(controller: Controller, node: str) -> command_pb2.ListScriptsResponse:
    reply: command_pb2.ListScriptsResponse = controller.api.ListScripts(
        command_pb2.ListScriptsRequest(name=f"nodes/{node}")
    )
    return reply


def call_every_read(controller: Controller, user: str, names: list[str]) -> Iterator[tuple[str, bytes]]:
    """Calls each public read method for each resource name, and yields the method with each response or error."""
    stub = Stub(controller.channel(user))
    for path, name in itertools.product(sorted(READ_METHODS), ["", *names]):
        method = descriptor_pool.Default().FindMethodByName(path.lstrip("/").replace("/", "."))
        fields = method.input_type.fields_by_name
        is_selectable = not name or "name" in fields or "resource" in fields
        if not (path.startswith("/souverix.v1.") and is_selectable) or method.client_streaming:
            continue
        request: Any = message_factory.GetMessageClass(method.input_type)()
        values = {"name": name, "resource": name, "node": "edge-1", "domain": ROOT, "include_subtree": True}
        for field, value in values.items():
            if field in fields and isinstance(getattr(request, field), type(value)):
                setattr(request, field, value)
        if method.name == "WatchLogEvents":
            request.start_time.seconds = 1
        try:
            replies = getattr(stub, method.name)(request)
            for reply in replies if method.server_streaming else [replies]:
                yield method.name, reply.SerializeToString()
                if any(field.name == "bookmark" for field, _ in reply.ListFields()):
                    replies.cancel()
                    break
        except grpc.RpcError as error:
            yield method.name, str(error.details()).encode()


def test_only_operators_read_output_and_only_in_deliveries(
    fleet: Fleet, scripts: SimulatedScripts, caplog: pytest.LogCaptureFixture
) -> None:
    root = fleet.root
    scripts.add("edge-1", "check", TALKATIVE, parameters={"path": {}})
    fleet.add_node("edge-1", settings=scripts.allow("edge-1"))
    root.ctl("create domain other --parent", ROOT)
    auditor = fleet.add_user("ada", "auditor")
    root.ctl("create role-binding other --role operator --member user:ada")
    command = run_script(root, "edge-1", parameters={"path": "/audited"})
    root.ctl(f"create job {ROOT}/check --action 'run-script check' --param path=/var")
    fleet.advance(seconds=30)
    assert [run.parameters["path"] for run in scripts.runs] == ["/audited", "/var"]
    events = root.api.ListLogEvents(controller_pb2.ListLogEventsRequest(resource=command)).events
    last_event = next(event.name for event in events if event.type == DELIVERY)
    names = [command, last_event, "nodes/edge-1", f"domains/{ROOT}", f"domains/{ROOT}/jobs/check"]

    def find_marker(user: str, marker: str = MARKER) -> set[str]:
        return {method for method, reply in call_every_read(root, user, names) if marker.encode() in reply}

    assert find_marker("") == {"ListCommands", "ListDeliveries", "WatchDeliveries"}
    assert find_marker(auditor) == set()
    assert MARKER not in caplog.text + repr([vars(record) for record in caplog.records])
    result = read_delivery(root, command, auditor).script_result
    assert (result.exit_code, result.output_withheld) == (3, True)
    assert "/audited" in root.ctl("get audit -o json").out


def test_sorting_and_filtering_read_only_the_results_on_the_page(fleet: Fleet, scripts: SimulatedScripts) -> None:
    scripts.add("edge-1", "check", TALKATIVE)
    fleet.add_node("edge-1", settings=scripts.allow("edge-1"))
    command = run_script(fleet.root, "edge-1")
    fleet.advance(seconds=30)
    request = command_pb2.ListDeliveriesRequest(name=command, failures_first=True, states=["DELIVERY_STATE_SUCCEEDED"])
    with patch("controller.fleet.commands.messages.withhold_output") as read_result:
        assert not fleet.root.api.ListDeliveries(request).deliveries
    read_result.assert_not_called()


def test_a_data_policy_keeps_output_and_catalogues_in_its_domain(fleet: Fleet, scripts: SimulatedScripts) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    outsider = zone.admin
    fleet.use_local_admin(zone)
    zone.ctl("set domain zone --restrict-data blobs")
    scripts.add("edge-1", "check", TALKATIVE)
    fleet.add_node("edge-1", zone, settings=scripts.allow("edge-1"))
    command = run_script(zone, "edge-1")
    fleet.advance(seconds=30)

    assert read_delivery(zone, command).script_result.stdout == MARKER
    assert list_scripts(zone, "edge-1").catalog.scripts
    assert "data policy" in list_scripts(root, "edge-1").unknown_reason
    withheld = script_pb2.ScriptResult(exit_code=3, duration={}, output_withheld=True, restricting_domain="zone")
    assert read_delivery(root, command).script_result == withheld
    assert read_delivery(zone, command, outsider).script_result == withheld
    assert not any(MARKER.encode() in file.read_bytes() for file in root.data_dir.rglob("*") if file.is_file())


def test_catalogues_and_large_results_cross_a_relay_and_an_air_gap(fleet: Fleet, scripts: SimulatedScripts) -> None:
    root, island = fleet.root, fleet.add_air_gapped_controller("island")
    root.send_bundle(island)
    relay, nodes = fleet.add_relay("relay-1", island), ("edge-1", "edge-2")
    for node in nodes:
        fleet.add_node(node, island, relay=relay, settings=scripts.allow(node))
    assert "scripts: none" in island.ctl("describe node edge-1").out
    for node in nodes:
        parameters = {"count": {"type": "integer", "default": 2, "description": "Number of probes."}}
        scripts.add(node, "check", Behaviour(stdout="x" * 200_000), read_only=True, parameters=parameters)
    fleet.advance(seconds=1.2 * DEFAULT_REPORT_INTERVAL_S)
    command = run_script(island, *nodes)
    fleet.advance(seconds=10)
    island.send_bundle(root)

    described = root.ctl("describe node edge-1").out
    assert "check (read-only, timeout 5m): Simulates check." in described
    assert "--param count=INTEGER (default 2): Number of probes." in described
    digests = [blob.digest for node in nodes for blob in root.node(node).inventory.blobs if blob.name == "scripts"]
    assert digests == [digests[0]] * 2
    result = read_delivery(root, command).script_result
    assert LARGE_RESULT_BYTES - 100 < result.ByteSize() <= LARGE_RESULT_BYTES
    assert result.stdout_dropped_bytes > 200_000 - LARGE_RESULT_BYTES


@pytest.mark.parametrize(("target_count", "limit_bytes"), [(64, LARGE_RESULT_BYTES), (65, SMALL_RESULT_BYTES)])
def test_the_result_limit_counts_the_targets_in_all_domains(
    fleet: Fleet, scripts: SimulatedScripts, target_count: int, limit_bytes: int
) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    scripts.add("edge-1", "check", Behaviour(stdout="x" * 200_000))
    fleet.add_node("edge-1", zone, settings=scripts.allow("edge-1"))
    others = [f"other-{number}" for number in range(target_count - 1)]
    for node in others:
        root.api.CreateNode(node_pb2.CreateNodeRequest(node_id=node))
    run_script(root, "edge-1", *others)
    root.ctl(f"create job {ROOT}/check --action 'run-script check' --yes")
    fleet.advance(seconds=60)

    request = command_pb2.ListCommandsRequest(node="edge-1")
    sizes = [command.delivery.script_result.ByteSize() for command in root.api.ListCommands(request).commands]
    assert sizes == [pytest.approx(limit_bytes - 50, abs=50)] * 2
    assert len(root.ctl(f"get commands --from-job {ROOT}/check --node edge-1 -o json").json["commands"]) == 1


@pytest.mark.parametrize(
    "restriction",
    [
        f"set domain {ROOT} --observe-only",
        "set lifecycle edge-1 quarantine --reason suspicious --exit-condition checked",
    ],
)
def test_only_a_read_only_command_runs_on_a_node_that_must_not_change(
    fleet: Fleet, scripts: SimulatedScripts, restriction: str
) -> None:
    root = fleet.root
    scripts.add("edge-1", "check", read_only=True)
    fleet.add_node("edge-1", settings=scripts.allow("edge-1"))
    root.ctl(restriction)
    fleet.advance(seconds=10)

    for read_only in (False, True):
        action = command_pb2.Action(run_script={"script": "check", "read_only": read_only})
        dry_run = command_pb2.IssueCommandRequest(targets={"nodes": ["edge-1"]}, action=action, validate_only=True)
        assert root.api.IssueCommand(dry_run).forecasts[0].ready_count == read_only
        command = run_script(root, "edge-1", read_only=read_only)
        fleet.advance(seconds=10)
        assert (read_delivery(root, command).state == command_pb2.DELIVERY_STATE_SUCCEEDED) == read_only
    assert len(scripts.runs) == 1


def test_only_a_read_only_command_needs_no_permit(sites: Sites, scripts: SimulatedScripts) -> None:
    root = sites.fleet.root
    root.ctl(f"set domain {ROOT} --redundancy-label pair --yes")
    scripts.add("oslo-a", "check", read_only=True)
    sites.fleet.add_node("oslo-a", settings=scripts.allow("oslo-a"))
    root.ctl("label node oslo-a pair=oslo")
    sites.add_node("oslo-b", pair="oslo").host.stop()
    sites.wait_until(lambda: not root.node_ids("id = oslo-b AND (mode = LIVE OR mode = DELAYED)"), step_s=10)

    change, diagnostic = run_script(root, "oslo-a"), run_script(root, "oslo-a", read_only=True)
    sites.wait(10)
    assert read_delivery(root, change).blocking_group == "oslo"
    assert read_delivery(root, diagnostic).state == command_pb2.DELIVERY_STATE_SUCCEEDED


def test_the_catalogue_is_reported_as_soon_as_an_update_ends(fleet: Fleet, scripts: SimulatedScripts) -> None:
    with patch.object(Components, "run") as run:
        fleet.add_node("edge-1", settings=scripts.allow("edge-1") | {"scripts.allow_releases": True})
    *_, on_finished = run.call_args.args
    scripts.add("edge-1", "check")
    fleet.advance(seconds=5)
    assert not list_scripts(fleet.root, "edge-1").catalog.scripts

    on_finished(
        "tools", Update(target=Target(version="2"), previous=Target(version="1"), state=UpdateState.ROLLED_BACK)
    )
    fleet.advance(seconds=5)
    assert [script.name for script in list_scripts(fleet.root, "edge-1").catalog.scripts] == ["check"]
