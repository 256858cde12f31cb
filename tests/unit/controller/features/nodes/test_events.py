"""Tests the phases and events derived from reported updates, and multi-node event lists."""

from operator import methodcaller
from typing import Any
from unittest.mock import patch

import grpc
import pytest

from controller.auth.caller import Caller
from controller.features.commands.targets import find_matching_nodes
from controller.features.nodes import events as fleet_events
from controller.features.nodes.reads import build_full_node
from controller.fleet.state_view import timestamp
from controller.fleet.twin.freshness import Freshness
from controller.readmodel.snapshot import Snapshot
from controller.rpc import history
from controller.rpc.paging import encode_token, query_digest
from federation.errors import NotFound
from federation.events.aspects import ACTUAL_STATE
from federation.storage.retention import SupersededEventFinder, prune_commits
from souverix.formatting import enum_field_name
from souverix.internal.v1.event_pb2 import Event
from souverix.v1 import domain_pb2, history_pb2, lifecycle_pb2, node_pb2
from tests.support.builders.components import app, running_app
from tests.support.examples import seeds
from tests.unit.controller.harness import Controller
from tests.unit.controller.readmodel.fleets import RandomFleet
from tests.unit.controller.single_controllers import expect_rpc_error, write_report

NODE = "nodes/n1"
OK = node_pb2.RUNTIME_HEALTH_OK


def state(version: str = "1.0", **components: str) -> node_pb2.ActualState:
    """A healthy report. Updates are written as "2:SOAKING 1:FAILED": start time and state, the newest first."""
    idle = [] if "app" in components else running_app(version)
    state = node_pb2.ActualState(components=idle, runtime={"health": OK})
    for name, updates in components.items():
        component = state.components.add(name=name, version=version, health=OK)
        for start, word in (part.split(":") for part in updates.split()):
            component.updates.add(state=f"UPDATE_STATE_{word}", start_time={"seconds": int(start)})
    return state


async def transit(root: Controller, word: str, **details: Any) -> None:
    transition = f"LIFECYCLE_TRANSITION_{word}"
    await root.stub.TransitionNode(
        node_pb2.TransitionNodeRequest(name=NODE, transition=transition, reason="test", **details)
    )
    await root.clock.advance(seconds=1)


@pytest.fixture
async def active(root: Controller) -> Controller:
    creation = node_pb2.CreateNodeRequest(node_id="n1", desired_state={"components": app("1.0")})
    await root.stub.CreateNode(creation)
    await transit(root, "ENROLL")
    await transit(root, "ACTIVATE")
    return root


async def list_all_events(root: Controller, *kinds: str, **query: Any) -> node_pb2.ListEventsResponse:
    """Returns all pages merged into one response."""
    request = node_pb2.ListEventsRequest(kinds=[f"EVENT_KIND_{kind}" for kind in kinds], **query)
    whole = node_pb2.ListEventsResponse()
    while True:
        reply = await root.stub.ListEvents(request)
        whole.MergeFrom(reply)
        if not reply.next_page_token:
            return whole
        request.page_token = reply.next_page_token


async def states(root: Controller, kind: str) -> str:
    return " ".join(event.state for event in reversed((await list_all_events(root, kind)).events))


async def twin(root: Controller) -> node_pb2.Node:
    node: node_pb2.Node = (await root.stub.GetNode(node_pb2.GetNodeRequest(name=NODE))).node
    return node


async def phase(root: Controller) -> str:
    """The phase, on which twin, lists and timeline must agree."""
    word = enum_field_name((await twin(root)).lifecycle, "phase")
    assert (await root.stub.ListNodes(node_pb2.ListNodesRequest(filter=f"phase = {word}"))).nodes
    assert (await states(root, "PHASE")).endswith(word)
    return word


async def test_the_phase_follows_the_updates_of_all_components(active: Controller) -> None:
    for updates, modem, expected in [
        ("1:STAGING", "", "ACTIVE"),
        ("1:APPLYING", "", "UPDATING"),
        ("1:SUCCEEDED", "2:SOAKING", "UPDATING"),
        ("1:SUCCEEDED", "3:FAILED 2:SOAKING", "UPDATING"),
        ("1:SUCCEEDED", "2:ROLLED_BACK", "DEGRADED"),
        ("4:APPLYING", "2:ROLLED_BACK", "UPDATING"),
        ("4:SUCCEEDED", "5:STAGING 2:ROLLED_BACK", "DEGRADED"),
        ("4:SUCCEEDED", "5:SUCCEEDED 2:ROLLED_BACK", "ACTIVE"),
    ]:
        await write_report(active, state(app=updates, modem=modem))
        assert await phase(active) == expected, (updates, modem)


