"""Which flags of its autonomy a controller that is cut off needs for a change (docs/decisions/0124).

The option `write` of an aspect names the flags that every change needs. For some aspects, they depend on what changes.
The flags go by the effect: what can only protect the fleet needs none, and whatever brings a
node under another version needs the one for versions.
"""

from __future__ import annotations

import copy
from collections.abc import Callable
from typing import Final

from controller.fleet.desired.software import (
    added_releases,
    declared_releases,
    may_change_versions,
    written_policies_on_path,
)
from controller.fleet.facts import exists
from controller.fleet.lifecycle.stages import LifecycleStage, get_lifecycle_stage
from controller.fleet.revisions.history import PolicyHistory
from controller.fleet.supply.admitted_content import specifies_software
from controller.replica.node_rules import (
    OPERATE,
    POLICIES,
    VERSIONS,
    Permissions,
    check_autonomy,
)
from controller.rpc.rules.change import FactChange
from controller.rpc.rules.checks import differs_except
from controller.rpc.rules.revision_checks import history_before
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


def permissions_to_run(action: command_pb2.Action) -> Permissions:
    """Returns the flags that a command or job needs. Applying the desired state needs none: it decides nothing."""
    apply = action.apply_config
    configures = apply.policy or any(
        each.HasField("document") for each in apply.components.values()
    )
    return (POLICIES if configures else ()) + _versions_if(specifies_software(action))


def permissions_to_roll_out(history: PolicyHistory) -> Permissions:
    """Returns the flags that are needed to approve, resume, retry or otherwise advance the rollout of a policy."""
    return POLICIES + _versions_if(any(declared_releases(each.spec) for each in history.revisions))


def _versions_if(is_changed: bool) -> Permissions:
    return VERSIONS if is_changed else ()


def _sets_versions(change: FactChange) -> bool:
    declared = declared_releases(change.old) if change.old is not None else frozenset()
    return change.new is not None and declared_releases(change.new) != declared


def _of_policy(change: FactChange[policy_pb2.PolicySpec]) -> Permissions:
    """Besides a new version, an edit can uncover another policy's version, or restart a stopped rollout of one."""
    old, new = (
        written_policies_on_path(facts, change.key.domain)
        for facts in (change.before, change.after)
    )
    history = history_before(change)
    stable = declared_releases(history.stable.spec) if history.stable else frozenset()
    is_pending = change.new is not None and not declared_releases(change.new) <= stable
    return POLICIES + _versions_if(
        _sets_versions(change) or is_pending or may_change_versions(old, new)
    )


def _of_desired_state(change: FactChange[node_pb2.DesiredState]) -> Permissions:
    """Any field except a component's version needs the flag for policies."""
    sets_others = change.new is not None and _without_versions(change.old) != _without_versions(
        change.new
    )
    return _versions_if(_sets_versions(change)) + (POLICIES if sets_others else ())


def _without_versions(override: node_pb2.DesiredState | None) -> node_pb2.DesiredState:
    result = copy.deepcopy(override or node_pb2.DesiredState())
    for name in list(result.components):
        result.components[name].ClearField("target_version")
        if not result.components[name].ListFields():
            del result.components[name]
    return result


def _of_baseline(change: FactChange[attestation_pb2.AttestationBaseline]) -> Permissions:
    """Accepting measurements needs the flag for policies; giving up a key does not."""
    return POLICIES if change.written.public_key or differs_except("public_key", change) else ()


def _of_software(change: FactChange, target: str = "") -> Permissions:
    """Other tags, another policy or another domain (`target`) can bring a node under another version."""
    domain, subject, _ = change.key
    if change.new is None or not exists(change.before, domain, subject):
        return ()
    return _versions_if(
        bool(added_releases(change.before, change.after, subject, domain, target or domain))
    )


def _of_lifecycle(change: FactChange[lifecycle_pb2.LifecycleState]) -> Permissions:
    return () if get_lifecycle_stage(change.new) is LifecycleStage.QUARANTINED else OPERATE


def _of_binding(change: FactChange[access_pb2.RoleBindingSpec]) -> Permissions:
    old, new = change.old, change.new
    only_revokes = new is None or (
        old is not None and new.role == old.role and set(new.members) <= set(old.members)
    )
    return () if only_revokes else POLICIES


def _of_join_token(change: FactChange[facts_pb2.JoinTokenRecord]) -> Permissions:
    """Choosing the attributes of new nodes needs autonomy. Other tokens, and revocations, do not."""
    return OPERATE if change.old is None and change.written.spec.HasField("node_spec") else ()


#: Replaces the declared flags of some aspects.
_NEEDS: Final[dict[Aspect, Needs]] = {
    aspects.ATTESTATION_BASELINE: _of_baseline,
    aspects.POLICY: _of_policy,
    aspects.DESIRED_STATE: lambda change: _of_desired_state(change) + _of_software(change),
    aspects.NODE_SPEC: lambda change: OPERATE + _of_software(change),
    aspects.PLACEMENT: lambda change: OPERATE + _of_software(change, change.written.domain),
    aspects.LIFECYCLE: _of_lifecycle,
    aspects.ROLE_BINDING: _of_binding,
    aspects.ENDORSEMENT_KEY: lambda change: () if change.new is None else POLICIES,
    aspects.TPM_MANUFACTURER: lambda change: () if change.new is None else POLICIES,
    aspects.JOIN_TOKEN: _of_join_token,
    aspects.COMMAND: lambda change: permissions_to_run(change.written.action),
    aspects.JOB: lambda change: permissions_to_run(change.new.action) if change.new else (),
}
