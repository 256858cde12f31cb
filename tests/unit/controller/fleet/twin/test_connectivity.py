"""How a node is connected, as a view composed from its facts."""

from __future__ import annotations

import pytest
from google.protobuf.message import Message

from controller.fleet.twin.connectivity import fill_present_link, fill_recorded_link
from controller.fleet.twin.freshness import Freshness
from federation.events.aspects import LINK_STATE
from federation.events.codec import Write
from federation.events.identifiers import Aspect, Key
from souverix.v1 import connectivity_pb2, node_pb2
from tests.federation_fixture import START_MS, MemoryController, root_controller

NODE = "nodes/n1"


def report(controller: MemoryController, aspect: Aspect, body: Message) -> None:
    controller.submit(lambda p: p.write("global", NODE, aspect, body, principal="user:a"))


def backlog(
    controller: MemoryController,
    desired: node_pb2.DesiredState | None,
    actual: node_pb2.ActualState | None,
) -> connectivity_pb2.SyncBacklog:
    link = connectivity_pb2.LinkState(mode=connectivity_pb2.CONNECTIVITY_MODE_LIVE)
    report(controller, LINK_STATE, link)
    state = controller.state
    written = state.winner(Key("global", NODE, LINK_STATE))
    assert written is not None
    node = node_pb2.Node(id="n1", domain="global", desired_state=desired, actual_state=actual)
    winners: dict[Aspect, Write] = {LINK_STATE: written}
    fill_recorded_link(node, winners)
    fill_present_link(node, Freshness(state, "global", START_MS))
    assert node.HasField("connectivity")
    return node.connectivity.sync_debt.backlog


def test_what_is_declared_and_not_in_force_waits() -> None:
    desired = node_pb2.DesiredState(target_version="v2", config_hash="c2", policy="p2")
    actual = node_pb2.ActualState(reported_version="v1", config_hash="c1", policy="p1")
    waiting = backlog(root_controller(), desired, actual)
    assert (waiting.version_updates, waiting.config_updates, waiting.policy_updates) == (1, 1, 1)


def test_what_is_in_force_does_not_wait() -> None:
    desired = node_pb2.DesiredState(target_version="v2", config_hash="c2", policy="p2")
    actual = node_pb2.ActualState(reported_version="v2", config_hash="c2", policy="p2")
    waiting = backlog(root_controller(), desired, actual)
    assert (waiting.version_updates, waiting.config_updates, waiting.policy_updates) == (0, 0, 0)


@pytest.mark.parametrize("actual", [None, node_pb2.ActualState(reported_version="v2")])
def test_a_policy_the_node_says_nothing_of_is_not_counted(
    actual: node_pb2.ActualState | None,
) -> None:
    desired = node_pb2.DesiredState(policy="p2")
    assert backlog(root_controller(), desired, actual).policy_updates == 0