async def test_recover_permanently_accepts_the_current_failure_but_not_the_next(active: Controller) -> None:
    await write_report(active, state(app="9:ROLLED_BACK"))
    why = await active.stub.ExplainNode(node_pb2.ExplainNodeRequest(name=NODE, field="phase"))
    assert why.chain[0].note == "update of app: ROLLED_BACK"
    for word in ("RECOVER", "START_UPDATE", "COMPLETE_UPDATE"):
        await transit(active, word)
    assert await phase(active) == "ACTIVE"
    await write_report(active, state(app="1:FAILED 9:ROLLED_BACK"))  # Its clock was set back.
    assert await phase(active) == "DEGRADED"


@pytest.mark.parametrize(
    ("word", "details", "expected"),
    [("QUARANTINE", {"exit_condition": "never"}, "QUARANTINED"), ("START_DECOMMISSION", {}, "DECOMMISSIONING")],
)
async def test_update_neither_blocks_nor_hides_a_lifecycle_decision(
    active: Controller, word: str, details: Any, expected: str
) -> None:
    await write_report(active, state(app="1:APPLYING"))
    reply = await active.stub.GetNode(node_pb2.GetNodeRequest(name=NODE))
    assert lifecycle_pb2.LIFECYCLE_TRANSITION_ENTER_MAINTENANCE in reply.allowed_transitions
    await transit(active, word, **details)
    assert await phase(active) == expected
    await write_report(active, state(app="1:STUCK"))
    assert await phase(active) == expected


@pytest.mark.parametrize(
    ("text", "count"), [("phase = ACTIVE", 1), ("NOT lifecycle.phase = ACTIVE", 0), ("display_phase = UPDATING", 1)]
)
async def test_change_targets_are_selected_by_the_recorded_phase(active: Controller, text: str, count: int) -> None:
    await write_report(active, state(app="1:APPLYING"))
    found = await active.stub.ListNodes(node_pb2.ListNodesRequest(filter=text, for_change=True))
    targets = find_matching_nodes(Snapshot(active.replica.nodes.columns, 0, {}), ["global"], text)
    assert len(found.nodes) == len(targets) == count


async def test_last_known_good_state_is_the_last_report_or_the_state_embedded_in_it(active: Controller) -> None:
    damaged, unmeasured = state("2.0", app=""), node_pb2.ActualState(components=running_app("2.0"))
    damaged.components[0].damage = "a file is missing"
    for bad in (damaged, unmeasured, state("2.0", app="1:SOAKING"), state("2.0", app="1:STUCK")):
        await write_report(active, bad)
        assert not (await twin(active)).HasField("last_known_good")
    damaged.last_known_good.components.add(name="app", version="1.0")
    await write_report(active, damaged)
    good = (await twin(active)).last_known_good
    assert (good.components[0].version, good.caveat) == ("1.0", "some of the software is not verified")
    await write_report(active, state("2.0", app="2:SUCCEEDED 1:STUCK"))
    good = (await twin(active)).last_known_good
    assert (good.components[0].version, good.is_last_report) == ("2.0", True)
    assert "differs from the desired state" in good.caveat
    await transit(active, "QUARANTINE", exit_condition="never")
    assert not (await twin(active)).HasField("last_known_good")


async def test_a_backlog_in_one_commit_shows_each_step(active: Controller) -> None:
    backlog = [
        state("0.9", app="1:STAGING"),
        state("0.9", app="2:APPLYING"),
        state("1.0", app="2:SUCCEEDED"),
        state("1.0", app="4:FAILED 3:ROLLED_BACK 2:SUCCEEDED"),
        state("1.0", app="5:APPLYING 4:FAILED 3:ROLLED_BACK"),
        state("1.0", app="4:FAILED 3:ROLLED_BACK 2:SUCCEEDED"),
    ]
    await active.replica.journal().submit(
        lambda p: [p.write("global", NODE, ACTUAL_STATE, e, principal="node:n1") for e in backlog]
    )
    updates = "STARTED SUCCEEDED STARTED ROLLED_BACK STARTED FAILED STARTED NO_LONGER_REPORTED"
    assert await states(active, "UPDATE") == updates
    assert await states(active, "DRIFT") == "DRIFTING IN_SPEC"
    assert (await list_all_events(active, page_size=1)).events == (await list_all_events(active)).events
    assert (await list_all_events(active, filter="version = 1.0")).events
    assert not (await list_all_events(active, filter="tags:lab")).events


