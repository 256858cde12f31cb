"""Gives a declaration its configuration mode, if its writer names none (decision 145)."""

from __future__ import annotations

import copy
from typing import TypeVar

from souverix.v1 import node_pb2, policy_pb2, rollout_pb2

L = TypeVar("L", node_pb2.DesiredState, policy_pb2.PolicySpec)


def with_mode(new: L, old: L) -> L:
    """Returns a declaration as it is stored in place of `old`, which is empty for a creation. It changes neither.

    A first configuration merges. Later ones keep the mode. The mode goes with the last configuration.
    """
    mode = new.configuration_mode
    if not _configures(new):
        if mode and mode == old.configuration_mode and _configures(old):
            mode = node_pb2.CONFIGURATION_MODE_UNSPECIFIED
    elif not mode:
        mode = old.configuration_mode or node_pb2.CONFIGURATION_MODE_MERGE
    if mode != new.configuration_mode:
        new = copy.deepcopy(new)
        new.configuration_mode = mode
    return new


def with_target_mode(
    new: rollout_pb2.RolloutSpec, old: rollout_pb2.RolloutSpec
) -> rollout_pb2.RolloutSpec:
    """Like `with_mode`, for the target of a rollout."""
    if new.HasField("target"):
        new = copy.deepcopy(new)
        new.target.CopyFrom(with_mode(new.target, old.target))
    return new


def _configures(level: node_pb2.DesiredState | policy_pb2.PolicySpec) -> bool:
    return level.HasField("configuration") or any(
        each.HasField("configuration") for each in level.components.values()
    )
