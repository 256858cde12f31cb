"""A zone's acknowledgement of value limits catches up after every disruption, so that no node stays unknown."""

import time
from collections.abc import Callable
from typing import Any

import pytest

from controller.fleet.gauges.outbox import GaugeOutbox
from controller.rpc.history import HistoryReader
from federation.writes.proposal import Proposal
from souverix.v1 import domain_pb2, policy_pb2
from tests.fleet.applications import Application, Applications, limit_load
from tests.fleet.fleet import Controller, Fleet
from tests.support.builders.components import APP


def set_limit(at: Controller, domain: str, maximum: int) -> None:
    spec = policy_pb2.PolicySpec(value_limits=[{"value": f"{APP}.load", "max": maximum}])
    policy = policy_pb2.Policy(name=f"domains/{domain}/policies/limits", spec=spec)
    at.api.UpdatePolicy(policy_pb2.UpdatePolicyRequest(policy=policy))


def restore_zone(fleet: Fleet, zone: Controller) -> None:
    backup = zone.back_up()
    set_limit(fleet.root, "global", 6)
    fleet.advance(seconds=5)
    zone.stop()
    set_limit(fleet.root, "global", 5)
    zone.restore(backup)


def restore_root(fleet: Fleet, zone: Controller) -> None:
    backup = fleet.root.back_up()
    set_limit(fleet.root, "global", 6)
    fleet.advance(seconds=5)
    fleet.root.restore(backup)


def transfer_authority(fleet: Fleet, zone: Controller) -> None:
    limit_load(zone, 7)
    fleet.root.ctl("federation transfer-authority zone --reason drill --wait --to", fleet.root.id)
    set_limit(fleet.root, "zone", 8)


def edit_concurrently(fleet: Fleet, zone: Controller) -> None:
    limit_load(zone, 7)
    fleet.advance(seconds=5)
    fleet.partition(zone)
    fleet.root.ctl("federation transfer-authority zone --force --reason drill --to", fleet.root.id)
    set_limit(fleet.root, "zone", 8)
    set_limit(zone, "zone", 9)
    fleet.advance(seconds=5)
    fleet.heal(zone)


def delete_policy_and_domain(fleet: Fleet, zone: Controller) -> None:
    zone.ctl("create domain cell --parent zone")
    fleet.advance(seconds=5)
    zone.ctl("delete domain cell")
    limit_load(zone, 7)
    fleet.root.ctl("delete policy global/limits --yes")


def move_site(fleet: Fleet, zone: Controller) -> None:
    limit_load(zone, 7)
    limit_load(fleet.add_controller("region", level="regional"), 8)
    fleet.root.ctl("federation move zone --new-parent region --as moved")
    fleet.advance(seconds=15)
    set_limit(fleet.root, "global", 6)


@pytest.mark.parametrize(
    "disrupt", [restore_zone, restore_root, transfer_authority, edit_concurrently, delete_policy_and_domain, move_site]
)
def test_acknowledgements_converge(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch, disrupt: Callable[[Fleet, Controller], None]
) -> None:
    zone = fleet.add_controller("zone")
    settings = Applications(monkeypatch).add("edge", Application(load=1))
    fleet.add_node("edge", zone, settings=settings)
    limit_load(fleet.root, 5)
    fleet.advance(seconds=5)

    disrupt(fleet, zone)
    fleet.advance(seconds=90)

    late_acks: list[object] = []
    monkeypatch.setattr(GaugeOutbox, "draft_ack", lambda *arguments: late_acks.append(arguments))
    fleet.advance(seconds=60)
    assert not late_acks
    assert fleet.root.node_ids("drift.state = IN_SPEC") == ["edge"]


@pytest.mark.parametrize("is_retired", [False, True], ids=["deleted", "retired"])
def test_a_removed_domain_gets_no_acknowledgement(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch, is_retired: bool
) -> None:
    region = fleet.add_controller("region", level="regional")
    limit_load(fleet.root, 5)
    if is_retired:
        fleet.add_controller("zone", region)
        region.ctl("federation retire zone --reason closed --force --yes")
    else:
        region.ctl("create domain zone --parent region")
        region.ctl("delete domain zone")
    fleet.advance(seconds=5)
    domains: list[str] = []
    draft_ack = GaugeOutbox.draft_ack

    def record_ack(outbox: GaugeOutbox, domain: str, proposal: Proposal) -> None:
        domains.append(domain)
        draft_ack(outbox, domain, proposal)

    monkeypatch.setattr(GaugeOutbox, "draft_ack", record_ack)

    set_limit(fleet.root, "global", 6)
    fleet.advance(seconds=15)

    assert domains == ["region"]


def test_a_pruned_acknowledgement_does_not_hide_history(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    root = fleet.root
    fleet.add_controller("zone")
    limit_load(root, 5)
    fleet.advance(seconds=5)
    request = domain_pb2.ListDomainsRequest(as_of_time={"seconds": int(time.time()) - 1})
    set_limit(root, "global", 6)
    fleet.advance(seconds=5)
    read_from_log = HistoryReader._read  # noqa: SLF001

    async def read_unless_pruned(*arguments: Any) -> bytes:
        event = await read_from_log(*arguments)
        return b"" if b"limit-acks/" in event else event

    monkeypatch.setattr(HistoryReader, "_read", read_unless_pruned)

    assert [domain.id for domain in root.api.ListDomains(request).domains] == ["global", "zone"]