async def test_a_node_that_moves_away_and_back_keeps_the_events_of_each_stay(active: Controller) -> None:
    await active.stub.CreateDomain(domain_pb2.CreateDomainRequest(domain_id="a1", spec={"parent": "global"}))
    for home, updates, target in (("global", "1:FAILED", "a1"), ("a1", "2:STUCK", "global")):
        await active.replica.journal().submit(
            methodcaller("write", home, NODE, ACTUAL_STATE, state(app=updates), principal="node:n1")
        )
        await active.clock.advance(seconds=1)
        await active.stub.MoveNode(node_pb2.MoveNodeRequest(name=NODE, domain=target))
    assert await states(active, "UPDATE") == "STARTED FAILED STARTED STUCK"
    assert await states(active, "DRIFT") == "IN_SPEC"
    for domain, result in (("global", "FAILED"), ("a1", "STUCK")):
        events = (await list_all_events(active, "UPDATE", domain=domain)).events
        assert [event.state for event in events] == [result, "STARTED"]
        request = node_pb2.GetNodeRequest(name=NODE, as_of_time=events[0].receive_time)
        assert result in (await active.stub.GetNode(request)).node.lifecycle.reason


def random_past(root: Controller, seed: int, patch: pytest.MonkeyPatch) -> list[Any]:
    """Gives a controller a random log, and returns its commits."""
    fleet = RandomFleet(seed, nodes=3)
    for _ in range(120):
        fleet.step()
    commits = fleet.controller.commits

    async def read(first: int, max_bytes: int) -> list[Any]:
        return commits[first : first + 1]

    patch.setattr(root.replica, "state", fleet.controller.replayed())
    patch.setattr(root.replica, "read_commits", read)
    patch.setattr(fleet_events, "wall_clock_ms", lambda: fleet.controller.now_ms)
    part = fleet_events.FleetEvents(root.replica)
    patch.setattr(root.stub, "ListEvents", lambda request: part.list_events(request, Caller("", "")))
    return commits


