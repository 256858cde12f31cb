"""Nodes do not act on a change that the rest of a bundle or of a sync backlog withdraws."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from controller.fleet.commands.deliverer import Deliverer, Effect, SendCommand
from controller.replica import delivery_hold
from controller.sync.bundle import importer
from controller.sync.driver import SessionDriver
from federation.errors import InvalidWrite
from federation.sync import outbox
from federation.sync.effects import Ingest
from souverix.v1.command_pb2 import GetCommandRequest
from tests.fleet.fleet import RECONNECT_TIME_S, Controller
from tests.fleet.sites import Daemon, Sites


@pytest.fixture(autouse=True)
def small_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    """Transfers each commit in its own frame or proposal, as if there were a large backlog between them."""
    monkeypatch.setattr(outbox, "can_join", lambda *_: False)
    monkeypatch.setattr(outbox, "MAX_BATCHES_PER_FRAME", 1)
    monkeypatch.setattr(importer, "MAX_PROPOSAL_BYTES", 1)
    monkeypatch.setattr(importer, "MAX_PROPOSALS_IN_FLIGHT", 1)


@pytest.fixture
def sent(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The IDs of the commands that controllers have sent to nodes."""
    command_ids: list[str] = []
    tick = Deliverer.tick

    def record(deliverer: Deliverer, now_ms: int) -> list[Effect]:
        effects = tick(deliverer, now_ms)
        command_ids.extend(effect.target.command_id for effect in effects if isinstance(effect, SendCommand))
        return effects

    monkeypatch.setattr(Deliverer, "tick", record)
    return command_ids


def slow_down(monkeypatch: pytest.MonkeyPatch, owner: type, method: str) -> None:
    """Runs the calls of an asynchronous method one at a time, a second apart."""
    original, lock = getattr(owner, method), asyncio.Lock()

    async def run_slowly(*arguments: Any) -> Any:
        async with lock:
            await asyncio.sleep(1)
            return await original(*arguments)

    monkeypatch.setattr(owner, method, run_slowly)


def restart(at: Controller, node: Daemon) -> str:
    """Issues a restart command, and returns its ID."""
    return str(at.ctl(f"command restart {node.name} --component sip --yes -o json").json["command"]["id"])


def assert_only_a_new_command_is_sent(sites: Sites, at: Controller, node: Daemon, sent: list[str]) -> None:
    command_id = restart(at, node)
    sites.wait(2)
    assert sent == [command_id]


