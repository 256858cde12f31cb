"""Tests that each child's usage of its sync limits is persisted."""

import pytest

from controller.sync.child_budgets import FILE_NAME, ChildBudgets
from controller.sync.driver import monotonic_ms
from federation.events.aspects import DOMAIN_SPEC
from federation.events.identifiers import Key
from federation.sync.child_limits import DataCategory
from souverix.v1 import domain_pb2
from souverix.v1.child_limit_pb2 import ChildLimit
from tests.unit.controller.harness import Controller
from tests.unit.controller.linked_federation import ControllerTree


async def limit(controller: Controller, events: int) -> None:
    """Limits all children of a controller."""
    spec = domain_pb2.DomainSpec(child_limits=[ChildLimit(events_per_day=events)])
    key = Key(controller.domain, f"domains/{controller.domain}", DOMAIN_SPEC)
    await controller.replica.journal().submit(lambda p: p.write(*key, spec, principal="user:a"))


def budget_usage(budgets: ChildBudgets, child: str) -> dict[DataCategory, int]:
    """Returns how many events a child has used."""
    uses = budgets.for_child(child).usage(monotonic_ms())
    return {use.measure.data: round(use.used) for use in uses}


async def test_child_usage_survives_a_restart(tree: ControllerTree) -> None:
    tree.add("global")
    root = tree["global"]
    await root.start()
    await limit(root, 1000)
    root.links.budgets.for_child("zone-control").charge(DataCategory.REPORTS, 700, 0)
    await root.stop()
    await root.start()
    assert budget_usage(root.links.budgets, "zone-control") == {DataCategory.REPORTS: 700, DataCategory.RECORDS: 0}


@pytest.mark.parametrize("content", ["", "{}", "[]", '{"time_ms": 1, "children": {"c": [[9, 0, 1]]}}'])
async def test_corrupt_file_resets_usage(tree: ControllerTree, content: str) -> None:
    tree.add("global")
    root = tree["global"]
    await root.start()
    await limit(root, 1000)
    (root.config.controller.data_dir / FILE_NAME).write_text(content)
    assert budget_usage(ChildBudgets(root.replica), "c") == {DataCategory.REPORTS: 0, DataCategory.RECORDS: 0}
