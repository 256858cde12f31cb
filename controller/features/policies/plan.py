"""Plans the rollout of a staged policy: its waves, its duration, and what would stop it."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

import numpy as np

from controller.features.policies.risks import listed
from controller.features.rollouts.verdict import name_of, why_not_next
from controller.features.rollouts.waves import Rows, Waves, can_start
from controller.fleet.desired.change_rules import levels_above
from controller.fleet.revisions.approvals import approval_domains
from controller.fleet.revisions.edits import is_same_revision
from controller.fleet.revisions.history import PolicyHistory
from controller.fleet.rollout.strategy import budget_of, limits_of
from controller.readmodel.filter import reads_inventory
from controller.readmodel.snapshot import Snapshot
from federation.state.data_policy import OBSERVATIONS, restricting_domain
from federation.state.state import State
from souverix.v1.plan_pb2 import RolloutPlan
from souverix.v1.policy_pb2 import PolicySpec
from souverix.v1.rollout_pb2 import RolloutStrategy, RolloutWaveCounts


def plan_rollout(
    state: State,
    snapshot: Snapshot,
    name: str,
    strategy: RolloutStrategy,
    updated: Mapping[str, Sequence[Rows]],
) -> tuple[RolloutPlan, list[str]]:
    """Returns the plan for a new revision of the policy `name`, and the obstacles to its rollout.

    `updated` has the groups of nodes that the revision would update, by domain.
    """
    plan, obstacles, owner = RolloutPlan(), list[str](), name.split("/")[1]
    by_domain = {
        each: np.concatenate(updated[each])
        for each in state.authority.subtree_of(owner)
        if each in updated
    }
    if not by_domain:
        return plan, obstacles
    masks = []
    for domain, rows in by_domain.items():
        masks.append(
            mask := can_start(snapshot, rows, strategy, owner, levels_above(state, domain))
        )
        plan.domains.add(name=domain, ready=int(mask.sum()), deferred=int((~mask).sum()))
    rows, is_ready = np.concatenate(list(by_domain.values())), np.concatenate(masks)
    waves = Waves(name, strategy).of(snapshot, rows)
    if not is_ready.any():
        obstacles.append("no node can be updated now, so the rollout would wait for a canary")
    elif not is_ready[waves == 0].any():
        waves[is_ready.argmax()] = 0  # The rollout adds a canary by name.

    node_times_s = snapshot.column("usual_update_s", rows) + limits_of(strategy).soak_ms / 1000
    domains, duration_s = snapshot.column("domain", rows), 0.0
    for index, wave in enumerate([*strategy.waves, None]):
        in_wave = waves == index
        count, ready = int(in_wave.sum()), int(is_ready[in_wave].sum())
        plan.waves.add(name=wave.name if wave else "", ready=ready, deferred=count - ready)
        if count:
            duration_s += float(node_times_s[in_wave].sum()) / min(budget_of(strategy), count)
        if wave:
            at_best = RolloutWaveCounts(
                succeeded=count, succeeded_domains=len(np.unique(domains[in_wave]))
            )
            if missing := why_not_next(wave, at_best):
                obstacles.append(f"{name_of(wave, index)} would stop with {missing}")
    plan.estimated_duration.FromSeconds(round(duration_s))
    return plan, obstacles


def revision_obstacles(
    state: State, history: PolicyHistory, spec: PolicySpec | None
) -> Iterator[str]:
    """Yields what a user would still have to do after an edit, or after a deletion if `spec` is None."""
    last, latest = history.last_spec, history.latest
    if spec and history.spec and is_same_revision(spec, last):
        if latest and latest.is_paused:
            status = "aborted" if latest.is_aborted else "paused"
            yield f"the edit creates no revision, and revision {latest.id} remains {status}"
        if spec.strategy == last.strategy:
            return
    if last.strategy.needs_approval or (spec and spec.strategy.needs_approval):
        yield "the strategy requires another user's approval"
    for domain in approval_domains(state, history.owner):
        yield f"domain {domain} requires another user's approval"


def filter_warnings(state: State, owner: str, strategy: RolloutStrategy) -> Iterator[str]:
    """Yields a warning if a strategy's filters read values that a subdomain does not share with `owner`."""
    filters = (strategy.condition, *(wave.node_filter for wave in strategy.waves))
    domains = state.authority.subtree_of(owner) if any(map(reads_inventory, filters)) else []
    if private := {restricting_domain(state, OBSERVATIONS, each, owner) for each in domains} - {""}:
        yield (
            f"a filter on firmware, reported_model or reported_serial matches no node in {listed(sorted(private))}, "
            "where a data policy keeps these values; create a policy there"
        )
