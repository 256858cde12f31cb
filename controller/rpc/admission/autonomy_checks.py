"""Determines which autonomy flags a disconnected controller needs to make a change.

An aspect's `write` option declares the default flags. For some aspects, the flags depend on the effect of the change,
so that no indirect write can bypass them. A change that can only protect the fleet, such as a quarantine, needs no
flag. Any change that gives a node a different software version needs the version flag.
"""

import copy
from collections.abc import Callable
from typing import Final

from controller.fleet.desired.software import (
    added_releases,
    get_declared_releases,
    may_change_versions,
    written_policies_on_path,
)
from controller.fleet.lifecycle.stages import LifecycleStage, get_lifecycle_stage
from controller.fleet.revisions.history import PolicyHistory
from controller.fleet.state_view import exists
from controller.replica.node_rules import OPERATE, POLICIES, VERSIONS, Permissions, check_autonomy
from controller.rpc.admission.change import RecordChange
from controller.rpc.admission.checks import differs_except
from controller.rpc.admission.revision_checks import history_before
from federation.events import aspects
from federation.events.identifiers import Aspect
from souverix.internal.v1 import records_pb2
from souverix.v1 import access_pb2, attestation_pb2, lifecycle_pb2, node_pb2, policy_pb2

#: A function that returns the autonomy flags required for a change.
FlagResolver = Callable[[RecordChange], Permissions]


def check_change(change: RecordChange, default_flags: Permissions) -> None:
    """Checks that the domain's autonomy flags allow a change while the controller is disconnected.

    `default_flags` are required unless the event type has its own resolver. Raises `AuthorityError` or
    `InsufficientAutonomy`.
    """
    context, aspect = change.context, change.key.aspect
    if not (context.unconfirmed or context.is_autonomy_restricted):
        return
    resolve_flags = _FLAG_RESOLVERS.get(aspect)
    check_autonomy(context, resolve_flags(change) if resolve_flags else default_flags, change.key.domain)


def permissions_to_roll_out(history: PolicyHistory) -> Permissions:
    """Returns the autonomy flags required to approve, resume, retry or otherwise advance a policy's rollout."""
    return POLICIES + _version_flag_if(any(get_declared_releases(revision.spec) for revision in history.revisions))


def _version_flag_if(is_changed: bool) -> Permissions:
    return VERSIONS if is_changed else ()


def _sets_versions(change: RecordChange) -> bool:
    old_releases = get_declared_releases(change.old) if change.old is not None else frozenset()
    return change.new is not None and get_declared_releases(change.new) != old_releases


def _flags_for_policy(change: RecordChange[policy_pb2.PolicySpec]) -> Permissions:
    """Returns the autonomy flags required to edit a policy.

    `can_deploy_versions` is required if the edit sets a version, lets another policy's version take effect, or may
    restart a stopped version rollout.
    """
    old_policies, new_policies = (
        written_policies_on_path(state_view, change.key.domain) for state_view in (change.before, change.after)
    )
    history = history_before(change)
    stable_releases = get_declared_releases(history.stable.spec) if history.stable else frozenset()
    has_pending_releases = change.new is not None and not get_declared_releases(change.new) <= stable_releases
    return POLICIES + _version_flag_if(
        _sets_versions(change) or has_pending_releases or may_change_versions(old_policies, new_policies)
    )


def _flags_for_desired_state(change: RecordChange[node_pb2.DesiredState]) -> Permissions:
    """Returns the autonomy flags required to edit a node's desired state."""
    changes_other_fields = change.new is not None and _without_versions(change.old) != _without_versions(change.new)
    return _version_flag_if(_sets_versions(change)) + (POLICIES if changes_other_fields else ())


def _without_versions(override: node_pb2.DesiredState | None) -> node_pb2.DesiredState:
    result = copy.deepcopy(override or node_pb2.DesiredState())
    for name in list(result.components):
        result.components[name].ClearField("target_version")
        if not result.components[name].ListFields():
            del result.components[name]
    return result


def _flags_for_baseline(change: RecordChange[attestation_pb2.AttestationBaseline]) -> Permissions:
    """Returns the autonomy flags required to change an attestation baseline. Removing its key requires none."""
    return POLICIES if change.new_value.public_key or differs_except("public_key", change) else ()


def _flags_for_software(change: RecordChange, target_domain: str = "") -> Permissions:
    """Returns `VERSIONS` if the change results in a different software version on the node.

    `target_domain` is the node's new domain if the change is a move.
    """
    domain, subject, _ = change.key
    if change.new is None or not exists(change.before, domain, subject):
        return ()
    return _version_flag_if(bool(added_releases(change.before, change.after, subject, domain, target_domain or domain)))


def _flags_for_lifecycle(change: RecordChange[lifecycle_pb2.LifecycleState]) -> Permissions:
    return () if get_lifecycle_stage(change.new) is LifecycleStage.QUARANTINED else OPERATE


def _flags_for_binding(change: RecordChange[access_pb2.RoleBindingSpec]) -> Permissions:
    old, new = change.old, change.new
    only_revokes = new is None or (old is not None and new.role == old.role and set(new.members) <= set(old.members))
    return () if only_revokes else POLICIES


def _flags_for_join_token(change: RecordChange[records_pb2.JoinTokenRecord]) -> Permissions:
    """Returns the autonomy flags required to write a join token.

    A flag is required only to create a token that presets node attributes.
    """
    return OPERATE if change.old is None and change.new_value.spec.HasField("node_spec") else ()


#: The aspects whose required flags are computed from the change instead of being declared.
_FLAG_RESOLVERS: Final[dict[Aspect, FlagResolver]] = {
    aspects.ATTESTATION_BASELINE: _flags_for_baseline,
    aspects.POLICY: _flags_for_policy,
    aspects.DESIRED_STATE: lambda change: _flags_for_desired_state(change) + _flags_for_software(change),
    aspects.NODE_SPEC: lambda change: OPERATE + _flags_for_software(change),
    aspects.PLACEMENT: lambda change: OPERATE + _flags_for_software(change, change.new_value.domain),
    aspects.LIFECYCLE: _flags_for_lifecycle,
    aspects.ROLE_BINDING: _flags_for_binding,
    aspects.ENDORSEMENT_KEY: lambda change: () if change.new is None else POLICIES,
    aspects.TPM_MANUFACTURER: lambda change: () if change.new is None else POLICIES,
    aspects.JOIN_TOKEN: _flags_for_join_token,
    # Like a command, a job changes no desired state. Its default flag only routes it to the master-of-record.
    aspects.JOB: lambda change: (),
}
