"""Which flags of its autonomy a controller that is cut off needs for a change (docs/decisions/0124).

The option `write` of an aspect names the flags that every change needs. For some aspects, they depend on what changes.
The flags go by the effect: what can only protect the fleet needs none, and whatever brings a
node under another version needs the one for versions.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from controller.fleet.facts import Facts, exists
from controller.fleet.layers.ranks import VERSION_PATH
from controller.fleet.lifecycle.stages import Stage, stage_of
from controller.fleet.rollout.demands import declaration_of
from controller.fleet.supply.admitted_content import names_software
from controller.fleet.twin.drift_waivers import UPDATER_FIELD, VERSION_FIELD
from controller.fleet.twin.effective import policies_along
from controller.fleet.twin.software import Laid, may_change_versions, releases_in, releases_of
from controller.readmodel.node_samples import laid_below
from controller.replica.node_rules import (
    OPERATE,
    POLICIES,
    POLICIES_AND_VERSIONS,
    VERSIONS,
    Permissions,
    check_autonomy,
    permissions_to_declare,
)
from controller.rpc.facts.change import FactChange
from controller.rpc.facts.checks import differs_except
from controller.rpc.facts.rank_checks import raised_paths
from federation.events import aspects
from federation.events.identifiers import Aspect
from souverix.internal.v1 import facts_pb2
from souverix.v1 import (
    access_pb2,
    attestation_pb2,
    command_pb2,
    lifecycle_pb2,
    node_pb2,
    policy_pb2,
    rollout_pb2,
)

#: Returns the flags that a change needs.
Needs = Callable[[FactChange], Permissions]


def check_change(change: FactChange, declared: Permissions) -> None:
    """Checks a change whose aspect has `declared` these flags. Raises `AuthorityError` and `AutonomyLacking`."""
    context, aspect = change.context, change.key.aspect
    if not (context.unconfirmed or context.is_bound):
        return
    needs = _NEEDS.get(aspect)
    check_autonomy(context, needs(change) if needs else declared, change.key.domain)


def _versions_if(is_changed: bool) -> Permissions:
    return VERSIONS if is_changed else ()


def _sets_versions(change: FactChange) -> bool:
    declared = releases_in(change.old) if change.old is not None else frozenset()
    return change.new is not None and releases_in(change.new) != declared


def _renews_version(change: FactChange) -> bool:
    """A version that is set to the value it had can beat a layer."""
    return any(path[1] in (VERSION_FIELD, UPDATER_FIELD) for path in raised_paths(change))


def _laid(change: FactChange) -> Laid:
    return change.once(
        Laid, lambda: laid_below(change.key.domain, change.after.state, change.nodes)
    )


def _of_policy(change: FactChange[policy_pb2.PolicySpec]) -> Permissions:
    return POLICIES + _versions_if(
        _sets_versions(change)
        or (_renews_version(change) and _laid(change).lowest_rank is not None)
    )


def _of_desired_state(change: FactChange[node_pb2.DesiredState]) -> Permissions:
    """Any field but the node's own version needs the flag for policies."""
    sets_others = differs_except(VERSION_FIELD, change) or raised_paths(change) - {VERSION_PATH}
    versions = _versions_if(_sets_versions(change) or _renews_version(change))
    return versions + (POLICIES if sets_others else ())


def _of_baseline(change: FactChange[attestation_pb2.AttestationBaseline]) -> Permissions:
    """Accepting measurements needs the flag for policies; giving up a key does not."""
    return POLICIES if change.written.public_key or differs_except("public_key", change) else ()


def _of_policy_order(change: FactChange[policy_pb2.PolicySpec]) -> Permissions:
    """Other tags, another priority and a deletion can let the version of another policy count."""
    old, new = (policies_along(facts, change.key.domain) for facts in (change.before, change.after))
    return _versions_if(may_change_versions(old, new, _laid(change)))


def _of_software(change: FactChange, target: str = "") -> Permissions:
    """Other tags, another policy or another domain (`target`) can bring a node under another version."""
    domain, subject, _ = change.key
    if change.new is None or not exists(change.before, domain, subject):
        return ()
    before = releases_of(change.before, domain, subject)
    return _versions_if(bool(releases_of(change.after, target or domain, subject) - before))


def _of_lifecycle(change: FactChange[lifecycle_pb2.LifecycleState]) -> Permissions:
    return () if stage_of(change.new) is Stage.QUARANTINED else OPERATE


def _of_binding(change: FactChange[access_pb2.RoleBindingSpec]) -> Permissions:
    old, new = change.old, change.new
    only_revokes = new is None or (
        old is not None and new.role == old.role and set(new.members) <= set(old.members)
    )
    return () if only_revokes else POLICIES


def _of_join_token(change: FactChange[facts_pb2.JoinTokenRecord]) -> Permissions:
    """Choosing the attributes of new nodes needs autonomy. Other tokens, and revocations, do not."""
    return OPERATE if change.old is None and change.written.spec.HasField("node_spec") else ()


def _of_action(action: command_pb2.Action) -> Permissions:
    """Applying the desired state needs no flag: it carries out what was decided."""
    apply = action.apply_config
    parts: list[command_pb2.ApplyConfig | command_pb2.ApplyComponent]
    parts = [apply, *apply.components.values()]
    configures = apply.policy or any(part.HasField("document") for part in parts)
    return (POLICIES if configures else ()) + _versions_if(names_software(action))


def _of_rollout(facts: Facts, spec: rollout_pb2.RolloutSpec) -> Permissions:
    if spec.HasField("action"):
        return _of_action(spec.action)
    if spec.undoes:
        # To undo an undoing is to roll out again.
        _, owner, subject = spec.undoes.split("/", 2)
        return POLICIES_AND_VERSIONS if declaration_of(facts, owner, subject).spec.undoes else ()
    # A policy that nodes are brought under may have versions.
    return POLICIES_AND_VERSIONS if spec.target.policy else permissions_to_declare(spec.target)


def _of_rollout_edit(change: FactChange[rollout_pb2.RolloutSpec]) -> Permissions:
    return _of_rollout(change.after, change.new or change.old or rollout_pb2.RolloutSpec())


def _of_order(change: FactChange[facts_pb2.RolloutOrder]) -> Permissions:
    if change.written.action in (
        rollout_pb2.ROLLOUT_ACTION_PAUSE,
        rollout_pb2.ROLLOUT_ACTION_ABORT,
    ):
        return ()
    return _of_rollout(change.after, declaration_of(change.after, *change.key[:2]).spec)


#: Replaces the declared flags of some aspects.
_NEEDS: Final[dict[Aspect, Needs]] = {
    aspects.ATTESTATION_BASELINE: _of_baseline,
    aspects.POLICY: lambda change: _of_policy(change) + _of_policy_order(change),
    aspects.DESIRED_STATE: lambda change: _of_desired_state(change) + _of_software(change),
    aspects.NODE_SPEC: lambda change: OPERATE + _of_software(change),
    aspects.PLACEMENT: lambda change: OPERATE + _of_software(change, change.written.domain),
    aspects.LIFECYCLE: _of_lifecycle,
    aspects.ROLE_BINDING: _of_binding,
    aspects.ENDORSEMENT_KEY: lambda change: () if change.new is None else POLICIES,
    aspects.TPM_MAKER: lambda change: () if change.new is None else POLICIES,
    aspects.JOIN_TOKEN: _of_join_token,
    aspects.COMMAND: lambda change: _of_action(change.written.action),
    aspects.ROLLOUT: _of_rollout_edit,
    aspects.ROLLOUT_ORDER: _of_order,
}
