"""Provokes faults and disasters. Each gets a zone of its own below the region `outpost`, and is then stopped."""

import shutil
from typing import Any
from unittest import mock

from controller.replica.replica import Replica
from controller.sync.bundle import importer
from federation.events.aspects import EXISTENCE
from federation.events.causality import join
from federation.events.identifiers import Dot, Key, Origin
from federation.sync import outbox
from souverix.v1 import controller_pb2
from souverix.v1.node_pb2 import RuntimeState
from tests.fleet import theft
from tests.fleet.fleet import RECONNECT_TIME_S
from tests.fleet.released_data.full.federation import Federation
from tests.fleet.released_data.full.recording.history import archive_log
from tests.fleet.replication import create_policy, restore_snapshot, take_snapshot, update_policy
from tests.support.divergence import merge_bug


def add_outpost(federation: Federation) -> None:
    federation.add_controller("outpost", "global", level="regional")


def mistreat_agents(federation: Federation) -> None:
    """Makes a node report an impossible uptime and then lose its key, and wipes another node."""
    zone = federation.add_controller("rough", "outpost")
    node = federation.add_node("faulty", "rough")
    with mock.patch.object(node.hardware, "runtime", return_value=RuntimeState(uptime={"seconds": 10**12})):
        zone.ctl("command refresh-inventory faulty --wait")
        federation.wait(10)
    node.stop()
    for file in node.data_dir.glob("agent.db*"):
        file.unlink()
    node.start()

    federation.add_node("lost", "rough")
    zone.ctl("set lifecycle lost start-emergency-decommission --reason stolen --yes")
    federation.wait(60)
    federation.stop("faulty", "lost", "rough")


def fork_a_log(federation: Federation) -> None:
    """Rolls a disk back unnoticed, so that the zone writes different events at the same positions."""
    fleet, zone = federation.fleet, federation.add_controller("forked", "outpost")
    create_policy(zone, "forked/sip", "common")
    snapshot = take_snapshot(zone)
    update_policy(zone, "forked/sip", "forgotten")
    federation.wait(RECONNECT_TIME_S)
    fleet.partition(zone)
    restore_snapshot(zone, snapshot)
    shutil.rmtree(snapshot)
    update_policy(zone, "forked/sip", "forked")
    fleet.heal(zone)
    federation.wait(2 * RECONNECT_TIME_S)
    zone.stop()


def restore_a_zone(federation: Federation) -> None:
    """Restores a backup that lacks a node's last update, so that the node is held."""
    fleet, zone = federation.fleet, federation.add_controller("restored", "outpost")
    federation.add_node("held", "restored")
    zone.ctl("set desired-state held --version app=2")
    federation.wait(30)
    backup = zone.back_up()
    fleet.partition(zone)
    zone.ctl("set desired-state held --version app=3")
    federation.wait(30)
    zone.restore(backup)
    federation.wait(RECONNECT_TIME_S)
    fleet.heal(zone)
    federation.wait(RECONNECT_TIME_S)
    federation.stop("held", "restored")


def skew_a_clock_and_reuse_a_name(federation: Federation) -> None:
    fleet, zone = federation.fleet, federation.add_controller("hasty", "outpost")
    fleet.partition(zone)
    federation["outpost"].ctl("create node twin")
    zone.clock_skew_s = 240
    zone.ctl("create node twin")
    zone.clock_skew_s = 3600
    create_policy(zone, "hasty/early")
    zone.clock_skew_s = 0
    fleet.heal(zone)
    federation.wait(RECONNECT_TIME_S)
    zone.stop()


def diverge_and_retire(federation: Federation) -> None:
    outpost = federation["outpost"]
    zone = federation.add_controller("buggy", "outpost")
    create_policy(outpost, "outpost/sip")
    with merge_bug(zone.id):
        update_policy(outpost, "outpost/sip", "v2")
        federation.wait(70)
    zone.ctl("federation replay-log", zone.id)
    federation.wait(5)
    zone.stop()
    outpost.ctl("federation retire buggy --reason 'site closed' --yes --force")


