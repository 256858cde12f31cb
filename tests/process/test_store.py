"""A killed controller recovers all acknowledged writes from its store and the log tail."""

import json
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from souverix.v1 import node_pb2
from tools.lab.clients import PRINCIPAL, Clients
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.waiting import DEADLINE_S, wait_until

DOMAIN = "global"
KILLS = 3
NODES_PER_KILL = 60


@pytest.fixture
def federation(tmp_path: Path) -> Iterator[LocalFederation]:
    with LocalFederation(tmp_path, [DomainPlan(DOMAIN, kind="global", level="global", log="sqlite")]) as running:
        running.start_all()
        running.wait_for_leader(DOMAIN)
        yield running


def create(client: Clients, ids: list[str]) -> None:
    reply = client.stub.BatchCreateNodes(
        node_pb2.BatchCreateNodesRequest(
            items=[
                node_pb2.CreateNodeRequest(node_id=node, spec=node_pb2.NodeSpec(display_name=f"the node {node}"))
                for node in ids
            ]
        ),
        timeout=DEADLINE_S,
        metadata=PRINCIPAL,
    )
    assert all(result.status.code == 0 for result in reply.results)


def names(client: Clients, ids: list[str]) -> list[str]:
    return [
        client.stub.GetNode(
            node_pb2.GetNodeRequest(name=f"nodes/{node}"), timeout=DEADLINE_S, metadata=PRINCIPAL
        ).node.spec.display_name
        for node in ids
    ]


def holds(store: Path, subjects: int) -> bool:
    with closing(sqlite3.connect(f"file:{store}?mode=ro", uri=True)) as connection:
        [(count,)] = connection.execute("SELECT count(*) FROM subjects")
        return bool(count >= subjects)


def find_log_lines(federation: LocalFederation, message: str) -> list[dict[str, Any]]:
    """Returns the log lines with a given message, across restarts."""
    lines = federation.processes[f"{DOMAIN}/r1"].log_path.read_text().splitlines()
    entries = [json.loads(line) for line in lines if line.startswith("{")]
    return [line for line in entries if line["message"] == message]


def test_killed_controller_recovers_all_acknowledged_writes(federation: LocalFederation) -> None:
    ids: list[str] = []
    store = federation.data_dir(DOMAIN) / "store.sqlite"
    for kill_number in range(KILLS):
        fresh = [f"n{kill_number}-{number}" for number in range(NODES_PER_KILL)]
        with federation.clients(DOMAIN) as client:
            create(client, fresh)
        ids += fresh
        if kill_number == 1:
            wait_until(partial(holds, store, len(ids)), "a batch in the store")
        federation.processes[f"{DOMAIN}/r1"].kill()
        federation.start_controller(DOMAIN)
        federation.wait_for_leader(DOMAIN)
        with federation.clients(DOMAIN) as client:
            assert names(client, ids) == [f"the node {node}" for node in ids]
    federation.processes[f"{DOMAIN}/r1"].stop()
    federation.start_controller(DOMAIN)
    federation.wait_for_leader(DOMAIN)
    last = find_log_lines(federation, "opened the state store")[-1]
    assert last["rebuild_reason"] == ""
    assert last["subjects"] > KILLS * NODES_PER_KILL
    with federation.clients(DOMAIN) as client:
        assert names(client, ids) == [f"the node {node}" for node in ids]
        everywhere = node_pb2.ListNodesRequest(filter="id = n0-*", include_subtree=True)
        reply = client.stub.ListNodes(everywhere, timeout=DEADLINE_S)
        assert reply.total_size == NODES_PER_KILL
        assert reply.read_model.pending_node_count == 0
    restored = find_log_lines(federation, "loaded cached node summaries")[-1]
    assert (restored["rows"], restored["pending"]) == (KILLS * NODES_PER_KILL, 0)
