"""Builds a fleet of similar nodes, and counts how many of them a controller visits."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from typing import Any

import pytest

from controller.fleet.lifecycle.stages import LifecycleStage
from controller.readmodel.columns import NodeColumns
from controller.readmodel.store.store import Store
from federation.events import aspects
from federation.events.identifiers import Aspect
from federation.state.state import FederationState
from federation.writes.proposal import Proposal
from souverix.trust.documents import sha256_digest
from souverix.v1 import tpm_pb2
from tests.support.builders.components import running_app
from tests.unit.controller.features.supply.sboms.sbom_steps import HOST
from tests.unit.controller.harness import Controller


class Visits:
    """Records the nodes and enrollments that one replica reads from its store, or enumerates by name."""

    def __init__(self, patch: pytest.MonkeyPatch, controller: Controller) -> None:
        self.controller = controller
        self._visits: list[tuple[object, str]] = []
        self._slice_counts: list[int] | None = None
        for method in ("load", "peek", "transitions", "links"):
            patch.setattr(Store, method, self._record_argument(getattr(Store, method)))
        for cls, method in ((NodeColumns, "subjects"), (FederationState, "iter_subjects")):
            patch.setattr(cls, method, self._record_results(getattr(cls, method)))

    async def count(self) -> int:
        """Lets background work and timers run, and returns `take_count`."""
        await self.controller.clock.advance(seconds=65)
        return self.take_count()

    async def count_largest_slice(self, work: Awaitable[object]) -> int:
        """Runs `work`, and returns the most nodes that were visited in one iteration of the event loop."""
        self._slice_counts = counts = [0]
        await work
        await asyncio.sleep(0)
        self._slice_counts = None
        return max(counts)

    def take_count(self) -> int:
        """Returns the number of nodes visited since the last count."""
        replica = self.controller.replica
        owners = {id(replica.store), id(replica.state), id(replica.nodes.columns)}
        subjects = {subject for owner, subject in self._visits if id(owner) in owners}
        self._visits.clear()
        return sum(subject.startswith(("nodes/", "enrollments/")) for subject in subjects)

    def _record(self, owner: object, subjects: Iterable[str]) -> None:
        self._visits += ((owner, subject) for subject in subjects)
        if self._slice_counts is not None:
            counts = self._slice_counts
            asyncio.get_running_loop().call_soon(lambda: counts.append(self.take_count()))

    def _record_argument(self, method: Callable[..., Any]) -> Callable[..., Any]:
        def record(store: Store, domain: str, subjects: Iterable[str]) -> Any:
            names = [subjects] if isinstance(subjects, str) else subjects
            self._record(store, names)
            return method(store, domain, subjects)

        return record

    def _record_results(self, method: Callable[..., Iterator[str]]) -> Callable[..., Iterator[str]]:
        def record(owner: object, *arguments: object) -> Iterator[str]:
            for subject in method(owner, *arguments):
                self._record(owner, [subject])
                yield subject

        return record


def write_node(proposal: Proposal, domain: str, number: int) -> None:
    """Adds an active, connected node that has an SBOM and runs unverified software."""
    now, active = {"seconds": int(time.time())}, LifecycleStage.ACTIVE
    runtime = {"health": "RUNTIME_HEALTH_OK"}
    components = running_app("1.0.0", {"port": 80}, values={"free_pct": str(30 + number / 10)})
    records: dict[Aspect, dict[str, Any]] = {
        aspects.EXISTENCE: {"exists": True},
        aspects.PLACEMENT: {"domain": domain, "epoch": 1},
        aspects.NODE_SPEC: {},
        aspects.LIFECYCLE: {"phase": active.phase, "state": active.state},
        aspects.LINK_STATE: {"mode": "CONNECTIVITY_MODE_LIVE", "since": now},
        aspects.ACTUAL_STATE: {"components": components, "runtime": runtime},
        aspects.INVENTORY: {
            "observe_time": {"seconds": 1 + number},
            "blobs": [{"name": "sbom", "digest": sha256_digest(HOST), "size_bytes": len(HOST)}],
        },
    }
    enrollment = aspects.ENROLLMENT.message(
        stage=f"ENROLLMENT_STAGE_{'ISSUED' if number else 'PENDING'}",
        request_time=now,
        expire_time={"seconds": now["seconds"] + 3600},
    )
    if number == 1:
        enrollment.tpm.case = tpm_pb2.TPM_CASE_CLEARED
    proposal.write(domain, f"enrollments/n{number}", aspects.ENROLLMENT, enrollment, principal="user:a")
    for aspect, fields in records.items():
        proposal.write(domain, f"nodes/n{number}", aspect, aspect.message(**fields), principal="user:a")
