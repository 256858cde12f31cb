"""A zone sends only as much as its parent allows, and keeps the data that must not leave it."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest
from google.protobuf.struct_pb2 import Struct

from souverix.v1 import node_pb2
from tests.process.console.consoles import showing
from tests.process.ctl import Ctl
from tools.lab.clients import PRINCIPAL, Clients
from tools.lab.federation import LocalFederation
from tools.lab.link_proxy import linked_zone
from tools.lab.waiting import DEADLINE_S, wait_until

TOP, ZONE = "global", "edge-zone-a1"


@pytest.fixture
def federation(tmp_path: Path) -> Iterator[LocalFederation]:
    with linked_zone(tmp_path, TOP, ZONE) as (_, running):
        yield running


def _configure(zone: Clients, node: str, revision: int) -> None:
    """Declares a configuration of some 4 KB: much more than the audit entry about it."""
    configuration = Struct()
    configuration.update({"revision": revision, "text": "x" * 4000})
    request = node_pb2.UpdateNodeRequest(
        node=node_pb2.Node(
            name=f"nodes/{node}",
            desired_state=node_pb2.DesiredState(configuration=configuration),
        )
    )
    zone.stub.UpdateNode(request, timeout=DEADLINE_S, metadata=PRINCIPAL)


def _revision(clients: Clients, node: str) -> int:
    request = node_pb2.GetNodeRequest(name=f"nodes/{node}")
    declared = clients.stub.GetNode(request, timeout=DEADLINE_S).node.desired_state
    return int(declared.configuration["revision"])


def _peer(ctl: Ctl) -> Any:
    (peer,) = ctl("get", "peers", "-o", "json").json["peers"]
    return peer


def test_a_zone_that_floods_its_parent_waits_and_its_policies_still_arrive(
    federation: LocalFederation,
) -> None:
    top, zone = Ctl(federation.server(TOP)), Ctl(federation.server(ZONE))
    top("set", "domain", TOP, "--child-limit", f"{ZONE} bytes=100kB")
    zone("create", "node", "n1", "--domain", ZONE)
    with Clients(federation.address(TOP)) as above, Clients(federation.address(ZONE)) as below:
        for revision in range(1, 41):
            _configure(below, "n1", revision)
        wait_until(lambda: _peer(top).get("limitWaits"), "the limit is reached")
        # The frame that reaches the limit is taken as a whole. Only what is written after it is sure to wait.
        for revision in range(41, 61):
            _configure(below, "n1", revision)
        waits = wait_until(lambda: _peer(zone).get("limitWaits"), "the zone knows that it waits")
        assert waits[0]["data"] == "LIMITED_DATA_REPORTS"
        assert "100000 bytes" in waits[0]["reason"]
        assert "untilTime" in waits[0]

        below.create_policy(ZONE, "urgent", "v1")
        above.wait_for_policy(ZONE, "urgent", "v1")
        assert _revision(above, "n1") < _revision(below, "n1") == 60
        assert "waits until" in top("get", "peers").out
        item = wait_until(
            lambda: top("get", "attention", "--kind", "child-limit", "-o", "json").json.get(
                "items"
            ),
            "the item of attention",
        )
        assert ZONE in str(item)

        # The next process remembers what was used.
        federation.processes[f"{TOP}/r1"].stop()
        federation.start_controller(TOP)
        federation.wait_for_master(TOP)

    with Clients(federation.address(TOP)) as above:
        wait_until(
            lambda: (
                _peer(top)["state"] == "PEER_STATE_LIVE"
                and _peer(zone)["state"] == "PEER_STATE_CATCHING_UP"
                and _peer(zone).get("limitWaits")
            ),
            "the zone is linked again, and waits",
        )
        assert _revision(above, "n1") < 60
        top("set", "domain", TOP, "--child-limit", "none")
        wait_until(lambda: _revision(above, "n1") == 60, "everything that the zone has kept")
        assert not _peer(zone).get("limitWaits")


def _reported(clients: Clients, node: str, *, with_inventory: bool) -> node_pb2.Node:
    """Waits until a node has reported its state, and its inventory if wanted, as a controller knows it."""

    def found() -> node_pb2.Node | None:
        request = node_pb2.ListNodesRequest(filter=f"id = {node}")
        for each in clients.stub.ListNodes(request, timeout=DEADLINE_S).nodes:
            if each.HasField("actual_state") and (each.inventory.blobs or not with_inventory):
                return node_pb2.Node.FromString(each.SerializeToString())
        return None

    reported = wait_until(found, f"{node} at {clients.address}")
    assert reported is not None
    return reported


def test_data_that_a_zone_keeps_is_missing_above_with_the_reason(
    federation: LocalFederation, tmp_path: Path
) -> None:
    top, zone = Ctl(federation.server(TOP)), Ctl(federation.server(ZONE))
    zone("set", "domain", ZONE, "--keep-data", "observations", "--keep-data", "payloads")
    federation.start_simulated_agents(ZONE, 1)
    node = f"{ZONE}-n1"
    with Clients(federation.address(TOP)) as above, Clients(federation.address(ZONE)) as below:
        here = _reported(below, node, with_inventory=True)
        there = _reported(above, node, with_inventory=False)
        assert not there.HasField("inventory")
        assert {kept.domain for kept in there.kept_data} == {ZONE}
        assert not here.kept_data
        assert (
            f"observations are kept in {ZONE} by its data policy"
            in top("describe", "node", node).out
        )
        with showing(top) as address, httpx.Client(follow_redirects=True) as browser:
            browser.get(address, timeout=DEADLINE_S)
            page = browser.get(f"{address.partition('?')[0]}nodes/{node}", timeout=DEADLINE_S).text
        assert f"kept in {ZONE} by its data policy" in page

        zone("set", "domain", ZONE, "--keep-data", "blobs", "--keep-data", "payloads")
        there = _reported(above, node, with_inventory=True)
        digest = there.inventory.blobs[0].digest
        # A bundle holds to the policy, too.
        stick = tmp_path / "stick"
        zone("bundle", "export", "--to", f"{TOP}-control", "--full", "--out", str(stick))
        top("bundle", "import", *map(str, stick.iterdir()))
        refused = top("get", "blob", digest, "--out", str(tmp_path / "blob"), code=3)
        assert f"kept in {ZONE} by its data policy" in refused.err
        zone("get", "blob", digest, "--out", str(tmp_path / "blob"))

    payload = tmp_path / "firmware.bin"
    payload.write_bytes(b"firmware")
    digest = zone("create", "payload", str(payload), "-o", "json").json["payload"]["digest"]
    export = ("bundle", "export", "--to", f"{TOP}-control", "--out", str(stick))
    refused = zone(*export, "--with-payload", digest, code=5)
    assert "DATA_KEPT" in refused.err
    audited = zone("get", "audit", "-o", "json").json
    assert "DATA_KEPT" in str(audited)
