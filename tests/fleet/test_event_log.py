"""Operators read the event log of a federation, within their permissions and without seeing credentials."""

import re
from datetime import UTC, datetime
from typing import Any

import pytest
from grpc import RpcError, StatusCode

from souverix.cli.exit_codes import ExitCode
from souverix.v1 import controller_pb2, event_log_pb2, node_pb2, policy_pb2, signing_key_pb2
from tests.fleet.fleet import RECONNECT_TIME_S, ROOT, Controller, Fleet
from tests.fleet.replication import create_policy, restore_snapshot, take_snapshot, update_policy
from tests.fleet.snapshots import read_snapshot
from tools.lab.stubs import Stub

POLICY = "domains/zone/policies/sip"
APPLIED, VOID = event_log_pb2.LOG_EVENT_STATE_APPLIED, event_log_pb2.LOG_EVENT_STATE_VOID


def read_log(at: Controller, user: str = "", **filters: Any) -> list[event_log_pb2.LogEvent]:
    """Returns the matching events, oldest first, after checking that list, get and watch agree on them."""
    api = Stub(at.channel(user))
    page = api.ListLogEvents(controller_pb2.ListLogEventsRequest(page_size=1000, **filters))
    watch = api.WatchLogEvents(controller_pb2.WatchLogEventsRequest(start_time={}, **filters))
    events = read_snapshot(watch)
    assert events == page.events[::-1]
    for event in events:
        if event.name:
            assert api.GetLogEvent(controller_pb2.GetLogEventRequest(name=event.name)).event == event
    return events


def read_policy_versions(at: Controller) -> list[tuple[str, int, str]]:
    return [
        (event.value.policy.version, event.state, event.state_reason)
        for event in read_log(at, resource=POLICY)
        if event.type == "policy"
    ]


