"""Admission checks that reject writes which would unintentionally activate a currently overridden purge."""

from __future__ import annotations

from functools import partial

from controller.fleet.desired.effective import (
    PolicyAtRevision,
    StateDeclaration,
    effective_state,
    merge_policies,
    policies_on_path,
    sort_by_precedence,
)
from controller.fleet.desired.software import (
    describe_exposed_purge,
    stable_policies_on_path,
    written_policies_on_path,
)
from controller.fleet.facts import exists, resource_name
from controller.rpc.rules.change import RecordChange
from federation.errors import WrongState
from federation.events.aspects import DESIRED_STATE, PLACEMENT
from souverix.settings.applications import PURGED
from souverix.v1 import policy_pb2


def check_node(change: RecordChange) -> None:
    """Checks a change to a node's spec, desired state or placement. Raises `WrongState`."""
    domain, subject, aspect = change.key
    if change.new is None or not exists(change.before, domain, subject):
        return
    override = DESIRED_STATE.read(change.before, domain, subject)
    target = change.new.domain if aspect == PLACEMENT else domain
    for read in (policies_on_path, stable_policies_on_path):
        path_policies = change.memoize((read, domain), partial(read, change.before, domain))
        if any(_has_purge(policy.spec) for policy in path_policies) or (
            override is not None and _has_purge(override)
        ):
            old = effective_state(change.before, domain, subject, path_policies)
            new = effective_state(change.after, target, subject, read(change.after, target))
            if reason := describe_exposed_purge(
                old, new, [subject] if aspect == DESIRED_STATE else []
            ):
                raise WrongState(reason, subject=subject)


def check_policy(change: RecordChange[policy_pb2.PolicySpec]) -> None:
    """Checks a policy against every other policy on its path, assuming a node with the tags of both.

    Raises `WrongState`.
    """
    domain, subject, _ = change.key
    name = resource_name(domain, subject)
    after_edit = (
        [PolicyAtRevision(domain, subject.partition("/")[2], change.new)]
        if change.new is not None
        else []
    )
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
                            candidate
                            for candidate in (other, *variant)
                            if tags.issuperset(candidate.spec.tags)
                        )
                    )
                    for variant in (before_edit, after_edit)
                )
                if reason := describe_exposed_purge(old, new):
                    raise WrongState(reason, subject=name)


def _has_purge(level: StateDeclaration) -> bool:
    return any(component.updater == PURGED for component in level.components.values())
