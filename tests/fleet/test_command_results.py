"""A program or an operator sends a command to several nodes, and reads the results as they arrive."""

import re
import time
from collections.abc import Iterator

import pytest

from controller.fleet.commands.issuing import DEFAULT_TTL_S
from souverix.cli.exit_codes import ExitCode
from souverix.client import ApiError, Client, Context, ResultsPending, StatusCode
from souverix.v1.command_pb2 import IssueCommandRequest, WatchDeliveriesRequest
from tests.fleet.fleet import Controller, Fleet


def connect(fleet: Fleet, controller: Controller, user: str = "") -> Client:
    tls = str(fleet.credentials_of(user or controller.admin))
    return Client(Context(server=controller.address, server_name=controller.server_name, tls=tls))


@pytest.fixture
def client(fleet: Fleet) -> Iterator[Client]:
    with connect(fleet, fleet.root) as client:
        yield client


def ping(*nodes: str) -> IssueCommandRequest:
    return IssueCommandRequest(targets={"nodes": nodes}, action={"ping": {"payload": "hello"}})


def test_a_watch_of_deliveries_ends_when_the_command_is_done(fleet: Fleet, client: Client) -> None:
    fleet.add_node("n1")
    replies = list(client.watch(WatchDeliveriesRequest(name=client.command(ping("n1")).name), limit_s=120))
    assert [reply for reply in replies if reply.done] == replies[-1:]


def test_results_arrive_once_although_the_controller_restarts(fleet: Fleet, client: Client) -> None:
    fleet.add_node("early")
    late = fleet.add_node("late")
    fleet.partition(late)
    results = client.command(ping("early", "late")).results()
    first = next(results)
    assert (first.node, first.succeeded, first.output["payload"]) == ("early", True, "hello")

    fleet.root.stop()
    fleet.launch(fleet.root)
    fleet.heal(late)

    assert [(result.node, result.state) for result in results] == [("late", "SUCCEEDED")]


def test_a_command_is_resumed_by_name_and_cancelled(fleet: Fleet, client: Client) -> None:
    fleet.root.ctl("create node absent --domain global")
    name = client.command(ping("absent")).name
    command = client.get_command(name)
    with pytest.raises(ResultsPending, match="absent"):
        command.wait(timeout_s=5)

    assert command.cancel()
    assert [result.state for result in command.results()] == ["CANCELLED"]
    assert not command.cancel()


def test_ctrl_c_keeps_the_results_that_have_arrived(fleet: Fleet) -> None:
    fleet.add_node("online")
    offline = fleet.add_node("offline")
    fleet.partition(offline)

    def press_ctrl_c() -> None:
        raise KeyboardInterrupt

    with fleet.meanwhile(press_ctrl_c):
        output = fleet.root.ctl("command ping online offline --wait", code=ExitCode.INTERRUPTED)
    assert output.out.startswith("online  SUCCEEDED")

    fleet.heal(offline)
    resume = output.err.partition("to resume, run: souverixctl ")[2].splitlines()[0]
    assert fleet.root.ctl(resume).out.endswith("2 of 2 nodes finished: 2 SUCCEEDED\n")


def test_wait_does_not_wait_for_an_air_gap_further_down(fleet: Fleet) -> None:
    region = fleet.add_controller("region", level="regional")
    island = fleet.add_air_gapped_controller("island", region)
    region.send_bundle(island)
    fleet.add_node("remote", island)
    fleet.add_node("near", region)
    island.send_bundle(region)
    fleet.advance(seconds=5)

    output = fleet.root.ctl("command ping near remote --wait", code=ExitCode.QUEUED)
    assert output.out.startswith("near  SUCCEEDED")
    assert "is queued for 1 node (remote)" in output.err

    resume = output.err.partition("then run: souverixctl ")[2].strip()
    with fleet.meanwhile(lambda: region.send_bundle(island), lambda: island.send_bundle(region)):
        assert "remote  SUCCEEDED" in fleet.root.ctl(resume, "--wait-for-bundles").out


def test_an_air_gap_does_not_prolong_the_wait_for_a_disconnected_zone(fleet: Fleet) -> None:
    zone, island = fleet.add_controller("zone"), fleet.add_air_gapped_controller("island")
    fleet.root.send_bundle(island)
    fleet.add_node("edge", zone)
    fleet.add_node("remote", island)
    island.send_bundle(fleet.root)
    fleet.partition(zone)
    start_s = time.monotonic()

    output = fleet.root.ctl("command ping edge remote --wait", code=ExitCode.TIMEOUT)

    assert DEFAULT_TTL_S < time.monotonic() - start_s < 2 * DEFAULT_TTL_S
    assert "no result from 2 nodes (edge, remote)" in output.err
    assert "expired" not in (output.out + output.err).lower()


def test_a_zone_reads_its_own_part_of_a_command(fleet: Fleet, client: Client) -> None:
    zone, other_zone = fleet.add_controller("zone"), fleet.add_controller("other-zone")
    bob = fleet.add_user("bob", "operator", "zone")
    fleet.add_node("edge", zone)
    fleet.add_node("secret-node", other_zone)
    fleet.partition(other_zone)
    name = client.command(ping("edge", "secret-node")).name
    unrelated = client.command(ping("secret-node")).name
    fleet.advance(seconds=60)

    # The root knows the other target, but Bob may not read it. The zone's controller does not know it.
    for controller, user in ((fleet.root, bob), (zone, "")):
        with connect(fleet, controller, user) as reader:
            command = reader.get_command(name)
            assert [result.node for result in command.results(timeout_s=60)] == ["edge"]
            state = command.state
            assert (state.done, state.target_count, state.hidden_target_count) == (True, 2, 1)
            assert list(reader.watch(WatchDeliveriesRequest(name=name), limit_s=60))[-1].done
        for line in (f"command results {name}", f"get command {name}", f"get command {name} -w"):
            output = controller.ctl(line, user=user)
            assert "SUCCEEDED" in output.out
            assert "not shown: 1 target in other domains" in output.err
            assert not re.search("secret-node|other-zone|PENDING", output.out + output.err)

    assert not client.get_command(name).state.done
    with connect(fleet, fleet.root, bob) as reader:
        for call in (lambda: reader.get_command(unrelated), reader.get_command(name).cancel):
            with pytest.raises(ApiError) as exc_info:
                call()
            assert exc_info.value.code is StatusCode.PERMISSION_DENIED


def test_a_watch_stops_covering_a_domain_in_which_the_reader_loses_the_role(fleet: Fleet, client: Client) -> None:
    kept, lost = fleet.add_controller("kept"), fleet.add_controller("lost")
    bob = fleet.add_user("bob", "viewer", "kept")
    fleet.root.ctl("create role-binding lost/bob --role viewer --member", f"user:{bob}")
    fleet.add_node("early", kept)
    fleet.partition(late := fleet.add_node("late", lost))
    name = client.command(ping("early", "late")).name

    with connect(fleet, fleet.root, bob) as reader:
        results = reader.get_command(name).results(timeout_s=600)
        assert next(results).node == "early"
        fleet.root.ctl("delete role-binding lost/bob")
        fleet.heal(late)
        assert list(results) == []
