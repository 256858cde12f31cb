"""Predicts which nodes would restart after an import, with the same sampling and comparison as a policy's plan."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Collection
from functools import cache, partial
from typing import Final

from controller.features.policies.effects import MAX_READING_S, MAX_THOROUGH_SAMPLES, MAX_WARNINGS
from controller.features.policies.restarts import FindPayload, RestartPlan
from controller.features.policies.risks import NodeUpdate
from controller.features.policies.sampling import NodeSampler
from controller.features.rollouts.plan import list_observed_domains
from controller.fleet.assignment.assigned import AssignedNode, Assignments
from controller.fleet.desired.effective import EffectiveState, get_policies_at_revisions
from controller.fleet.revisions.history import read_policy_history
from controller.fleet.rollouts.gates import find_site_revision
from controller.fleet.twin.node import find_node
from controller.replica.replica import Replica
from controller.sync.bundle.resources import Resource
from federation.state.state import FederationState
from souverix.formatting import format_count
from souverix.v1 import controller_pb2

#: The collections that a node's spec depends on.
_SPEC_COLLECTIONS: Final = frozenset({"policies", "artifacts", "releases", "domains", "nodes"})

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
    if _SPEC_COLLECTIONS.isdisjoint(resource.collection for resource in changed):
        return
    before, nodes, domain = replica.state, replica.nodes, replica.config.controller.domain
    policies = [resource for resource in changed if resource.collection == "policies"]
    histories = [read_policy_history(after, policy.domain, policy.id) for policy in policies]
    await nodes.catch_up()
    changed_ids = [resource.id for resource in changed if resource.collection == "nodes"]
    sampler = NodeSampler(before, nodes, domain, changed_ids)
    revisions = get_policies_at_revisions(
        (history, revision) for history in histories for revision in history.revisions
    )
    groups = await sampler.sample_groups(revisions, MAX_THOROUGH_SAMPLES)

    # A new release can unblock the rollout of a policy that did not change.
    has_releases = any(resource.collection == "artifacts" for resource in changed)
    names = None if has_releases else {policy.name for policy in policies}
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
        update = NodeUpdate(
            node,
            old_node.effective,
            _merge_targets(node, names),
            lambda _: True,  # Warnings name only the releases that the node inherits.
            previous_supply_policy=old_node.assignments.supply_policy,
        )
        plan.add(node, update, rows)
        warnings.update(dict.fromkeys(update.warnings(), len(rows)))

    restarts = await plan.predict(find_payload)
    preview.restarts.extend(restarts[:MAX_RESTARTS])
    for warning, count in warnings.most_common(MAX_WARNINGS):
        preview.warnings.append(f"{format_count(count, 'node')}: {warning}")
    if (omitted_count := len(warnings) - MAX_WARNINGS) > 0:
        preview.warnings.append(f"{format_count(omitted_count, 'more warning')} omitted")
    if len(restarts) > MAX_RESTARTS:
        preview.warnings.append("further components would restart, but are not listed")
    if unexamined_count:
        nodes_text = format_count(unexamined_count, "unexamined node")
        preview.warnings.append(f"{nodes_text} may also restart")


def _merge_targets(node: AssignedNode, policies: Collection[str] | None) -> EffectiveState:
    """Returns a node's state once the rollouts of `policies`, or of all policies if None, have reached it."""
    pins = {}
    for name, history in node.assignments.staged.items():
        pins[name] = node.pinned_revision(name)
        pinned = node.assignments.revision(name, pins[name])
        if (policies is not None and name not in policies) or (
            pinned and history.is_ahead_of_target(pinned)
        ):
            continue
        if target := find_site_revision(history).revision:
            pins[name] = target.id
    return node.assignments.merge(node.declaration, pins)
