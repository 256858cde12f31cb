"""Predicts which nodes would restart after an import, with the same sampling and comparison as a policy's plan."""

import asyncio
import time
from collections import Counter
from collections.abc import Collection
from functools import cache, partial
from typing import Final

from controller.features.peers.review.actions import predict_action_restarts
from controller.features.policies.effects import MAX_READING_S, MAX_THOROUGH_SAMPLES, MAX_WARNINGS
from controller.features.policies.policy_sets import PolicySet
from controller.features.policies.restarts import FindPayload, RestartPlan
from controller.features.policies.risks import NodeUpdate
from controller.features.policies.sampling import NodeSampler
from controller.features.rollouts.plan import list_observed_domains
from controller.fleet.assignment.assigned import AssignedNode, Assignments
from controller.fleet.assignment.membership import reassign_if_retagged
from controller.fleet.desired.effective import get_policies_at_revisions
from controller.fleet.revisions.history import read_policy_history
from controller.fleet.rollouts.preconditions import find_site_revision
from controller.fleet.twin.node import find_node
from controller.replica.replica import Replica
from controller.sync.bundle.resources import Resource
from federation.state.state import FederationState
from souverix.formatting import format_count
from souverix.v1 import controller_pb2, plan_pb2

#: The collections that can unblock the rollout of an unchanged policy, with a missing release or the end of a freeze.
_GATE_COLLECTIONS: Final = frozenset({"artifacts", "releases", "domains", "exceptions"})

#: The collections that a node's spec depends on.
_SPEC_COLLECTIONS: Final = _GATE_COLLECTIONS | {"policies", "nodes"}

#: Maximum number of entries in `ImportPreview.restarts`.
MAX_RESTARTS: Final = 200


async def predict_restarts(
    replica: Replica,
    after: FederationState,
    changed: Collection[Resource],
    find_payload: FindPayload,
    preview: controller_pb2.ImportPreview,
) -> None:
    """Adds the restarts that an import would cause to `preview`, with warnings about the updates.

    Args:
        replica: The importing replica, whose state is the state before the import.
        after: The state after the import.
        changed: The changed resources that can affect the replica's subtree.
        find_payload: Finds the release archives whose templates must be compared.
        preview: The preview to extend.
    """
    restarts: list[plan_pb2.PlannedRestart] = []
    if not _SPEC_COLLECTIONS.isdisjoint(resource.collection for resource in changed):
        restarts, warnings = await _predict_updates(replica, after, changed, find_payload)
        preview.warnings.extend(warnings)
    restarts += await predict_action_restarts(replica, after, changed)
    preview.restarts.extend(restarts[:MAX_RESTARTS])
    if len(restarts) > MAX_RESTARTS:
        preview.warnings.append("further components would restart, but are not listed")


async def _predict_updates(
    replica: Replica, after: FederationState, changed: Collection[Resource], find_payload: FindPayload
) -> tuple[list[plan_pb2.PlannedRestart], list[str]]:
    """Returns the restarts that follow from changes to the nodes' specs, and warnings about those changes."""
    before, nodes, domain = replica.state, replica.nodes, replica.config.controller.domain
    policies = [resource for resource in changed if resource.collection == "policies"]
    histories = [read_policy_history(after, policy.domain, policy.id) for policy in policies]
    await nodes.catch_up()
    changed_ids = {resource.id for resource in changed if resource.collection == "nodes"}
    sampler = NodeSampler(before, nodes, domain, changed_ids)
    revisions = get_policies_at_revisions(
        (history, revision) for history in histories for revision in history.revisions
    )
    groups = await sampler.sample_groups([PolicySet(revisions)], MAX_THOROUGH_SAMPLES)

    unblocks_rollouts = any(resource.collection in _GATE_COLLECTIONS for resource in changed)
    names = {policy.name for policy in policies}
    get_before, get_after = (cache(partial(Assignments, state)) for state in (before, after))
    observed_domains = list_observed_domains(after, domain)
    plan = RestartPlan(after, nodes.columns, MAX_THOROUGH_SAMPLES, observed_domains)
    warnings: Counter[str] = Counter()
    unexamined_count, deadline_s = len(sampler.rows), time.monotonic() + MAX_READING_S
    for rows in groups:
        await asyncio.sleep(0)
        if time.monotonic() >= deadline_s:
            break
        unexamined_count -= len(rows)
        [subject] = nodes.columns.subjects(rows[:1])
        old, new = find_node(before, subject), find_node(after, subject)
        if not (old and new and after.authority.is_within(new.placement.domain, domain)):
            continue
        old_node = get_before(old.placement.domain).read_node(subject)
        node = get_after(new.placement.domain).read_node(subject)
        reassign_if_retagged(node)
        # A node with new tags can be selected by a policy that did not change.
        has_all_policies = unblocks_rollouts or subject.partition("/")[2] in changed_ids
        targets = _find_targets(node, node.assignments.staged if has_all_policies else names)
        pins = {name: node.pinned_revision(name) for name in node.assignments.staged} | targets
        update = NodeUpdate(
            node,
            old_node.effective,
            node.assignments.merge(node.declaration, pins),
            lambda _: True,  # Warnings name only the releases that the node inherits.
            previous_supply_policy=old_node.assignments.supply_policy,
            redelivered={
                component.name
                for name, revision in targets.items()
                for component in node.find_components_to_update(name, revision)
            },
        )
        plan.add(node, update, rows)
        plan.add_installations(node, update, rows)
        for warning, warned_rows in update.find_warnings(after, nodes.columns, rows).items():
            warnings[warning] += len(warned_rows)

    lines = [f"{format_count(count, 'node')}: {warning}" for warning, count in warnings.most_common(MAX_WARNINGS)]
    if (omitted_count := len(warnings) - MAX_WARNINGS) > 0:
        lines.append(f"{format_count(omitted_count, 'more warning')} omitted")
    if unexamined_count:
        lines.append(f"{format_count(unexamined_count, 'unexamined node')} may also restart")
    return await plan.predict(find_payload), lines


def _find_targets(node: AssignedNode, policies: Collection[str]) -> dict[str, str]:
    """Returns the revision to which each of `policies` would move a node, omitting the policies that would not."""
    return {
        name: target.id
        for name, history in node.assignments.staged.items()
        if name in policies and not node.holds_target(name) and (target := find_site_revision(history).revision)
    }
