"""Refuses the writes that uncover an overruled purge: checks of `rules.py`."""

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
from controller.rpc.rules.change import FactChange
from federation.errors import WrongState
from federation.events.aspects import DESIRED_STATE, PLACEMENT
from souverix.settings.applications import PURGED
from souverix.v1 import policy_pb2


def check_node(change: FactChange) -> None:
    """Checks a node's description, its desired state, or its move. Raises `WrongState`."""
    domain, subject, aspect = change.key
    if change.new is None or not exists(change.before, domain, subject):
        return
    own = DESIRED_STATE.read(change.before, domain, subject)
    target = change.new.domain if aspect == PLACEMENT else domain
    for read in (policies_on_path, stable_policies_on_path):
        along = change.once((read, domain), partial(read, change.before, domain))
        if any(_purges(each.spec) for each in along) or (own is not None and _purges(own)):
            old = effective_state(change.before, domain, subject, along)
            new = effective_state(change.after, target, subject, read(change.after, target))
            if reason := describe_exposed_purge(
                old, new, [subject] if aspect == DESIRED_STATE else []
            ):
                raise WrongState(reason, subject=subject)


def check_policy(change: FactChange[policy_pb2.PolicySpec]) -> None:
    """Compares a policy with each other one on its path, for a node with the tags of both. Raises `WrongState`."""
    domain, subject, _ = change.key
    name = resource_name(domain, subject)
    edited = (
        [PolicyAtRevision(domain, subject.partition("/")[2], change.new)]
        if change.new is not None
        else []
    )
    # Nodes keep a purge in a stable revision until the edit that withdraws it has been approved and rolled out.
    for along in (
        written_policies_on_path(change.before, domain),
        stable_policies_on_path(change.before, domain),
    ):
        own = [each for each in along if each.name == name]
        for other in (each for each in along if each.name != name):
            tags = {tag for each in (other, *own) for tag in each.spec.tags}
            if any(_purges(each.spec) for each in (other, *own)):
                old, new = (
                    merge_policies(
                        sort_by_precedence(
                            e for e in (other, *mine) if tags.issuperset(e.spec.tags)
                        )
                    )
                    for mine in (own, edited)
                )
                if reason := describe_exposed_purge(old, new):
                    raise WrongState(reason, subject=name)


def _purges(level: StateDeclaration) -> bool:
    return any(each.updater == PURGED for each in level.components.values())