@seeds(1, thorough=4)
async def test_drift_events_match_the_twin_at_every_point_in_time(
    root: Controller, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    commits = random_past(root, seed, monkeypatch)
    reply = await list_all_events(root, "DRIFT")
    dated = [(event.receive_time.ToMilliseconds(), event) for event in reply.events]
    assert dated
    assert not reply.HasField("incomplete_until_time")
    times = {commit.time_ms for commit in commits} | {at - d for at, _ in dated for d in (0, 1)}
    for node in ("n000", "n001", "n002"):
        subject, expected = f"nodes/{node}", "UNKNOWN"
        for time_ms in sorted(times):
            expected = next((e.state for at, e in dated if (at, e.node) == (time_ms, node)), expected)
            records = await history.read_past_nodes(root.replica, [subject], time_ms)
            try:
                then = build_full_node(records, subject, Freshness(records.state, "global", time_ms))
            except NotFound:
                assert expected == "UNKNOWN"
                continue
            assert enum_field_name(then.drift, "state") == expected, (node, time_ms)


async def test_pages_and_time_windows_combine_into_the_full_list(
    root: Controller, monkeypatch: pytest.MonkeyPatch
) -> None:
    random_past(root, 1, monkeypatch)
    whole = list((await list_all_events(root)).events)
    middle = whole[len(whole) // 2].receive_time
    late, early = await list_all_events(root, start_time=middle), await list_all_events(root, end_time=middle)
    assert [*late.events, *early.events] == whole
    monkeypatch.setattr(fleet_events, "READ_AHEAD_THRESHOLD", 0)
    assert list((await list_all_events(root, page_size=7)).events) == whole
    with monkeypatch.context() as other_replica:
        other_replica.setattr(fleet_events, "MAX_CACHED_SEARCHES", 0)
        other_replica.setattr(fleet_events, "PAGE_TIMEOUT_S", 600)
        assert list((await list_all_events(root, page_size=7)).events) == whole
    monkeypatch.setattr(fleet_events, "PAGE_TIMEOUT_S", -1)
    assert (await list_all_events(root, start_time=middle)).events == late.events


async def test_list_continues_beyond_the_read_limit_of_one_response(
    root: Controller, monkeypatch: pytest.MonkeyPatch
) -> None:
    random_past(root, 1, monkeypatch)
    whole = await list_all_events(root)
    monkeypatch.setattr(history, "MAX_COMMITS_READ", 30)
    assert (await list_all_events(root, page_size=7)).events == whole.events


@pytest.mark.parametrize("cause", ["retention", "limit"])
async def test_list_reports_its_incomplete_period_and_fabricates_no_events(
    root: Controller, monkeypatch: pytest.MonkeyPatch, cause: str
) -> None:
    commits = random_past(root, 1, monkeypatch)
    whole = list((await list_all_events(root, "DRIFT")).events)
    if cause == "limit":
        monkeypatch.setattr(history, "MAX_COMMITS_READ", 30)
        monkeypatch.setattr(fleet_events, "MAX_CACHED_SEARCHES", 0)
        monkeypatch.setattr(fleet_events, "PAGE_TIMEOUT_S", 600)
    else:
        old = SupersededEventFinder(lambda _: True, lambda _s, _e, aspect, _ms: aspect == ACTUAL_STATE)
        for commit in reversed(commits[:100]):
            old.scan(commit)
        commits[:] = prune_commits(commits, old.events)
    reply = await list_all_events(root, "DRIFT", page_size=1)
    until_ms = reply.incomplete_until_time.ToMilliseconds()
    missing = [entry for entry in whole if entry not in reply.events]
    assert max(entry.receive_time.ToMilliseconds() for entry in missing) <= until_ms < commits[-1].time_ms
    assert all(event in whole for event in reply.events)


async def test_invalid_queries_are_rejected(active: Controller, monkeypatch: pytest.MonkeyPatch) -> None:
    forged = encode_token(query_digest(node_pb2.ListEventsRequest()), f"1  0 {10**30} 0")
    questions: dict[str, Any] = {
        "page_token": {"page_token": forged},
        "kinds": {"kinds": [history_pb2.EVENT_KIND_UNSPECIFIED]},
        "end_time": {"start_time": timestamp(2), "end_time": timestamp(1)},
    }
    for field, query in questions.items():
        error = await expect_rpc_error(active.stub.ListEvents(node_pb2.ListEventsRequest(**query)))
        assert (error.code, error.info.metadata["field"]) == (grpc.StatusCode.INVALID_ARGUMENT, field)
    monkeypatch.setattr(fleet_events, "MAX_NODES", 0)
    assert (await expect_rpc_error(list_all_events(active))).info.reason == "HISTORY_QUERY_TOO_LARGE"


async def test_refreshing_the_phases_of_a_node_does_not_reread_its_routine_reports(active: Controller) -> None:
    for updates in ("1:APPLYING", "1:ROLLED_BACK"):
        for _ in range(150):
            await write_report(active, state(app=updates))
        await active.clock.advance(seconds=1)
    from_every_report = (await list_all_events(active, "PHASE", "UPDATE")).events
    assert (await list_all_events(active, "PHASE", "UPDATE", node="n1")).events == from_every_report

    await write_report(active, state(app="1:ROLLED_BACK"))
    with patch.object(active.replica, "read_commits", wraps=active.replica.read_commits) as read:
        assert (await list_all_events(active, "PHASE", "UPDATE", node="n1")).events == from_every_report
    assert read.call_count < 20


@seeds(3, thorough=12)
async def test_records_are_exactly_the_stored_events_of_a_node(
    root: Controller, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    commits = random_past(root, seed, monkeypatch)
    stored = [
        (batch.stream.domain, event.WhichOneof("body"), sequence)
        for commit in commits
        for batch in commit.batches
        for sequence, event in enumerate(map(Event.FromString, batch.events), batch.first_sequence)
        if event.subject == "nodes/n000"
    ]
    records = [event.record for event in (await list_all_events(root, "RECORD", node="n000", page_size=7)).events]
    assert sorted((record.domain, record.aspect, record.sequence) for record in records) == sorted(stored)
