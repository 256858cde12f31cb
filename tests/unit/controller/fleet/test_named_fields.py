"""Which contested fields an update names, so that repeating their values closes their conflict."""

from typing import Any

import pytest

from controller.fleet.named_fields import find_named_conflicts
from federation.events.aspects import NODE_SPEC
from federation.events.identifiers import Key
from souverix.v1 import node_pb2
from tests.support.fakes.memory_controller import child_controller, root_controller

KEY = Key("zone", "nodes/n1", NODE_SPEC)
LABELS = {"app": "root", "app.tier": "root"}
APP, TIER, REGION = ("labels", "app"), ("labels", "app.tier"), ("region",)
CURRENT = {"labels": LABELS, "region": "root", "tags": ["a", "b"]}


def find_named(body: dict[str, Any], request: Any) -> list[tuple[str, ...]]:
    """Returns the named conflicts of a write, after both sides have set the region and two labels."""
    root = root_controller()
    zone = child_controller(root, "zone-control", "zone")
    root.may_stamp = zone.may_stamp = True
    root.receive_from(zone)
    overruled = node_pb2.NodeSpec(labels=dict.fromkeys(LABELS, "zone"), region="zone", tags=["a", "b"])
    zone.submit(lambda proposal: proposal.write(*KEY, overruled, principal="user:a"))
    root.now_ms += 1000
    root.submit(lambda proposal: proposal.write(*KEY, node_pb2.NodeSpec(**CURRENT), principal="user:b"))
    root.receive_from(zone)
    assert KEY.read(root.state) == node_pb2.NodeSpec(**CURRENT)
    return root.submit(lambda proposal: find_named_conflicts(proposal, KEY, node_pb2.NodeSpec(**body), request))


@pytest.mark.parametrize(
    ("mask", "changes", "expected"),
    [
        (["spec.region"], {}, [REGION]),
        (["spec.labels"], {}, [APP, TIER]),
        (["spec.zone"], {}, []),
        (["desired_state"], {}, []),
        (["spec"], {}, [APP, TIER, REGION]),
        (["*"], {}, [APP, TIER, REGION]),
        (["spec"], {"zone": "north"}, []),
        (["spec"], {"tags": ["b", "a"]}, []),
        (["spec.labels", "spec.region"], {"labels": LABELS | {"rack": "r1"}}, [REGION]),
    ],
)
def test_a_mask_path_names_its_fields_unless_one_of_them_changes(
    mask: list[str], changes: dict, expected: list
) -> None:
    assert find_named(CURRENT | changes, node_pb2.UpdateNodeRequest(update_mask={"paths": mask})) == expected


@pytest.mark.parametrize(
    ("named_fields", "expected"),
    [
        (["spec.labels.app"], [APP]),
        (['spec.labels."app.tier"'], [TIER]),
        (["spec.labels"], [APP, TIER]),
        (["spec.labels.rack", "desired_state.region"], []),
    ],
)
def test_named_fields_replace_the_mask(named_fields: list[str], expected: list) -> None:
    request = node_pb2.UpdateNodeRequest(update_mask={"paths": ["spec"]}, named_fields=named_fields)
    assert find_named(CURRENT, request) == expected


def test_without_a_mask_the_populated_fields_are_named_unless_one_changes() -> None:
    request = node_pb2.UpdateNodeRequest(node={"spec": {"region": "root"}})
    assert find_named(CURRENT, request) == [REGION]
    request.node.spec.zone = "north"
    assert find_named(CURRENT | {"zone": "north"}, request) == []


def test_only_an_update_names_fields() -> None:
    assert find_named(CURRENT, node_pb2.TransitionNodeRequest(name="nodes/n1")) == []
