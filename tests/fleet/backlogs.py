"""Interrupts the transfer of a sync backlog."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from controller.sync.bundle import importer
from controller.sync.driver import SessionDriver
from federation.sync import outbox
from federation.sync.effects import Ingest
from tests.fleet.fleet import Controller
from tests.fleet.sites import Sites


def use_small_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    """Transfers each commit in its own frame or proposal, as if there were a large backlog between them."""
    monkeypatch.setattr(outbox, "can_join", lambda *_: False)
    monkeypatch.setattr(outbox, "MAX_BATCHES_PER_FRAME", 1)
    monkeypatch.setattr(importer, "MAX_PROPOSAL_BYTES", 1)
    monkeypatch.setattr(importer, "MAX_PROPOSALS_IN_FLIGHT", 1)


@contextmanager
def lose_frames(monkeypatch: pytest.MonkeyPatch, receiver: Controller, word: str) -> Iterator[asyncio.Event]:
    """Stalls a controller's uplink at the first frame that contains `word`, and yields an event that says when.

    Partition the controller before the block ends.
    """
    ingest, has_stalled = SessionDriver._ingest, asyncio.Event()  # noqa: SLF001 wrapped below

    async def stall(self: SessionDriver, effect: Ingest) -> None:
        is_cut_link = self.session.scope.own_domain == receiver.name and not self.is_child
        if is_cut_link and (has_stalled.is_set() or word in str(effect.batches)):
            has_stalled.set()
            await asyncio.Event().wait()
        await ingest(self, effect)

    with monkeypatch.context() as patch:
        patch.setattr(SessionDriver, "_ingest", stall)
        yield has_stalled


def sync_until_withdrawal(sites: Sites, zone: Controller, monkeypatch: pytest.MonkeyPatch) -> None:
    """Connects a disconnected zone, and cuts its link at the first event that contains the word "mistake"."""
    with lose_frames(monkeypatch, zone, "mistake") as has_stalled:
        sites.fleet.heal(zone)
        sites.wait_until(has_stalled.is_set, step_s=1)
        sites.wait(1)
        sites.fleet.partition(zone)
    sites.wait(1)


def disconnect(sites: Sites, zone: Controller) -> None:
    sites.fleet.partition(zone)
    sites.wait(30)
