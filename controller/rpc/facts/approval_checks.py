"""Checks of `rules.py` for domains that demand approval: only an approved rollout changes their software.

So these checks refuse each other write that would. Rollouts wait by themselves: `controller/fleet/rollout/demands.py`.
A demand refuses no write above its domain: one zone could otherwise stop the updates of its siblings.
All checks raise `WrongState`.
"""

from __future__ import annotations

from collections.abc import Iterator

from controller.auth.roles import Role
from controller.fleet.facts import Facts, exists, resource_name, state_of
from controller.fleet.rollout.demands import Declaration, declaration_of
from controller.fleet.supply.admitted_content import names_software
from controller.fleet.supply.release_index import covers
from controller.fleet.twin.domain_rules import approval_domain_of, demanding_approval, path_to
from controller.fleet.twin.drift import DriftAnalyzer
from controller.fleet.twin.effective import (
    Level,
    component_type_of,
    named_policy,
    policies_along,
    versions_in,
)
from controller.fleet.twin.node import find_node
from controller.fleet.twin.software import may_change_versions, releases_in, releases_of
from controller.readmodel.columns import NodeColumns
from controller.readmodel.filter import rollout_filter
from controller.readmodel.node_samples import laid_below
from controller.readmodel.node_summary import summarise
from controller.readmodel.snapshot import ALL_ROWS, Snapshot
from controller.rpc.facts.change import FactChange
from federation.errors import WrongState
from federation.events.aspects import DESIRED_STATE, ROLLOUT_RUN
from souverix.internal.v1 import facts_pb2
from souverix.v1 import artifact_pb2, node_pb2, policy_pb2, rollout_pb2

_BY_ROLLOUT = "declare the version in a rollout, and have another person approve it"

_ABORTED, _COMPLETED = rollout_pb2.ROLLOUT_STATE_ABORTED, rollout_pb2.ROLLOUT_STATE_COMPLETED


def check_node(change: FactChange) -> None:
    """Refuses a description or a desired state that brings a node under another version.

    A new node gets what policies and rollouts declare for it, but no version of its own.
    Raises `WrongState`.
    """
    domain, subject, aspect = change.key
    approval_domain = _approval_domain(change, domain)
    if not approval_domain or change.new is None:
        return
    if aspect == DESIRED_STATE:
        # Also a version that an enforced policy overrules at present.
        current = change.key.read(change.before) or node_pb2.DesiredState()
        if added := releases_in(change.new) - releases_in(current):
            raise _refused(approval_domain, f"{subject} would get {min(added)}")
    if exists(change.before, domain, subject):
        _check_same_software(change, domain, approval_domain)


def check_move(change: FactChange[facts_pb2.Placement]) -> None:
    """Refuses a move that brings a node under another version, or out of a demand. Also raises `AccessDenied`."""
    source, target = change.key.domain, change.written.domain
    if source == target:
        return
    target_path = path_to(change.after, target)
    departed = [
        ancestor for ancestor in path_to(change.after, source) if ancestor not in target_path
    ]
    for ancestor in demanding_approval(change.after, departed):
        change.require(Role.DOMAIN_ADMIN, ancestor, "moving a node out of a demand for approval")
    if approval_domain := _approval_domain(change, target):
        _check_same_software(change, target, approval_domain)


def check_command(change: FactChange[facts_pb2.CommandFact]) -> None:
    """Refuses a command that names a version or its content. Raises `WrongState`."""
    if names_software(change.written.action) and (
        approval_domain := _approval_domain(change, change.key.domain)
    ):
        raise _refused(approval_domain, "the command names a version or its content, or an updater")


def check_policy(change: FactChange[policy_pb2.PolicySpec]) -> None:
    """Refuses a policy, or its deletion, that could bring a node under another version. Raises `WrongState`."""
    domain, subject, _ = change.key
    approval_domain = _approval_domain(change, domain)
    if not approval_domain:
        return
    laid = laid_below(domain, change.after.state, change.nodes)
    # A new policy can hide one that a layer has brought, and so let an earlier version count again.
    if change.old is None and subject.partition("/")[2] not in laid.policies:
        is_refused = bool(releases_in(change.written))
    else:
        old, new = (policies_along(facts, domain) for facts in (change.before, change.after))
        is_refused = may_change_versions(old, new, laid)
    if is_refused:
        raise _refused(
            approval_domain,
            f"this change of {resource_name(domain, subject)} could bring nodes under another version",
            "keep the versions of policies, their tags and their order (of equal priorities, the later write wins); "
            f"for a new version, {_BY_ROLLOUT}",
        )


def check_named_policy(change: FactChange[policy_pb2.PolicySpec]) -> None:
    """Refuses to change a policy that an approved rollout of its domain, or of one above, still brings to nodes.

    Raises `WrongState`.
    """
    domain, subject, _ = change.key
    for rollout in _approved_rollouts(change.before, domain) if change.old != change.new else ():
        if subject != f"policies/{rollout.spec.target.policy}":
            continue
        if _state_of_run(change.before, rollout.owner, rollout.subject) != _COMPLETED:
            name = resource_name(rollout.owner, rollout.subject)
            raise WrongState(
                f"{name} is approved with {subject} as it is now; wait until the rollout is complete, or edit or abort "
                "it first",
                subject=name,
            )


