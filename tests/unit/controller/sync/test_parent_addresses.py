"""A child learns the addresses of its parent's replicas."""

import dataclasses
from pathlib import Path

import pytest

from controller.config.sections import ListenSection
from controller.sync.parent_addresses import RECORD_NAME
from souverix.v1.replica_pb2 import ReplicaAddresses
from tests.support.processes.starter import free_port
from tests.unit.controller.linked_federation import ScriptedChild, run_controller_tree
from tools.lab.waiting import until

pytestmark = pytest.mark.federation


async def test_restarted_child_finds_a_previously_advertised_replica(tmp_path: Path) -> None:
    async with run_controller_tree(tmp_path) as tree:
        root, zone = tree.add("global"), tree.add("zone", "global")
        await tree.start()
        first, second = root.address, f"127.0.0.1:{free_port()}"
        root.links.advertise(ReplicaAddresses(controllers=[first, second]))
        await until(lambda: zone.links.parent_addresses.current == [first, second])
        await zone.idle()
        assert second.encode() in await zone.log.get_record(RECORD_NAME)
        await zone.stop()
        await root.stop()
        root.config = dataclasses.replace(root.config, listen=ListenSection(second))
        await tree.start()
        await until(zone.session_up)
        assert zone.links.peers()[0].address == second


async def test_child_that_connects_later_receives_the_addresses(tmp_path: Path) -> None:
    async with run_controller_tree(tmp_path) as tree:
        root = tree.add("global")
        tree.add("zone", "global")
        await root.start()
        await until(lambda: "zone" in root.state.authority.records)
        root.links.advertise(ReplicaAddresses(controllers=["127.0.0.1:1"]))
        later = ScriptedChild(root, "zone-control", "zone")
        await later.begin()
        assert (await later.receive("replicas")).controllers == ["127.0.0.1:1"]
