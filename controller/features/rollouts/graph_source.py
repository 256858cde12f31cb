"""Classifies the nodes of a subtree for the graph's view of a rollout.

Rollout records would not do: they omit domains that have not reported yet, and say nothing about individual nodes.
"""

import numpy as np

from controller.features.rollouts.access import takes_part
from controller.features.rollouts.counts import ACTIVE, NODE_STATES
from controller.features.rollouts.nodes import RolloutNodes
from controller.features.rollouts.rollout import read_rollout
from controller.features.rollouts.status import parse_domain_rollout_name
from controller.features.rollouts.waves import is_reachable
from controller.readmodel.row_groups import Rows
from controller.readmodel.snapshot import Snapshot
from controller.replica.node_rules import get_current_freshness
from controller.replica.replica import Replica
from federation.errors import InvalidWrite


async def classify_nodes(replica: Replica, name: str, domain: str) -> dict[str, Rows] | None:
    """Implements `RolloutSource.classify_nodes`. The caller must be allowed to read `domain`."""
    try:
        nodes = await _load_classifier(replica, name, domain)
    except InvalidWrite:  # The name is malformed, or a filter is from a newer version of Souverix.
        return None
    if nodes is None:
        return None
    columns, domains = replica.nodes.columns, replica.nodes.tree.subtree(nodes.rollout.domain_rollout.domain)
    snapshot = Snapshot.from_freshness(columns, get_current_freshness(replica), domains)
    selection = nodes.classify(snapshot, np.flatnonzero(columns.in_domains(set(domains))))
    is_deferred = selection.in_state("ready") & ~is_reachable(snapshot, selection.rows)
    is_deferred |= selection.in_state(*ACTIVE) & snapshot.column("unknown", selection.rows)
    states = np.where(is_deferred, NODE_STATES.index("deferred"), selection.states)
    return {
        NODE_STATES[state]: selection.rows[states == state] for state in np.flatnonzero(np.bincount(states)).tolist()
    }


async def _load_classifier(replica: Replica, name: str, domain: str) -> RolloutNodes | None:
    """Returns the classifier for the part of a staged rollout that lies within `domain`, or None if there is none."""
    domain_rollout, tree = parse_domain_rollout_name(name), replica.state.authority
    if not tree.is_within(domain_rollout.domain, domain):
        domain_rollout = domain_rollout._replace(domain=domain)
    if not (tree.is_within(domain_rollout.domain, domain_rollout.owner) and await takes_part(replica, domain_rollout)):
        return None
    rollout = read_rollout(replica.state, domain_rollout)
    return RolloutNodes(replica.state, rollout) if rollout and rollout.is_staged else None