def test_a_reconnected_zone_skips_a_cancelled_command(
    sites: Sites, sent: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    root, zone = sites.fleet.root, sites.fleet.add_controller("zone")
    node = sites.add_node("n1", zone)
    sites.fleet.partition(zone)
    sites.wait(30)
    root.ctl("command cancel", restart(root, node))
    slow_down(monkeypatch, SessionDriver, "_commit")

    sites.fleet.heal(zone)
    sites.wait(RECONNECT_TIME_S + 10)

    assert_only_a_new_command_is_sent(sites, zone, node, sent)


def interrupt_backlog(sites: Sites, monkeypatch: pytest.MonkeyPatch) -> tuple[Controller, Daemon]:
    """Disconnects a zone that has received a command, but not its cancellation. Returns the zone and its node."""
    root, zone = sites.fleet.root, sites.fleet.add_controller("zone")
    node = sites.add_node("n1", zone)
    sites.fleet.partition(zone)
    sites.wait(30)
    command_id = restart(root, node)
    root.ctl("command cancel --reason mistake", command_id)
    ingest = SessionDriver._ingest  # noqa: SLF001 wrapped below

    async def stall_at_cancellation(self: SessionDriver, effect: Ingest) -> bool:
        if "mistake" in str(effect.batches):
            await asyncio.Event().wait()
        return await ingest(self, effect)

    with monkeypatch.context() as patch:
        patch.setattr(SessionDriver, "_ingest", stall_at_cancellation)
        sites.fleet.heal(zone)
        sites.wait_until(lambda: command_id in zone.ctl("get commands -o json").out, step_s=1)
        sites.fleet.partition(zone)
    return zone, node


@pytest.mark.parametrize("is_restarted", [False, True])
def test_a_zone_skips_a_cancelled_command_if_its_link_fails_during_the_backlog(
    sites: Sites, sent: list[str], monkeypatch: pytest.MonkeyPatch, is_restarted: bool
) -> None:
    zone, node = interrupt_backlog(sites, monkeypatch)
    if is_restarted:
        zone.restart()
    sites.wait(60)
    slow_down(monkeypatch, SessionDriver, "_commit")

    sites.fleet.heal(zone)
    sites.wait(RECONNECT_TIME_S + 10)

    assert_only_a_new_command_is_sent(sites, zone, node, sent)


def test_a_zone_whose_link_stays_down_resumes_its_own_commands(
    sites: Sites, sent: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(delivery_hold, "HOLD_TIMEOUT_S", 60)
    zone, node = interrupt_backlog(sites, monkeypatch)
    command_id = restart(zone, node)
    sites.wait_until(lambda: command_id in sent, timeout_s=100)

    sites.wait_until(lambda: zone.api.GetCommand(GetCommandRequest(name=f"commands/{command_id}")).command.done)
    zone.restart()
    command_id = restart(zone, node)
    sites.wait_until(lambda: command_id in sent, timeout_s=40)


def test_a_zone_that_keeps_restarting_does_not_hold_commands_for_ever(
    sites: Sites, sent: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(delivery_hold, "HOLD_TIMEOUT_S", 60)
    zone, node = interrupt_backlog(sites, monkeypatch)
    command_id = restart(zone, node)

    for _ in range(3):
        zone.restart()
        sites.wait(45)

    assert command_id in sent


def test_a_link_that_keeps_failing_does_not_hold_commands_for_ever(
    sites: Sites, sent: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(delivery_hold, "HOLD_TIMEOUT_S", 60)
    zone, node = interrupt_backlog(sites, monkeypatch)
    command_id = restart(zone, node)
    for number in range(2):
        sites.ctl(f"create policy global/p{number} --node-tag none --version sip=2.0 --yes")

    async def fail_to_commit(*_: Any) -> None:
        raise InvalidWrite("the frame was lost")

    monkeypatch.setattr(SessionDriver, "_commit", fail_to_commit)
    sites.fleet.heal(zone)
    sites.wait(30)
    assert not sent
    sites.wait_until(lambda: command_id in sent, timeout_s=70)


def test_a_sites_connected_zone_skips_a_cancelled_command(
    sites: Sites, sent: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    root, site = sites.fleet.root, sites.fleet.add_air_gapped_controller("site")
    root.send_bundle(site)
    zone = sites.fleet.add_controller("zone", site)
    node = sites.add_node("n1", zone)
    site.send_bundle(root)
    root.ctl("command cancel", restart(root, node))
    slow_down(monkeypatch, importer.BundleImporter, "_propose")

    root.send_bundle(site)
    sites.wait(10)

    assert_only_a_new_command_is_sent(sites, zone, node, sent)


@pytest.mark.parametrize("is_repeated", [True, False])
def test_an_interrupted_import_holds_commands_until_it_is_repeated_or_times_out(
    sites: Sites, sent: list[str], monkeypatch: pytest.MonkeyPatch, is_repeated: bool
) -> None:
    root, site = sites.fleet.root, sites.fleet.add_air_gapped_controller("site")
    root.send_bundle(site)
    node = sites.add_node("n1", site)
    site.send_bundle(root)
    root.ctl("command cancel --reason mistake", restart(root, node))
    bundle, propose = root.export_bundle(site), importer.BundleImporter._propose  # noqa: SLF001 wrapped below

    async def fail_at_cancellation(self: importer.BundleImporter, *arguments: Any) -> Any:
        if self._dry_run is None and "mistake" in str(arguments[-1]):
            raise OSError("the drive was removed")
        return await propose(self, *arguments)

    monkeypatch.setattr(delivery_hold, "HOLD_TIMEOUT_S", 30)
    with monkeypatch.context() as patch:
        patch.setattr(importer.BundleImporter, "_propose", fail_at_cancellation)
        site.ctl("bundle import", *bundle, code=None)
    sites.wait(5)
    site.restart()
    sites.wait(15)
    assert not sent

    if is_repeated:
        site.ctl("bundle import", *bundle)
        assert_only_a_new_command_is_sent(sites, site, node, sent)
    else:
        sites.wait_until(lambda: sent, timeout_s=30)
