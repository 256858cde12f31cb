"""Tests that the reconciler loop batches writes and isolates failing keys."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Iterator
from functools import partial
from pathlib import Path

import pytest

from controller.replica.reconciler import Reconciler, ReconcileResult
from controller.replica.replica import Replica
from federation.events.aspects import POLICY
from federation.events.identifiers import Key
from federation.state.applied import AppliedCommit
from federation.writes.proposal import Proposal
from souverix.v1 import policy_pb2
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import serve_root
from tools.lab.waiting import until

#: Events that each fit into a commit, but together exceed its size limit.
TOO_MUCH = ["x" * 200 * 1024] * 6


@pytest.fixture
async def controller(tmp_path: Path) -> AsyncIterator[Controller]:
    async with serve_root(tmp_path) as controller:
        yield controller


class Copier(Reconciler[str]):
    """Copies policies whose ids begin with "p". `versions` returns what to write for one, or raises."""

    commit_interval_s = 0.1

    def __init__(self, replica: Replica, versions: Callable[[str], list[str]] = lambda subject: [subject]) -> None:
        super().__init__(replica)
        self._versions = versions

    def enqueue_initial(self) -> None:
        self.queue.scan(self._originals)

    def _originals(self) -> Iterator[str]:
        return (s for s in self.state.iter_subjects(ROOT, "policies") if s.startswith("policies/p"))

    def on_commit(self, applied: AppliedCommit) -> None:
        for key in applied.select_keys(POLICY):
            if key.subject.startswith("policies/p"):
                self.queue.add(key.subject)

    async def reconcile(self, key: str) -> ReconcileResult:
        return None if self.has_copied(key) else partial(self._copy, subject=key)

    def has_copied(self, subject: str) -> bool:
        return bool(self.state.siblings(_copy_of(subject, 0)))

    def _copy(self, proposal: Proposal, subject: str) -> None:
        for number, version in enumerate(self._versions(subject)):
            spec = policy_pb2.PolicySpec(version=version)
            proposal.write(*_copy_of(subject, number), spec, principal=self.principal)


def _copy_of(subject: str, number: int) -> Key:
    return Key(ROOT, f"{subject.replace('/', '/copy-')}-{number}", POLICY)


@contextlib.asynccontextmanager
async def run_reconciler(controller: Controller, copier: Copier) -> AsyncIterator[None]:
    task = asyncio.create_task(copier.run(controller.replica.journal()))
    try:
        yield
        assert not task.done()
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


async def write(controller: Controller, *ids: str) -> list[str]:
    """Writes policies in one commit, and returns their subjects."""
    subjects = [f"policies/{id_}" for id_ in ids]

    def decide(proposal: Proposal) -> None:
        for subject in subjects:
            proposal.write(ROOT, subject, POLICY, policy_pb2.PolicySpec(), principal="user:test")

    await controller.replica.journal().submit(decide)
    return subjects


async def test_existing_and_new_keys_are_reconciled_in_few_commits(controller: Controller) -> None:
    copier = Copier(controller.replica)
    before = await write(controller, *(f"p{number}" for number in range(300)))
    begun = controller.replica.state.next_offset
    async with run_reconciler(controller, copier):
        await until(lambda: all(map(copier.has_copied, before)), "the copies of what was there")
        assert controller.replica.state.next_offset - begun <= 30
        [new] = await write(controller, "p-new")
        await until(lambda: copier.has_copied(new), "the copy of the new one")


async def test_failing_key_is_retried_without_affecting_others(controller: Controller) -> None:
    problems = {"policies/p1": ["x"] * 2, "policies/p2": ["x"]}

    def versions(subject: str) -> list[str]:
        if problems.get(subject):
            problems[subject].pop()
            raise ArithmeticError("a fault of ours")
        return [subject]

    copier = Copier(controller.replica, versions)
    async with run_reconciler(controller, copier):
        subjects = await write(controller, "p1", "p2", "p3", "p4")
        await until(lambda: all(map(copier.has_copied, subjects[2:])), "the others")
        await until(lambda: all(map(copier.has_copied, subjects)), "all")


async def test_key_too_large_for_a_commit_does_not_affect_others(controller: Controller) -> None:
    copier = Copier(controller.replica, lambda s: TOO_MUCH if s == "policies/p2" else [s])
    async with run_reconciler(controller, copier):
        large, *others = await write(controller, "p2", "p1", "p3")
        await until(lambda: all(map(copier.has_copied, others)), "the others")
    assert not copier.has_copied(large)


async def test_reconciler_that_needs_recovery_waits_for_it(
    controller: Controller, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("controller.replica.reconciler.POLL_INTERVAL_S", 0.01)
    known: list[bool] = []
    controller.replica.has_waited_for_parent = lambda: bool(known)
    patient = Copier(controller.replica)
    patient.needs_recovery = True
    [subject] = await write(controller, "p1")
    async with run_reconciler(controller, patient):
        await controller.clock.advance(seconds=10)
        assert not patient.has_copied(subject)
        known.append(True)
        await until(lambda: patient.has_copied(subject), "the copy")


async def test_keys_that_are_always_due_do_not_starve_a_write(controller: Controller) -> None:
    class OverloadedCopier(Copier):
        async def reconcile(self, key: str) -> ReconcileResult:
            self.queue.add("busy")
            await controller.clock.advance(seconds=0.01)
            return None if key == "busy" else await super().reconcile(key)

    copier = OverloadedCopier(controller.replica)
    [subject] = await write(controller, "p1")
    async with run_reconciler(controller, copier):
        await until(lambda: copier.has_copied(subject), "the copy")
