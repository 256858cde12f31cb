"""Replica status in the CLI and the console, and finding the leader. Failures need etcd: see the process tests."""

import asyncio
import re

import pytest

from federation.sync.backoff import Backoff
from tests.fleet.console import console_page
from tests.fleet.fleet import Fleet
from tests.fleet.runtime import Host
from tests.fleet.standbys import fail_over_to_standby, share_logs_between_replicas
from tests.support.fakes.memory_channel import Context, MemoryLink


def test_a_single_replica_is_up_and_tolerates_no_failure(fleet: Fleet) -> None:
    summary = "1 of 1 replica up, fault tolerance 0"
    listed = fleet.root.ctl("get replicas")
    assert re.search(r"r1 +yes +UP", listed.out)
    assert summary in listed.err
    assert summary in fleet.root.ctl("federation status").out

    assert 'href="/replicas"' in console_page(fleet, "/").text
    page = console_page(fleet, "/replicas").text
    assert "Fault tolerance 0" in page
    assert "unreachable" not in page.partition("<h1>")[2]
    assert re.search(r"r1 \(leader\).*>up<", page)


def test_a_child_that_reaches_a_standby_tries_the_leader_without_backoff(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    share_logs_between_replicas(monkeypatch)
    zone = fleet.add_controller("zone")
    zone.stop()
    fleet.root.ctl("create policy global/sip --config app:port=5060 --yes")
    # The backoff is at its maximum, as after a long outage.
    monkeypatch.setattr(Backoff, "delay_ms", lambda backoff, *_: backoff.maximum_ms)

    with fail_over_to_standby(fleet.root) as standby:
        zone.configure({"parent.addresses": [standby, fleet.root.address]})
        zone.start()
        fleet.advance(seconds=5)

        assert "sip" in zone.ctl("get policies").out


class StalledReplica(MemoryLink):
    """Completes TLS handshakes, but never answers a stream. Unless it is hung, it still answers health checks."""

    def __init__(self, target: str, *, is_hung: bool) -> None:
        super().__init__(target)
        self._is_hung = is_hung
        self.streams: list[Context] = []

    def begin(self, method: str, context: Context) -> None:
        if method.endswith("/Connect"):
            self.streams.append(context)
        elif not self._is_hung:
            super().begin(method, context)
            return
        context.task = asyncio.create_task(self._wait_until_cancelled())

    @staticmethod
    async def _wait_until_cancelled() -> None:
        await asyncio.Event().wait()


def restart_with_controllers(host: Host, *addresses: str) -> None:
    host.stop()
    host.configure({"controllers": list(addresses)})
    host.start()


@pytest.mark.parametrize("is_relayed", [False, True], ids=["agent", "relay"])
def test_a_handshake_with_a_hung_leader_ends_when_another_replica_leads(fleet: Fleet, is_relayed: bool) -> None:
    relay = fleet.add_relay("relay") if is_relayed else None
    node, hung = fleet.add_node("edge", relay=relay), StalledReplica(fleet.root.address, is_hung=True)

    restart_with_controllers(relay or node, hung.address, fleet.root.address)
    fleet.advance(seconds=45)

    assert len(hung.streams) == 1
    assert "edge" in fleet.root.node_ids("mode = LIVE")


@pytest.mark.parametrize("other_address", ["standby", "same leader"])
def test_a_node_keeps_its_place_in_the_queue_of_a_busy_leader(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch, other_address: str
) -> None:
    share_logs_between_replicas(monkeypatch)
    node, has_standby = fleet.add_node("edge"), other_address == "standby"
    # An overloaded leader can be too slow even for health checks.
    busy = StalledReplica(fleet.root.address, is_hung=has_standby)

    with fail_over_to_standby(fleet.root) as standby:
        restart_with_controllers(node, busy.address, standby if has_standby else fleet.root.address)
        fleet.advance(seconds=60)

        assert [stream.done() for stream in busy.streams] == [False]
