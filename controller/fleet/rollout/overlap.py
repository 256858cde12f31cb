"""Which later rollouts make an earlier one needless. A node that was away then gets only the newest target."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from controller.fleet.facts import Facts, exists, state_of
from controller.fleet.layers.attempts import owner_of
from controller.fleet.rollout.demands import Declaration, declaration_of, missing_approval
from controller.fleet.twin.documents import Keys, is_within, leaves
from controller.fleet.twin.domain_rules import path_to
from controller.fleet.twin.drift_waivers import CONFIGURATION_FIELD
from controller.fleet.twin.effective import declared_in
from federation.events.aspects import ROLLOUT
from souverix.v1 import node_pb2, rollout_pb2

#: Most later rollouts that count for one. The layers of the others still win, but a node may get both targets.
MAX_LATER: Final = 32


def rollouts_reaching(facts: Facts, domain: str) -> list[Declaration]:
    """Returns the rollouts that can begin nodes of a domain, the newest first. Paused ones count.

    So does a deleted or aborted undo of a whole rollout of another domain: it could not abort that, but has ended it.
    """
    active = []
    for owner in path_to(facts, domain):
        for subject in state_of(facts).subjects_of(owner, "rollouts"):
            spec = ROLLOUT.read(facts, owner, subject) or rollout_pb2.RolloutSpec()
            is_final = spec.undoes and not spec.node_filter and owner_of(spec.undoes) != owner
            if is_final or exists(facts, owner, subject):
                each = declaration_of(facts, owner, subject)
                has_ended = not is_final and each.is_aborted
                if not (has_ended or missing_approval(facts, each, domain)):
                    active.append(each)
    return sorted(active, key=lambda each: (each.rank, each.name), reverse=True)


def later_than(rollout: Declaration, reaching: Sequence[Declaration]) -> list[Declaration]:
    """Returns the rollouts that undo one, or set all that it sets. `reaching` is from `rollouts_reaching`."""
    later = [each for each in reaching if each.rank > rollout.rank]
    own = _paths_in(rollout.spec.target)

    def covers(other: Declaration) -> bool:
        theirs = _paths_in(other.spec.target)
        return bool(own) and all(any(is_within(path, each) for each in theirs) for path in own)

    undoing = [each for each in later if each.spec.undoes == rollout.name]
    return [*undoing, *filter(covers, later)][:MAX_LATER]


def _paths_in(target: node_pb2.DesiredState) -> list[Keys]:
    paths: list[Keys] = [("", "policy")] if target.policy else []
    merges = target.configuration_mode == node_pb2.CONFIGURATION_MODE_MERGE
    for field in declared_in(target):
        if merges and field.name == CONFIGURATION_FIELD:
            paths += leaves(field.holder_in(target).configuration, (field.component, field.name))
        else:
            paths.append((field.component, field.name))
    return paths
