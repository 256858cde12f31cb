"""Counts the nodes on which each managed value is hidden, for both `diff` and the attention queue.

Nodes that the same policies select are evaluated together, without reading them. Only a node with an override or a
waiver is read. See `controller/fleet/desired/hidden_values.py` for the rule.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from functools import cache

import numpy as np

from controller.fleet.configuration_drift import Leaf
from controller.fleet.desired.effective import (
    NodeDeclaration,
    PolicyAtRevision,
    get_policies_at_revisions,
    read_node_declaration,
    sort_by_precedence,
)
from controller.fleet.desired.hidden_values import (
    HiddenValue,
    Origin,
    find_hidden_values,
    is_policy_managed,
    read_manual_override_paths,
    read_override_origin,
    read_policy_origin,
)
from controller.fleet.drift_waivers import Waivers
from controller.fleet.provenance import read_apply_status
from controller.fleet.revisions.history import read_policy_history
from controller.fleet.state_view import StateView
from controller.readmodel.columns import NodeColumns
from federation.events.aspects import DRIFT_WAIVER, NODE_SPEC
from federation.events.identifiers import Key
from federation.state.scan import StateScan
from federation.state.state import FederationState
from souverix.manual_changes import OWNER_LABEL
from souverix.v1.node_pb2 import DesiredState

#: Stands for any node that has no override.
_PLAIN_NODE = NodeDeclaration("", "", frozenset(), DesiredState())


class HiddenValueScan:
    """One scan for hidden values.

    `declared` names the policies and nodes to examine, which the files of `owner` declare and which count as managed.
    If it is empty, all managed resources are examined.
    """

    def __init__(
        self, state: FederationState, now_ms: int, declared: frozenset[str] = frozenset(), owner: str = ""
    ) -> None:
        self._state, self._now_ms, self._declared, self._owner = state, now_ms, declared, owner
        self._read_policy = cache(self._read_current_revision)
        self._is_managed = cache(self._check_managed)
        #: The number of nodes on which each value is hidden.
        self.node_counts: Counter[HiddenValue] = Counter()
        #: The change that has hidden each value.
        self.origins: dict[HiddenValue, Origin] = {}

    def run(self, columns: NodeColumns, domains: set[str]) -> Iterator[None]:
        """Examines the nodes of `domains`. Yields after each class or node, so that the caller can pause."""
        rows = np.flatnonzero(columns.in_domains(domains))
        has_exceptions, codes = columns.column("has_exceptions", rows), columns.column("policy_names", rows)
        # Copy everything before the first pause, because the columns can be renumbered meanwhile.
        names_by_code, own_rows = list(columns.values["policy_names"].values), rows[has_exceptions]
        counts = np.bincount(codes[~has_exceptions])
        domains_by_code, domain_codes = list(columns.values["domain"].values), columns.column("domain", own_rows)
        node_ids = columns.ids.column(own_rows)
        for code in np.flatnonzero(counts).tolist():
            self._add_class(names_by_code[code], int(counts[code]))
            yield None
        for node_id, domain_code, code in zip(node_ids, domain_codes, codes[has_exceptions], strict=True):
            self._add_node(domains_by_code[domain_code], f"nodes/{node_id.decode()}", names_by_code[code])
            yield None

    def _add_node(self, domain: str, subject: str, policy_names: Sequence[str]) -> None:
        view = StateScan(self._state)  # Keeps the nodes out of the state cache.
        node = read_node_declaration(view, domain, subject)
        manual_paths = read_manual_override_paths(view, node)
        if manual_paths is None and node.override.ByteSize() and self._may_be_declared(view, node):
            manual_paths = []
        waivers = Waivers(DRIFT_WAIVER.read(view, domain, subject), self._now_ms)
        for hidden, leaf in self._find(node, policy_names, manual_paths).items():
            if waivers.find_matching(hidden.path, leaf) is None:
                if hidden.hidden_by == subject:
                    self.origins[hidden] = read_override_origin(view, node)
                self._count(hidden, 1)

    def _may_be_declared(self, view: StateView, node: NodeDeclaration) -> bool:
        """Returns whether files may declare an override that `apply` has never had to write, as after `export`.

        That is certain for the caller's files. Other files get the benefit of the doubt if they manage the node.
        """
        if node.subject in self._declared:
            return True
        key = Key(node.domain, node.subject, NODE_SPEC)
        spec, status = key.read(view), read_apply_status(view, key)
        if spec is None or status is None or not status.managed:
            return False
        return not self._declared or spec.labels.get(OWNER_LABEL, "") != self._owner

    def _add_class(self, policy_names: Sequence[str], node_count: int) -> None:
        for hidden in self._find(_PLAIN_NODE, policy_names, None):
            self._count(hidden, node_count)

    def _count(self, hidden: HiddenValue, node_count: int) -> None:
        self.node_counts[hidden] += node_count
        if hidden not in self.origins:
            (policy,) = self._read_policy(hidden.hidden_by)
            self.origins[hidden] = read_policy_origin(self._state, policy, hidden)

    def _find(
        self, node: NodeDeclaration, policy_names: Sequence[str], manual_paths: Sequence[str] | None
    ) -> dict[HiddenValue, Leaf]:
        if manual_paths is None and not any(map(self._is_managed, policy_names)):
            return {}
        policies = [policy for name in policy_names for policy in self._read_policy(name)]
        policies.sort(key=lambda policy: len(self._state.authority.get_path(policy.domain) or ()))
        unmanaged = [policy.name for policy in policies if not self._is_managed(policy.name)]
        values = find_hidden_values(node, sort_by_precedence(policies), unmanaged, manual_paths)
        return {key: leaf for key, leaf in values.items() if not self._declared or key.resource in self._declared}

    def _read_current_revision(self, name: str) -> list[PolicyAtRevision]:
        """Returns the current revision of a policy, or nothing if the policy has just been deleted."""
        _, owner, _, policy = name.split("/")
        history = read_policy_history(self._state, owner, policy)
        return get_policies_at_revisions([(history, history.current)])

    def _check_managed(self, name: str) -> bool:
        policies = self._read_policy(name)
        return name in self._declared or any(is_policy_managed(self._state, policy) for policy in policies)