def test_cli_fetches_the_events_that_conflicts_receipts_and_audit_entries_name(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")

    def fetch_named_events(command: str) -> list[Any]:
        names = re.findall(r"events/[\w/-]+", root.ctl(command).out)
        return [root.ctl("get event-log -o json", name).json["event"] for name in names]

    (created,) = fetch_named_events("create policy zone/sip --config app:port=1 --yes -o json")
    assert created["stream"]["controller"] == zone.id
    fleet.partition(zone)
    fleet.advance(seconds=60)
    for controller in (root, zone):
        update_policy(controller, "zone/sip", controller.name)
        fleet.advance(seconds=1)
    fleet.heal(zone)
    fleet.advance(seconds=RECONNECT_TIME_S)

    winner, loser = fetch_named_events(f"describe conflict {root.ctl('get conflicts -o name').out}")
    assert [side["value"]["policy"]["version"] for side in (winner, loser)] == ["zone", ROOT]
    assert (loser["resource"], loser["principal"]) == (POLICY, "user:alice")
    assert winner["causalContext"] == loser["causalContext"]
    assert "port: 1" in root.ctl("get event-log", *winner["causalContext"]).out
    assert fetch_named_events("get conflicts") == [winner]
    (entry,) = fetch_named_events("get audit --action overrule")
    assert entry["value"]["audit"]["resource"] == POLICY
    assert fetch_named_events("get audit --action overrule -o json") == [winner, entry]
    root.ctl("get event-log --watch", winner["name"], code=ExitCode.USAGE)


def test_cli_follows_a_command_from_the_root_to_a_zone_and_back(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    fleet.add_node("edge-1", zone)

    output = root.watch("get event-log", meanwhile=lambda: root.ctl("command ping edge-1"))

    rows = re.findall(r"events/zone/([\w-]+)/1/control/\d+ +\S+ +(\w+) +APPLIED", output)
    assert rows == [(root.id, "command"), (zone.id, "delivery"), (zone.id, "delivery")]
    command = root.ctl("get commands -o name").out.strip()
    issued, *deliveries = read_log(root, resource=command)
    assert issued.value.command.action.HasField("ping")
    assert read_log(root, resource=command, writer=zone.id) == deliveries
    assert deliveries[-1].withheld_fields == ["output"]
    assert not deliveries[-1].value.delivery.HasField("output")


def test_zone_viewer_sees_neither_ancestor_events_nor_audit_events(fleet: Fleet) -> None:
    zone = fleet.add_controller("zone")
    create_policy(fleet.root, "global/base")
    create_policy(zone, "zone/sip")
    viewer, auditor = (fleet.add_user(role, role, "zone") for role in ("viewer", "auditor"))
    everything = read_log(zone)
    in_zone = [event for event in everything if event.stream.domain == "zone"]

    assert read_log(zone, auditor) == in_zone
    visible = read_log(zone, viewer)
    assert visible == [event for event in in_zone if event.type != "audit"]
    assert not read_log(zone, viewer, resource="domains/global/policies/base")
    hidden = [event for event in everything if event not in visible]
    assert {event.type for event in hidden} >= {"audit", "policy"}
    api = Stub(zone.channel(viewer))
    for event in hidden:
        with pytest.raises(RpcError) as denial:
            api.GetLogEvent(controller_pb2.GetLogEventRequest(name=event.name))
        assert denial.value.code() is StatusCode.PERMISSION_DENIED


def test_log_shows_no_secret_token_or_key(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    fleet.add_node("edge-1", zone)
    token_secret = root.create_token("--node", "edge-2").split(".")[2]
    root.ctl("create policy zone/sip --secret app:key=- --yes", stdin="hunter2")
    root.ctl("set desired-state edge-1 --secret app:pin=-", stdin="hunter2")
    root.ctl("command apply-desired edge-1")
    fleet.advance(seconds=10)

    events = read_log(root)

    forbidden = f"hunter2|{token_secret}|-----BEGIN|souverix-secret:(?!redacted:)"
    assert not re.findall(forbidden, str(events))
    with_secrets = {event.type for event in events if "souverix-secret:redacted:" in str(event)}
    assert with_secrets >= {"policy", "desired_state"}
    redacted = {event.type for event in events if event.redacted}
    assert redacted >= {"join_token", "key_grant", "secret_key", "wrapped_secret_key", "agent_key"}
    assert all(event.redacted != event.HasField("value") for event in events)


def test_restricted_observations_are_redacted_outside_their_domain(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    fleet.add_node("edge-1", zone)

    def is_redacted(at: Controller) -> bool:
        events = read_log(at, resource="nodes/edge-1")
        return next(event.redacted for event in events if event.type == "inventory")

    assert not is_redacted(root)
    root.ctl("set domain zone --restrict-data observations")
    fleet.advance(seconds=3)
    assert is_redacted(root)
    assert is_redacted(zone)
    fleet.use_local_admin(zone)
    assert not is_redacted(zone)


def test_events_of_a_revoked_controller_are_void(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    create_policy(zone, "zone/sip", "honest")
    fleet.advance(seconds=3)
    revocation = signing_key_pb2.RevokeControllerRequest(
        controller=zone.id, reason="compromised", void_since=datetime.now(UTC)
    )
    fleet.advance(seconds=1)
    update_policy(zone, "zone/sip", "forged")
    fleet.advance(seconds=3)

    root.api.RevokeController(revocation)
    fleet.advance(seconds=20)

    assert read_policy_versions(root) == [("honest", APPLIED, ""), ("forged", VOID, "STREAM_REVOKED")]


def test_events_dropped_by_a_fork_repair_are_void(fleet: Fleet) -> None:
    zone = fleet.add_controller("zone")
    create_policy(zone, "zone/sip", "common")
    snapshot = take_snapshot(zone)
    update_policy(zone, "zone/sip", "forgotten")
    fleet.advance(seconds=RECONNECT_TIME_S)
    fleet.partition(zone)
    restore_snapshot(zone, snapshot)
    update_policy(zone, "zone/sip", "forked")

    fleet.heal(zone)
    fleet.advance(seconds=2 * RECONNECT_TIME_S)

    assert sorted(read_policy_versions(zone)) == [
        ("common", APPLIED, ""),
        ("forgotten", APPLIED, ""),
        ("forked", APPLIED, ""),
        ("forked", VOID, "FORK_REPAIR"),
    ]


def test_a_receipt_names_the_event_with_the_written_value_even_after_a_retry(fleet: Fleet) -> None:
    fleet.root.ctl("create policy global/sip --config app:port=1 --yes")
    request = policy_pb2.UpdatePolicyRequest(
        policy={"name": "domains/global/policies/sip", "spec": {"priority": 7}}, request_id="update"
    )
    for _attempt in range(2):
        receipt = Stub(fleet.root.channel()).UpdatePolicy(request).receipt
        assert "priority: 7" in fleet.root.ctl("get event-log", receipt.event).out


def test_each_receipt_of_a_batch_names_an_event_of_its_own_node(fleet: Fleet) -> None:
    fleet.add_controller("zone")
    api = Stub(fleet.root.channel())
    request = node_pb2.BatchCreateNodesRequest(request_id="batch")
    for node_id in ("n1", "n2"):
        request.items.add(node_id=node_id, domain="zone")
    for _attempt in range(2):
        names = [result.receipt.event for result in api.BatchCreateNodes(request).results]
        replies = [api.GetLogEvent(controller_pb2.GetLogEventRequest(name=name)) for name in names]
        assert [reply.event.resource for reply in replies] == ["nodes/n1", "nodes/n2"]


@pytest.mark.parametrize("kind", ["attestation", "supply"])
def test_event_of_a_singleton_policy_names_the_policy(fleet: Fleet, kind: str) -> None:
    name, event_type = f"domains/global/{kind}-policy", f"{kind}_policy"
    fleet.root.ctl("set attestation-policy global --pin files")
    fleet.root.ctl("set supply-policy global --gate enforce")

    events = read_log(fleet.root, resource=name)
    domain_events = read_log(fleet.root, resource="domains/global")

    assert [(event.resource, event.type) for event in events] == [(name, event_type)]
    assert {event.resource for event in domain_events} == {"domains/global"}


def test_a_page_token_does_not_continue_in_a_restored_log(fleet: Fleet) -> None:
    root, backup = fleet.root, fleet.root.back_up()
    create_policy(root, "global/lost")
    request = controller_pb2.ListLogEventsRequest(page_size=1)
    request.page_token = root.api.ListLogEvents(request).next_page_token

    root.restore(backup)
    fleet.advance(seconds=5)
    for number in range(5):
        create_policy(root, f"global/new-{number}")

    with pytest.raises(RpcError, match="was restored"):
        root.api.ListLogEvents(request)
