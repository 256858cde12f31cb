"""Tests that a root does not visit each of its nodes at a restart, failover, reconnect or policy edit."""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from controller.fleet.lifecycle.stages import LifecycleStage
from controller.fleet.revisions.edits import write_policy
from controller.readmodel import live_columns
from controller.readmodel.columns import NodeColumns
from controller.readmodel.store.store import Store
from federation.events import aspects
from federation.events.identifiers import Aspect, Key
from federation.state.state import FederationState
from federation.writes.proposal import Proposal
from souverix.trust.documents import sha256_digest
from souverix.v1 import attention_pb2, policy_pb2, tpm_pb2
from tests.components import running_app
from tests.federation_fixture import ROOT
from tests.unit.controller.features.supply.sboms.running import HOST
from tests.unit.controller.harness import Controller
from tests.unit.controller.linked_federation import Tree, tree_in

NODE_COUNT = 120

#: Allows for spot checks, group examples, and one node of each group.
MAX_VISITED = 20


class Visits:
    """Records the nodes and enrollments that one replica reads from its store, or enumerates by name."""

    def __init__(self, patch: pytest.MonkeyPatch, controller: Controller) -> None:
        self.controller = controller
        self._visits: list[tuple[object, str]] = []
        for method in ("load", "peek", "transitions", "links"):
            patch.setattr(Store, method, self._record_argument(getattr(Store, method)))
        for cls, method in ((NodeColumns, "subjects"), (FederationState, "iter_subjects")):
            patch.setattr(cls, method, self._record_results(getattr(cls, method)))

    async def count(self) -> int:
        """Lets background work and timers run, and returns the number of nodes visited since the last call."""
        await self.controller.clock.advance(seconds=65)
        replica = self.controller.replica
        owners = {id(replica.store), id(replica.state), id(replica.nodes.columns)}
        subjects = {subject for owner, subject in self._visits if id(owner) in owners}
        self._visits.clear()
        return sum(subject.startswith(("nodes/", "enrollments/")) for subject in subjects)

    def _record_argument(self, method: Callable[..., Any]) -> Callable[..., Any]:
        def record(store: Store, domain: str, subjects: Iterable[str]) -> Any:
            names = [subjects] if isinstance(subjects, str) else subjects
            self._visits += ((store, name) for name in names)
            return method(store, domain, subjects)

        return record

    def _record_results(self, method: Callable[..., Iterator[str]]) -> Callable[..., Iterator[str]]:
        def record(owner: object, *arguments: object) -> Iterator[str]:
            for subject in method(owner, *arguments):
                self._visits.append((owner, subject))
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
    proposal.write(
        domain, f"enrollments/n{number}", aspects.ENROLLMENT, enrollment, principal="user:a"
    )
    for aspect, fields in records.items():
        proposal.write(
            domain, f"nodes/n{number}", aspect, aspect.message(**fields), principal="user:a"
        )


async def put_policy(root: Controller, **fields: Any) -> None:
    spec = policy_pb2.PolicySpec(**fields)
    spec.value_limits.add(value="app.free_pct", min=20)
    await root.submit(lambda p: write_policy(p, ROOT, "fleet", spec, principal="user:a"))


async def count_nodes(root: Controller, kind: attention_pb2.AttentionKind) -> int:
    reply = await root.stub.ListAttentionItems(
        attention_pb2.ListAttentionItemsRequest(kinds=[kind])
    )
    return sum(item.node_count for item in reply.items)


@pytest.fixture
async def tree(tmp_path: Path) -> AsyncIterator[Tree]:
    async with tree_in(tmp_path) as controllers:
        yield controllers


@pytest.mark.parametrize("master", ["", "global-control"], ids=["zone-decides", "root-decides"])
async def test_root_visits_few_nodes(
    tree: Tree, monkeypatch: pytest.MonkeyPatch, master: str
) -> None:
    monkeypatch.setattr(live_columns, "SPOT_CHECK_ROWS", 4)
    root, zone = tree.add(ROOT), tree.add("zone", ROOT, master=master)
    await tree.start()
    enforced = aspects.SUPPLY_POLICY.message(enforcement="ENFORCEMENT_MODE_ENFORCE")
    await root.write(Key(ROOT, f"domains/{ROOT}", aspects.SUPPLY_POLICY), enforced)
    await put_policy(root)
    await zone.host.blobs.put(sha256_digest(HOST), HOST, "zone")
    for number in range(NODE_COUNT):
        await zone.submit(partial(write_node, domain="zone", number=number))
    visits = Visits(monkeypatch, root)
    await visits.count()
    assert root.body("zone", "nodes/n1", aspects.NODE_SBOM)

    await root.stop()
    await root.start()
    assert await visits.count() <= MAX_VISITED, "restart"
    assert (
        await count_nodes(root, attention_pb2.ATTENTION_KIND_SUPPLY_CHAIN_VIOLATION) == NODE_COUNT
    )
    assert await count_nodes(root, attention_pb2.ATTENTION_KIND_ENROLLMENT_PENDING) == 1
    assert await count_nodes(root, attention_pb2.ATTENTION_KIND_TPM_CLEARED) == 1
    assert not any(root.state.table.get_if_hot("zone", f"nodes/n{n}") for n in range(NODE_COUNT))

    session = root.links.children[zone.name]
    session.abort(ConnectionResetError())
    assert await visits.count() <= MAX_VISITED, "reconnect"
    assert root.links.children[zone.name] is not session

    assert not await count_nodes(root, attention_pb2.ATTENTION_KIND_NODE_DRIFT)
    await put_policy(root, components={"app": {"configuration": {"port": 5060}}})
    assert await visits.count() <= MAX_VISITED, "policy edit"
    assert await count_nodes(root, attention_pb2.ATTENTION_KIND_NODE_DRIFT) == NODE_COUNT

    token = root.replica.journal().fencing_token
    await root.log.leases[-1].release()
    assert await visits.count() <= MAX_VISITED, "new leadership"
    assert root.replica.journal().fencing_token > token

    await zone.stop()
    assert await visits.count() <= MAX_VISITED, "disconnect"
