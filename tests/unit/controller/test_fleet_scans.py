"""Tests that a root does not visit each of its nodes at a restart, failover, reconnect or policy edit."""

from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from controller.features.lifecycle.decommissioning import DecommissionReconciler
from controller.fleet.lifecycle.stages import LifecycleStage
from controller.readmodel import live_columns
from federation.events import aspects
from federation.events.identifiers import Key
from souverix.trust.documents import sha256_digest
from souverix.v1 import attention_pb2, policy_pb2
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.features.supply.sboms.sbom_steps import HOST
from tests.unit.controller.fleet_visits import Visits, write_node
from tests.unit.controller.harness import Controller
from tests.unit.controller.linked_federation import ControllerTree, run_controller_tree
from tools.lab.policies import write_policy

pytestmark = pytest.mark.federation

NODE_COUNT = 120

#: Allows for spot checks, group examples, and one node of each group.
MAX_VISITED = 20


async def put_policy(root: Controller, **fields: Any) -> None:
    spec = policy_pb2.PolicySpec(**fields)
    spec.value_limits.add(value="app.free_pct", min=20)
    await root.submit(lambda p: write_policy(p, ROOT, "fleet", spec, principal="user:a"))


async def count_nodes(root: Controller, kind: attention_pb2.AttentionKind) -> int:
    reply = await root.stub.ListAttentionItems(attention_pb2.ListAttentionItemsRequest(kinds=[kind]))
    return sum(item.node_count for item in reply.items)


@pytest.fixture
async def tree(tmp_path: Path) -> AsyncIterator[ControllerTree]:
    async with run_controller_tree(tmp_path) as controllers:
        yield controllers


@pytest.mark.parametrize("master", ["", "global-control"], ids=["zone-decides", "root-decides"])
async def test_root_visits_few_nodes(tree: ControllerTree, monkeypatch: pytest.MonkeyPatch, master: str) -> None:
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
    assert await count_nodes(root, attention_pb2.ATTENTION_KIND_SUPPLY_CHAIN_VIOLATION) == NODE_COUNT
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


async def test_only_the_master_of_record_checks_a_decommissioning_node(tree: ControllerTree) -> None:
    root, zone = tree.add(ROOT), tree.add("zone", ROOT)
    await tree.start()
    await zone.host.blobs.put(sha256_digest(HOST), HOST, "zone")
    await zone.submit(partial(write_node, domain="zone", number=2))
    await root.clock.advance(seconds=30)

    stage = LifecycleStage.DECOMMISSIONING_GRACEFUL
    lifecycle = aspects.LIFECYCLE.message(phase=stage.phase, state=stage.state)
    with patch.object(DecommissionReconciler, "reconcile", autospec=True, return_value=None) as spy:
        await zone.write(Key("zone", "nodes/n2", aspects.LIFECYCLE), lifecycle)
        await root.clock.advance(seconds=30)

    reconcilers = [call.args[0] for call in spy.call_args_list if call.args[1] == "nodes/n2"]
    assert root.body("zone", "nodes/n2", aspects.LIFECYCLE) == lifecycle
    assert {reconciler.controller_id for reconciler in reconcilers} == {zone.name}
