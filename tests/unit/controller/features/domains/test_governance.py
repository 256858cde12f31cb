"""Tests changing autonomy and sync strategy on live links, and reporting of configuration mismatches."""

import dataclasses
from collections.abc import AsyncIterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from controller.config.mismatches import find_config_mismatches
from controller.config.sections import SyncSection
from controller.sync.autonomy import is_autonomy_restricted
from federation.errors import EtagMismatch, InvalidWrite, WrongState
from federation.writes.domains import full_autonomy
from souverix.v1 import attention_pb2, authority_pb2, domain_pb2
from tests.unit.controller.harness import Controller, as_caller
from tests.unit.controller.linked_federation import ControllerTree, run_controller_tree
from tools.lab.waiting import until

pytestmark = pytest.mark.federation

CONTINUOUS, PERIODIC, MANUAL = ({"mode": f"SYNC_MODE_{mode}"} for mode in ("CONTINUOUS", "PERIODIC", "MANUAL"))


@pytest.fixture
async def tree(tmp_path: Path) -> AsyncIterator[ControllerTree]:
    """The root and a zone. They are not started yet."""
    async with run_controller_tree(tmp_path) as running:
        running.add("global")
        running.add("zone", "global")
        yield running


async def update(place: Controller, domain: str = "zone", **fields: Any) -> Any:
    request = domain_pb2.ChangeAuthorityRequest(domain=domain, **fields)
    return (await place.api.change_authority(request, as_caller())).domain.authority


def record_at(controller: Controller) -> authority_pb2.AuthorityRecord:
    return controller.state.authority.records["zone"]


async def test_running_zone_applies_autonomy_and_sync_changes(tree: ControllerTree) -> None:
    await tree.start()
    root, zone = tree["global"], tree["zone"]
    assert record_at(zone).autonomy == full_autonomy()

    changed = await update(root, autonomy={}, sync={**PERIODIC, "frequency": timedelta(seconds=30)})
    assert (changed.record.term, changed.record.autonomy.ListFields()) == (1, [])
    await until(lambda: zone.name in root.links.schedules.next_syncs, "the first periodic sync")
    await until(lambda: zone.links.parent is None, "the end of the session")
    assert not is_autonomy_restricted(zone.replica)

    await update(root, sync=CONTINUOUS)
    await zone.clock.advance(seconds=31)
    await until(lambda: record_at(zone) == record_at(root) and zone.session_up(), "a lasting link")
    await until(lambda: not root.links.schedules.next_syncs, "the end of the schedule")
    assert not record_at(zone).autonomy.can_operate_isolated
    assert len(root.audited("souverix.v1.DomainService/ChangeAuthority")) == 2

    await root.stop()
    await until(lambda: is_autonomy_restricted(zone.replica), "the cut")


async def test_local_sync_strategy_applies_until_overridden_by_api_even_via_bundle(tree: ControllerTree) -> None:
    root, zone = tree["global"], tree["zone"]
    zone.config = dataclasses.replace(zone.config, sync=SyncSection("manual"))
    await root.start()
    await zone.start()
    await until(lambda: "zone" in root.state.authority.records, "the declaration")
    await update(root, autonomy=full_autonomy())
    await zone.receive_from(root)
    [difference] = find_config_mismatches(zone.config, zone.state)
    assert (
        "is manual in the configuration file, but continuous in the event log; the file takes precedence"
        in difference.message
    )

    await update(root, sync=CONTINUOUS)
    assert zone.links.parent is None
    await zone.receive_from(root)

    await until(zone.session_up, "the link")
    assert "the event log takes precedence" in find_config_mismatches(zone.config, zone.state)[0].message


async def test_a_setting_that_differs_from_the_log_is_reported(
    tree: ControllerTree, caplog: pytest.LogCaptureFixture
) -> None:
    zone = tree["zone"]
    zone.config = dataclasses.replace(zone.config, sync=SyncSection(batch_size=7))
    await tree.start()

    await zone.clock.advance(seconds=3)
    items = (await zone.stub.ListAttentionItems(attention_pb2.ListAttentionItemsRequest())).items
    assert {item.kind for item in items} == {attention_pb2.ATTENTION_KIND_CONFIG_MISMATCH}
    assert caplog.messages.count("configured value differs from the replicated state") == 1

    await update(tree["global"], sync={"batch_size": 7})
    await until(lambda: not find_config_mismatches(zone.config, zone.state), "the log to match the setting")


async def test_change_that_cannot_take_effect_is_rejected(tree: ControllerTree) -> None:
    controller = tree["global"]
    await controller.start()
    await until(lambda: "zone" in controller.state.authority.records, "the declaration")
    await controller.declare("cluster")
    await controller.declare("old", controller="old-control")
    for domain, why in (("global", "is the root"), ("cluster", "has no controller")):
        with pytest.raises(WrongState, match=why):
            await update(controller, domain, sync=MANUAL)
    with pytest.raises(InvalidWrite, match="autonomy or sync is required"):
        await update(controller)
    with pytest.raises(InvalidWrite, match=r"sync\.frequency"):
        await update(controller, sync={**PERIODIC, "frequency": timedelta(seconds=-1)})
    with pytest.raises(EtagMismatch):
        await update(controller, sync=MANUAL, etag="old")