def check_artifact(change: FactChange[artifact_pb2.ArtifactSpec]) -> None:
    """Refuses other content for a version that was approved, or that a policy declares where approval is demanded.

    Raises `WrongState`.
    """
    new, domain = change.new, change.key.domain
    if new is None or (change.old is not None and _content(change.old) == _content(new)):
        return
    for rollout in _approved_rollouts(change.before, domain):
        if _declares(rollout.spec.target, new):
            name = resource_name(rollout.owner, rollout.subject)
            raise WrongState(
                f"{name} is approved with the content that version {new.version} has now; give the artifact another "
                "version, or edit or delete the rollout first",
                subject=name,
            )
    approval_domain = _approval_domain(change, domain)
    along = policies_along(change.before, domain)
    if approval_domain and any(_declares(policy.spec, new) for policy in along):
        problem = f"version {new.version} of {new.component} would get other content"
        raise _refused(approval_domain, problem, "give the artifact another version")


def _approval_domain(change: FactChange, domain: str) -> str:
    return change.once(("approval", domain), lambda: approval_domain_of(change.after, domain))


def _refused(approval_domain: str, problem: str, next_step: str = _BY_ROLLOUT) -> WrongState:
    return WrongState(
        f"domain {approval_domain} demands approval for changes of software, and {problem}; {next_step}",
        domain=approval_domain,
    )


def _check_same_software(change: FactChange, target: str, approval_domain: str) -> None:
    """Compares what a node gets before a change with what it gets afterwards, when it lives in `target`."""
    source, subject, _ = change.key
    old_releases = releases_of(change.before, source, subject)
    if added := releases_of(change.after, target, subject) - old_releases:
        raise _refused(approval_domain, f"{subject} would get {min(added)}")
    policy = named_policy(change.after, target, subject)
    own_component = component_type_of(change.after, target, subject)
    now_ms = change.after.wall_ms
    for rollout in change.once(
        ("approved rollouts", target), lambda: list(_approved_rollouts(change.after, target))
    ):
        rollout_target = rollout.spec.target
        has_releases = (
            rollout_target.policy in ("", policy)
            and releases_in(rollout_target, own_component) <= old_releases
        )
        if has_releases and not (rollout.spec.undoes or names_software(rollout.spec.action)):
            continue
        was_selected, was_eligible = _matches(change.before, rollout, source, subject, now_ms)
        is_selected, is_eligible = _matches(change.after, rollout, target, subject, now_ms)
        if is_selected and (not was_selected or (is_eligible and not was_eligible)):
            name = resource_name(rollout.owner, rollout.subject)
            raise _refused(
                approval_domain, f"{subject} would join {name}, which was approved without it"
            )


def _approved_rollouts(facts: Facts, domain: str) -> Iterator[Declaration]:
    """Yields the approved rollouts that can still change nodes of a domain."""
    for owner in path_to(facts, domain):
        for subject in state_of(facts).subjects_of(owner, "rollouts"):
            if exists(facts, owner, subject) and _state_of_run(facts, owner, subject) != _ABORTED:
                rollout = declaration_of(facts, owner, subject)
                if rollout.revision.is_approved:
                    yield rollout


def _state_of_run(facts: Facts, owner: str, subject: str) -> int:
    run = ROLLOUT_RUN.read(facts, owner, subject)
    return run.state if run is not None else rollout_pb2.ROLLOUT_STATE_UNSPECIFIED


def _matches(
    facts: Facts, rollout: Declaration, domain: str, subject: str, now_ms: int
) -> tuple[bool, bool]:
    """Tells whether a node of a domain is among the nodes of a rollout, and whether it meets its condition."""
    node = find_node(facts, subject, within=domain)
    if node is None or rollout.owner not in path_to(facts, domain):
        return False, False
    columns = NodeColumns(facts)
    columns.put(subject.partition("/")[2], summarise(facts, DriftAnalyzer(facts, now_ms), node))
    row = Snapshot(columns, now_ms, {})
    is_selected, is_eligible = (
        bool(rollout_filter(text, rollout.owner)(row, ALL_ROWS)[0])
        for text in (rollout.spec.node_filter, rollout.spec.condition)
    )
    return is_selected, is_eligible


def _content(artifact: artifact_pb2.ArtifactSpec) -> tuple[object, ...]:
    return artifact.kind, artifact.component, artifact.version, artifact.digest


def _declares(level: Level, artifact: artifact_pb2.ArtifactSpec) -> bool:
    """Tells whether an artifact can be the content of a version that a level declares."""
    return any(
        covers(artifact, version, field.component) for field, version in versions_in(level).items()
    )
