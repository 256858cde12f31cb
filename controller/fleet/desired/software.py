"""Compares the software declared for nodes before and after a write.

"Software" covers component versions, additions and removals, but not configurations.
"""

from collections.abc import Collection, Sequence
from typing import NamedTuple

from controller.fleet.desired.effective import (
    EffectiveState,
    PolicyAtRevision,
    StateDeclaration,
    get_declared_versions,
    get_policies_at_revisions,
    get_policies_on_path,
    list_domain_policies,
    read_node_declaration,
)
from controller.fleet.domain_rules import path_to
from controller.fleet.drift_waivers import UPDATER_FIELD
from controller.fleet.revisions.history import histories_on_path
from controller.fleet.state_view import StateView
from souverix.settings.applications import PURGED, REMOVALS


class DeclaredRelease(NamedTuple):
    """A component version, or the addition or removal of a component."""

    component: str
    version: str
    #: Set instead of `version` for an addition or removal.
    updater: str = ""

    def __str__(self) -> str:
        """Returns a human-readable description, such as "version 2.0 of app"."""
        if not self.updater:
            return f"version {self.version} of {self.component}"
        return f"{self.component} {self.updater if self.updater in REMOVALS else 'added'}"


class _PolicySoftware(NamedTuple):
    """The parts of a policy that determine which software nodes receive."""

    domain: str
    policy: str
    releases: frozenset[DeclaredRelease]
    tags: frozenset[str]
    enforced: bool


def get_declared_releases(declaration: StateDeclaration) -> frozenset[DeclaredRelease]:
    """Returns the software that an override or a policy declares."""
    versions = (
        DeclaredRelease(field.component, version) for field, version in get_declared_versions(declaration).items()
    )
    updaters = (
        DeclaredRelease(name, "", spec.updater) for name, spec in declaration.components.items() if spec.updater
    )
    return frozenset((*versions, *updaters))


def stable_policies_on_path(state_view: StateView, domain: str) -> list[PolicyAtRevision]:
    """Like `get_policies_on_path`, but returns the stable revisions, which new, retagged and moved nodes get."""
    return get_policies_at_revisions((history, history.stable) for history in histories_on_path(state_view, domain))


def written_policies_on_path(state_view: StateView, domain: str) -> list[PolicyAtRevision]:
    """Like `get_policies_on_path`, but returns the policies as written, whether or not they are approved."""
    return [
        PolicyAtRevision(owner, subject.partition("/")[2], spec)
        for owner in path_to(state_view, domain)
        for subject, _, spec in list_domain_policies(state_view, owner)
    ]


def added_releases(
    old_view: StateView, new_view: StateView, subject: str, source_domain: str, target_domain: str
) -> set[DeclaredRelease]:
    """Returns the software that a node gains through a write, under either the current or the stable revisions.

    `source_domain` and `target_domain` are the node's domain before and after the write.
    """
    old_declaration, new_declaration = (
        read_node_declaration(old_view, source_domain, subject),
        read_node_declaration(new_view, target_domain, subject),
    )
    added: set[DeclaredRelease] = set()
    for load_policies in (get_policies_on_path, stable_policies_on_path):
        old_releases, new_releases = (
            get_declared_releases(node.merge(node.select(load_policies(new_view, node.domain))).desired)
            for node in (old_declaration, new_declaration)
        )
        added |= new_releases - old_releases
    return added


def may_change_versions(old_policies: Sequence[PolicyAtRevision], new_policies: Sequence[PolicyAtRevision]) -> bool:
    """Returns whether a policy change could give any existing or future node a different version.

    No nodes are read. Removing all versions from the lowest-precedence policy is safe, because that exposes no other
    version.
    """
    old_software, new_software = _collect_policy_software(old_policies), _collect_policy_software(new_policies)
    lowest_precedence = next((entry for entry in old_software if not entry.enforced), None)
    # Dropping a removal can expose a declared version.
    if lowest_precedence is None or any(release.updater in REMOVALS for release in lowest_precedence.releases):
        return new_software != old_software
    return new_software not in (old_software, [entry for entry in old_software if entry is not lowest_precedence])


def describe_exposed_purge(old: EffectiveState, new: EffectiveState, intended: Collection[str] = ()) -> str:
    """Returns an error message if a previously overridden purge would now take effect, otherwise an empty string.

    Purges declared by the resources in `intended` are ignored.
    """
    for field, values in new.contributions.items():
        source, old_values = values[-1].source, old.contributions.get(field, ())
        if (
            field.name == UPDATER_FIELD
            and values[-1].value == PURGED
            and source not in intended
            and any((contribution.source, contribution.value) == (source, PURGED) for contribution in old_values)
            and old_values[-1].value != PURGED
        ):
            return (
                f"the purge declared in {source} would take effect and delete the data of "
                f"{field.component}; first change that declaration to `removed`, or declare `purged` "
                f"in {old_values[-1].source}"
            )
    return ""


def _collect_policy_software(policies: Sequence[PolicyAtRevision]) -> list[_PolicySoftware]:
    """Returns the policies that declare software."""
    return [
        _PolicySoftware(policy.domain, policy.policy, releases, frozenset(policy.spec.tags), policy.spec.enforced)
        for policy in policies
        if (releases := get_declared_releases(policy.spec))
    ]
