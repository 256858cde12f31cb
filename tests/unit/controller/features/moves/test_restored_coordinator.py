"""A restored coordinator acts on a former parent's writes once it can verify them, and no earlier."""

import math
from functools import partial
from unittest import mock

from controller.features.nodes.late_writes import RETRY_S, LateWriteReconciler
from controller.features.rotation.successors import CompromisePropagator
from controller.replica.reconciler import Reconciler
from federation.events.aspects import NODE_SPEC
from federation.state.recovery import RecoveryStatus
from federation.writes import moves
from federation.writes.placement import find_late_writes
from federation.writes.proposal import Proposal
from souverix.v1.node_pb2 import NodeSpec
from tests.simulation.attention import confirm_membership
from tests.support.fakes.memory_controller import ROOT
from tests.unit.federation.moving_site import NODE, MovingSite

SPEC = NodeSpec(display_name="late")


class RestoredSite(MovingSite):
    """The region wrote two node specs. The restored root has recovered only the first."""

    def __init__(self) -> None:
        super().__init__()
        root, region = self.root, self.region
        self.finish()
        backup = len(root.commits)
        write = partial(
            Proposal.write, domain="zone", aspect=NODE_SPEC, body=SPEC, principal="user:test", unconfirmed=True
        )
        for subject in (NODE, "nodes/other"):
            region.submit(partial(write, subject=subject))
        root.receive_from(region)
        root.submit(lambda p: moves.close_writers(p, self.move, [region.name]))
        self._closing_batches = root.commits[-1].batches
        root.set_back(backup)
        root.continue_after_incarnation(root.identity.incarnation)
        root.write_policy(ROOT, "written after the restore")
        root.receive(region.name, region.commits[-2].batches[0])
        self.replica = mock.Mock(state=root.state, identity=root.identity)
        type(self.replica).recovery = property(lambda _: RecoveryStatus(root.state, root.identity))
        self.replica.config.controller.id = root.name

    def recover_cutoff(self) -> None:
        for batch in self._closing_batches:
            self.root.receive("new-control", batch)
        self.root.submit(confirm_membership)

    def recover_last_write(self, reconciler: Reconciler[str]) -> list[str]:
        """Returns the keys that the reconciler queues for this commit."""
        self.root.receive_from(self.region)
        assert self.root.last_applied
        reconciler.on_commit(self.root.last_applied)
        return drain(reconciler)


def drain(reconciler: Reconciler[str]) -> list[str]:
    keys = []
    for key in reconciler.queue.pop_due(math.inf):
        reconciler.queue.done(key)
        keys.append(key)
    return keys


async def test_a_node_write_is_copied_when_a_later_event_verifies_it() -> None:
    site = RestoredSite()
    site.recover_cutoff()
    reconciler = LateWriteReconciler(site.replica)
    reconciler.enqueue_initial()
    drain(reconciler)
    assert await reconciler.reconcile(NODE) is None

    assert NODE in site.recover_last_write(reconciler)

    write = await reconciler.reconcile(NODE)
    assert callable(write)
    site.root.submit(write)
    assert NODE_SPEC.read(site.root.state, "new", NODE) == SPEC


def test_a_collapsed_batch_with_the_cutoff_hash_verifies_nothing() -> None:
    site = RestoredSite()
    site.recover_cutoff()
    [batch] = site.region.commits[-1].batches
    batch.events[:] = [b""]

    site.root.receive(site.region.name, batch)

    assert not find_late_writes(site.root.state, site.root.name, NODE)


async def test_no_node_write_is_copied_while_the_cutoff_may_still_return() -> None:
    site = RestoredSite()
    reconciler = LateWriteReconciler(site.replica)
    reconciler.enqueue_initial()
    assert site.replica.recovery.is_recovery_mode
    assert find_late_writes(site.root.state, site.root.name, NODE)
    assert await reconciler.reconcile(NODE) == RETRY_S


async def test_ca_compromises_are_rechecked_when_a_later_event_verifies_the_stream() -> None:
    site = RestoredSite()
    site.recover_cutoff()
    assert site.recover_last_write(CompromisePropagator(site.replica)) == ["new"]
