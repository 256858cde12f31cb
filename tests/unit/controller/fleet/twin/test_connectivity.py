"""What waits for a node."""

from __future__ import annotations

import pytest

from controller.fleet.twin.connectivity import fill_updates
from souverix.v1 import connectivity_pb2, node_pb2


def backlog(
    desired: node_pb2.DesiredState, actual: node_pb2.ActualState | None
) -> connectivity_pb2.SyncBacklog:
    waiting = connectivity_pb2.SyncBacklog()
    fill_updates(waiting, desired, actual or node_pb2.ActualState())
    return waiting


def test_what_is_declared_and_not_in_force_waits() -> None:
    desired = node_pb2.DesiredState(target_version="v2", config_hash="c2", policy="p2")
    actual = node_pb2.ActualState(reported_version="v1", config_hash="c1", policy="p1")
    waiting = backlog(desired, actual)
    assert (waiting.version_updates, waiting.config_updates, waiting.policy_updates) == (1, 1, 1)


def test_what_is_in_force_does_not_wait() -> None:
    desired = node_pb2.DesiredState(target_version="v2", config_hash="c2", policy="p2")
    actual = node_pb2.ActualState(reported_version="v2", config_hash="c2", policy="p2")
    waiting = backlog(desired, actual)
    assert (waiting.version_updates, waiting.config_updates, waiting.policy_updates) == (0, 0, 0)


@pytest.mark.parametrize("actual", [None, node_pb2.ActualState(reported_version="v2")])
def test_a_policy_the_node_says_nothing_of_is_not_counted(
    actual: node_pb2.ActualState | None,
) -> None:
    desired = node_pb2.DesiredState(policy="p2")
    assert backlog(desired, actual).policy_updates == 0