def move_a_zone(federation: Federation) -> None:
    zone = federation.add_controller("mover", "outpost")
    zone.ctl("create node luggage")
    federation.root.ctl("federation move mover --new-parent global --as moved --yes")
    federation.wait(10)
    zone.upstream, zone.server_name = federation.root, f"moved.{federation.root.server_name}"
    zone.stop()


def steal_a_zone(federation: Federation) -> None:
    """Voids a thief's write after the root has pruned the value before it, and leaves forged batches unapplied."""
    fleet, outpost = federation.fleet, federation["outpost"]
    zone = federation.add_controller("stolen", "outpost")
    zone.ctl("create node safe --tag genuine")
    since = theft.mark_time(fleet)
    zone.ctl("set node safe --tag forged")
    federation.wait(15)
    archive_log(federation, federation.root, prunes=True)
    theft.revoke(fleet, zone, since)
    zone.stop()

    forger = federation.add_controller("forger", "outpost")
    forger.ctl("create role-binding forger/door --role viewer --member user:bob --wait-durable global")
    _forge_context(federation, Key("forger", "bindings/door", EXISTENCE))
    [batch] = outpost.api.ListUnappliedBatches(controller_pb2.ListUnappliedBatchesRequest(domain="forger")).batches
    outpost.ctl("federation discard-batch", batch.name, "--reason=forged")
    federation.wait(5)
    _forge_context(federation, Key("forger", "bindings/door", EXISTENCE))
    forger.stop()


def _forge_context(federation: Federation, key: Key[Any]) -> None:
    """Writes a key again at its domain's controller, claiming to supersede future writes of the parent."""
    forger = federation[key.domain]
    [current] = theft.replica_of(forger).state.siblings(key)
    context = join([((current.dot,), Dot(Origin(federation["outpost"].id, "1"), 10**9))])
    theft.commit(
        federation.fleet, forger, lambda p: p.write(*key, current.body(), principal="user:alice", context=context)
    )


def interrupt_an_import(federation: Federation) -> None:
    """Lifts the hold after half of a bundle has been imported, and exports a bundle while reports are paused."""
    outpost, site = federation["outpost"], federation.add_site("reef", "outpost")
    federation.add_node("buoy", "reef")
    site.send_bundle(outpost)
    command = outpost.ctl("command restart buoy --component app --ttl 1d --yes -o json").json["command"]["id"]
    outpost.ctl("command cancel --reason mistake", command)
    propose = importer.BundleImporter._propose  # noqa: SLF001 wrapped below

    async def fail_at_cancellation(self: importer.BundleImporter, *arguments: Any) -> Any:
        if self._dry_run is None and "mistake" in str(arguments[-1]):
            raise OSError("the drive was removed")
        return await propose(self, *arguments)

    with (
        mock.patch.object(outbox, "can_join", return_value=False),
        mock.patch.object(outbox, "MAX_BATCHES_PER_FRAME", 1),
        mock.patch.multiple(importer, MAX_PROPOSAL_BYTES=1, MAX_PROPOSALS_IN_FLIGHT=1),
        mock.patch.object(importer.BundleImporter, "_propose", fail_at_cancellation),
    ):
        outpost.send_bundle(site, code=None)
    federation.wait(5)
    site.ctl("command apply-desired buoy --lift-hold --yes")
    with mock.patch.object(Replica, "is_stalled", property(lambda replica: replica.state.controller == site.id)):
        federation.wait(20)
        site.send_bundle(outpost)
    federation.stop("buoy", "reef")


def revoke_during_a_recovery(federation: Federation) -> None:
    """Restores the region from a backup that lacks one of its zones, and revokes another before it has caught up."""
    fleet, outpost = federation.fleet, federation["outpost"]
    suspect = federation.add_controller("suspect", "outpost")
    backup = outpost.back_up()
    forgotten = federation.add_controller("forgotten", "outpost")
    suspect.stop()
    fleet.partition(outpost)
    outpost.restore(backup)
    federation.wait(RECONNECT_TIME_S)
    outpost.ctl("federation revoke-controller --reason=stolen", suspect.id)
    fleet.heal(outpost)
    federation.wait(RECONNECT_TIME_S)
    forgotten.stop()
    outpost.stop()
