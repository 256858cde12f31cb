"""Admission checks that reject writes which would unintentionally activate a currently overridden purge."""

from functools import partial

from controller.fleet.desired.effective import (
    PolicyAtRevision,
    StateDeclaration,
    effective_state,
    get_policies_on_path,
    list_declared_fields,
    merge_policies,
    sort_by_precedence,
)
from controller.fleet.desired.software import describe_exposed_purge, stable_policies_on_path, written_policies_on_path
from controller.fleet.drift_waivers import UPDATER_FIELD, VERSION_FIELD
from controller.fleet.revisions.history import read_policy_history
from controller.fleet.state_view import exists, get_resource_name
from controller.rpc.admission.change import RecordChange
from federation.errors import WrongState
from federation.events.aspects import DESIRED_STATE, PLACEMENT
from souverix.settings.applications import PURGED
from souverix.v1 import policy_pb2


def check_node(change: RecordChange) -> None:
    """Raises `WrongState` if a node change would let a previously overridden component purge take effect."""
    domain, subject, aspect = change.key
    if change.new is None or not exists(change.before, domain, subject):
        return
    override = DESIRED_STATE.read(change.before, domain, subject)
    target_domain = change.new.domain if aspect == PLACEMENT else domain
    for select_revisions in (get_policies_on_path, stable_policies_on_path):
        path_policies = change.memoize((select_revisions, domain), partial(select_revisions, change.before, domain))
        inherits_purge = change.memoize(
            (_any_has_purge, select_revisions, domain), partial(_any_has_purge, path_policies)
        )
        if inherits_purge or (override is not None and _has_purge(override)):
            old_state = effective_state(change.before, domain, subject, path_policies)
            new_state = effective_state(
                change.after, target_domain, subject, select_revisions(change.after, target_domain)
            )
            if reason := describe_exposed_purge(old_state, new_state, [subject] if aspect == DESIRED_STATE else []):
                raise WrongState(reason, subject=subject)


def check_policy(change: RecordChange[policy_pb2.PolicySpec]) -> None:
    """Raises `WrongState` if a policy edit would let a previously overridden component purge take effect.

    The edited policy is paired with each other policy that applies to the domain, assuming a node that matches both.
    """
    if not _may_expose_purge(change):
        return
    domain, subject, _ = change.key
    name = get_resource_name(domain, subject)
    after_edit = [PolicyAtRevision(domain, subject.partition("/")[2], change.new)] if change.new is not None else []
    # A purge in a stable revision stays in effect until the edit that removes it has been approved and rolled out.
    for path_policies in (
        written_policies_on_path(change.before, domain),
        stable_policies_on_path(change.before, domain),
    ):
        before_edit = [policy for policy in path_policies if policy.name == name]
        for other in (policy for policy in path_policies if policy.name != name):
            tags = {tag for policy in (other, *before_edit) for tag in policy.spec.tags}
            if any(_has_purge(policy.spec) for policy in (other, *before_edit)):
                old, new = (
                    merge_policies(
                        sort_by_precedence(
                            candidate for candidate in (other, *variant) if tags.issuperset(candidate.spec.tags)
                        )
                    )
                    for variant in (before_edit, after_edit)
                )
                if reason := describe_exposed_purge(old, new):
                    raise WrongState(reason, subject=name)


def _may_expose_purge(change: RecordChange[policy_pb2.PolicySpec]) -> bool:
    """Returns whether an edit can change the winning updater in a pair of policies, without reading other policies.

    Only an updater overrides a purge, so both policies of an affected pair declared an updater before the edit.
    """
    domain, subject, _ = change.key
    history = read_policy_history(change.before, domain, subject.partition("/")[2])
    stable_spec = history.get_effective_spec(history.stable) if history.stable else None
    return any(
        change.new is None or _get_updater_inputs(old) != _get_updater_inputs(change.new)
        for old in (change.key.read(change.before), stable_spec)
        if old is not None and any(component.updater for component in old.components.values())
    )


def _get_updater_inputs(spec: policy_pb2.PolicySpec) -> tuple[object, ...]:
    """Returns the parts of a policy that decide which updater wins. An enforced version suppresses removals."""
    fields = [field for field in list_declared_fields(spec) if field.name in (UPDATER_FIELD, VERSION_FIELD)]
    updaters = [spec.components[field.component].updater for field in fields]
    return fields, updaters, set(spec.tags), spec.priority, spec.enforced


def _any_has_purge(policies: list[PolicyAtRevision]) -> bool:
    return any(_has_purge(policy.spec) for policy in policies)


def _has_purge(spec: StateDeclaration) -> bool:
    return any(component.updater == PURGED for component in spec.components.values())
