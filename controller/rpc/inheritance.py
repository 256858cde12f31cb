"""Decides what a caller without a role in a policy's domain may read of the policy.

A subtree *inherits* an ancestor's policy if the policy has no tags, or if its tags select a node in the subtree. Other
policies stay hidden, because they configure only the nodes of other domains.
"""

from collections.abc import Iterable

import numpy as np

from controller.replica.replica import Replica
from souverix.v1.policy_pb2 import PolicySpec
from souverix.v1.rollout_pb2 import RolloutStrategy


def is_inherited(replica: Replica, spec: PolicySpec, roots: Iterable[str]) -> bool:
    """Returns whether any of the subtrees at `roots` inherits an ancestor's policy or revision with this spec."""
    tree, columns = replica.state.authority, replica.nodes.columns
    domains = {domain for root in roots for domain in tree.list_subtree(root)}
    if not (domains and spec.tags):
        return bool(domains)
    codes = np.unique(columns.column("tags", np.flatnonzero(columns.in_domains(domains))))
    node_tags, required_tags = columns.values["tags"].values, set(spec.tags)
    return any(required_tags.issubset(node_tags[code]) for code in codes.tolist())


def remove_filters(strategy: RolloutStrategy) -> None:
    """Removes the node filters from an ancestor's strategy, because they can name other domains and their nodes."""
    if strategy.condition:
        strategy.ClearField("condition")
    for wave in strategy.waves:
        wave.ClearField("node_filter")
