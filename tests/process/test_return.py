"""Agents that freeze or are killed, and replays over TCP connections that stall or are slow."""

import sqlite3
from collections.abc import Iterator
from contextlib import closing

import pytest

from souverix.agent.v1 import nodelink_pb2
from souverix.v1 import node_pb2, reconnect_pb2
from tests.support.builders.components import running_app
from tools.lab.clients import STEADY_LEASE_TTL_S
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.link_proxy import LinkProxy
from tools.lab.waiting import eventually, wait_until

ROOT = "global"
PLANS = [DomainPlan(ROOT, kind="global", level="global", log="sqlite")]


@pytest.fixture(scope="module")
def federation(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalFederation]:
    """A controller that closes a connection after six seconds of silence."""
    with LocalFederation(
        tmp_path_factory.mktemp("federation"), PLANS, lease_ttl_s=STEADY_LEASE_TTL_S, heartbeat_interval_s=1
    ) as federation:
        federation.configure(ROOT, "connectivity.autonomous_after_s = 1.0")
        federation.start_all()
        yield federation


@pytest.fixture
def link(federation: LocalFederation) -> Iterator[LinkProxy]:
    with LinkProxy(federation.address(ROOT)) as link:
        yield link


def wait_for(federation: LocalFederation, node: str, condition: str) -> node_pb2.Node:
    """Returns a node once it matches a filter."""
    request = node_pb2.ListNodesRequest(filter=f"id = {node} AND {condition}")
    with federation.client(ROOT) as client:
        wait_until(lambda: client.call(request).nodes, request.filter)
        return client.call(node_pb2.GetNodeRequest(name=f"nodes/{node}")).node


def replay_in(federation: LocalFederation, node: str, state: str, min_staged: int) -> reconnect_pb2.Reconnect:
    """Returns the node's latest replay once it has this state and enough staged reports."""

    def check() -> reconnect_pb2.Reconnect:
        replays = client.call(node_pb2.ListReconnectsRequest(node=node)).reconnects
        assert replays
        assert reconnect_pb2.SessionState.Name(replays[0].state) == f"SESSION_STATE_{state}"
        assert replays[0].reports_staged >= min_staged
        return replays[0]

    with federation.client(ROOT) as client:
        return eventually(check)


def add_backlog(federation: LocalFederation, node: str, reports: int) -> None:
    """Appends reports of 10 kB each to the backlog of a stopped agent."""
    state = node_pb2.ActualState(components=running_app("2.0.0", {"text": "x" * 10_000}))
    row = (node, "actual_state", nodelink_pb2.Report(actual_state=state).SerializeToString())
    with closing(sqlite3.connect(federation.directory / f"agent-{node}/agent.db")) as database, database:
        database.executemany("INSERT INTO report (node, kind, body) VALUES (?, ?, ?)", [row] * reports)


def test_a_frozen_agent_is_autonomous_until_it_resumes(federation: LocalFederation) -> None:
    agent = federation.start_agent(ROOT, "frozen")
    wait_for(federation, "frozen", "mode = LIVE")
    agent.pause()
    wait_for(federation, "frozen", "mode = AUTONOMOUS")
    agent.resume()
    wait_for(federation, "frozen", "mode = LIVE")


def test_a_killed_agent_resumes_an_interrupted_replay(federation: LocalFederation, link: LinkProxy) -> None:
    agent = federation.start_agent(ROOT, "killed", server=link.endpoint)
    wait_for(federation, "killed", "phase = ACTIVE")
    agent.kill()
    before = wait_for(federation, "killed", "mode = AUTONOMOUS")
    add_backlog(federation, "killed", reports=60)

    link.stall_after(200_000)
    federation.start_agent(ROOT, "killed", server=link.endpoint)
    stalled = replay_in(federation, "killed", "REPLAYING", min_staged=3)
    link.cut()
    assert stalled.reports_applied == 0
    assert stalled.reports_total >= 60 > stalled.reports_staged
    interrupted = replay_in(federation, "killed", "ENDED", min_staged=3)
    offline = wait_for(federation, "killed", "mode != LIVE")
    assert offline.actual_state.report_time == before.actual_state.report_time

    link.heal()
    resumed = replay_in(federation, "killed", "LIVE", min_staged=60)
    assert resumed.resumed_reports == interrupted.reports_staged
    assert resumed.reports_applied >= stalled.reports_total
    after = wait_for(federation, "killed", "mode = LIVE")
    assert after.agent_key.key_id == before.agent_key.key_id
    assert not after.HasField("reconnect_incident")


def test_replay_can_outlast_the_idle_timeout(federation: LocalFederation, link: LinkProxy) -> None:
    agent = federation.start_agent(ROOT, "slow", server=link.endpoint)
    wait_for(federation, "slow", "mode = LIVE")
    agent.stop()
    add_backlog(federation, "slow", reports=80)

    link.slow(100_000)  # The backlog takes eight seconds.
    federation.start_agent(ROOT, "slow", server=link.endpoint)

    replay = replay_in(federation, "slow", "LIVE", min_staged=80)
    assert replay.resumed_reports == 0
    assert replay.reports_applied >= 80
    wait_for(federation, "slow", "mode = LIVE")
