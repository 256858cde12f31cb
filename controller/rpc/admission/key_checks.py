"""Admission checks that protect a node's existing configuration keys if its controller is too old to hold it.

A controller of release 0.1.0 delivers a first declared configuration whatever it erases. The only protection is not to
write it. The checks know only the nodes that have reported.
"""

from collections.abc import Iterable, Iterator
from functools import cache, partial

from controller.fleet.assignment.guard import find_unguarding_controller, may_have_own_configuration, why_keys_erased
from controller.fleet.assignment.report import read_latest_report
from controller.fleet.desired.effective import PolicyAtRevision, effective_state, sort_by_precedence
from controller.fleet.desired.software import written_policies_on_path
from controller.fleet.domain_rules import path_to
from controller.fleet.state_view import StateView
from controller.fleet.twin.domain import get_live_subtree
from controller.readmodel.columns import NodeColumns
from controller.readmodel.node_samples import sample_nodes
from controller.readmodel.row_groups import Rows, split_rows
from controller.rpc.admission.change import RecordChange
from federation.errors import VersionSkew
from federation.events.aspects import PLACEMENT, POLICY
from souverix.v1 import policy_pb2
from souverix.version import UNPROTECTED_NODE_KEY


class KeysUnprotected(VersionSkew):
    """An older controller would erase a node's configuration keys. --allow-version-skew does not override this."""


def check_policy(change: RecordChange[policy_pb2.PolicySpec]) -> None:
    """Raises `KeysUnprotected` if a policy edit would erase keys."""
    old, new = change.old, change.new
    if new is None or not any(item.HasField("configuration") for item in new.components.values()):
        return
    if old is not None and _get_key_inputs(old) == _get_key_inputs(new):
        return
    subtree = get_live_subtree(change.before, change.key.domain)
    if domains := [domain for domain in subtree if find_unguarding_controller(change.before, domain)]:
        nodes = sample_nodes(change.after.state, change.nodes, domains, _select_rows, include_observed=True)
        _check_nodes(change, ((domain, subject, domain) for domain, subject in nodes))


def check_node(change: RecordChange) -> None:
    """Raises `KeysUnprotected` if a node's new tags, override or domain would erase keys."""
    domain, subject, aspect = change.key
    if change.new is not None:
        target_domain = change.new.domain if aspect == PLACEMENT else domain
        if find_unguarding_controller(change.before, target_domain):
            _check_nodes(change, [(domain, subject, target_domain)])


def _check_nodes(change: RecordChange, nodes: Iterable[tuple[str, str, str]]) -> None:
    """Checks nodes, each given by its domain, its subject, and its domain after the change."""
    list_old, list_new = cache(partial(_list_policies, change.before)), cache(partial(_list_edited_policies, change))
    for domain, subject, target_domain in nodes:
        components = read_latest_report(change.before, domain, subject).actual.components
        if not (states := [state for state in components if state.config_hash and may_have_own_configuration(state)]):
            continue
        before = effective_state(change.before, domain, subject, list_old(domain))
        after = effective_state(change.after, target_domain, subject, list_new(target_domain))
        was_held = not find_unguarding_controller(change.before, domain)
        for state in states:
            # A loss that was already on its way must not block unrelated edits.
            if (reason := why_keys_erased(after, state)) and (was_held or reason != why_keys_erased(before, state)):
                controller = find_unguarding_controller(change.before, target_domain)
                raise KeysUnprotected(
                    f"{controller} may be too old to protect the configuration of {subject}: {reason}",
                    domain=target_domain,
                    next_step=f"change the declaration, or upgrade {controller}",
                    **{UNPROTECTED_NODE_KEY: subject},
                )


def _list_policies(state_view: StateView, domain: str) -> list[PolicyAtRevision]:
    return sort_by_precedence(written_policies_on_path(state_view, domain))


def _list_edited_policies(change: RecordChange, domain: str) -> list[PolicyAtRevision]:
    """Like `_list_policies`, but includes the policy that `change` writes, which may not be listed yet."""
    policies = written_policies_on_path(change.before, domain)
    if change.key.aspect == POLICY:
        edited = PolicyAtRevision(change.key.domain, change.key.subject.partition("/")[2], change.new_value)
        policies = [edited, *(policy for policy in policies if policy.name != edited.name)]
        path = path_to(change.before, domain)
        policies.sort(key=lambda policy: path.index(policy.domain))
    return sort_by_precedence(policies)


def _get_key_inputs(spec: policy_pb2.PolicySpec) -> tuple[object, ...]:
    """Returns the parts of a policy that decide which keys it erases."""
    configurations = {
        name: item.configuration for name, item in spec.components.items() if item.HasField("configuration")
    }
    return configurations, spec.configuration_mode, set(spec.tags)


def _select_rows(columns: NodeColumns, rows: Rows) -> Iterator[int]:
    """Selects the nodes that may have an override, and one of all others with the same tags and configurations."""
    has_exceptions = columns.column("has_exceptions", rows)
    yield from rows[has_exceptions].tolist()
    rows = rows[~has_exceptions]
    keys = (columns.column(name, rows) for name in ("domain", "tags", "release"))
    yield from (int(group[0]) for group in split_rows(rows, *keys))
