"""Maintains an index of the declared edges in the relationship graph."""

import contextlib

from controller.fleet.graph.edges import RELATIONSHIPS, DeclaredEdges, get_declared_edge, load_declared_edges
from controller.fleet.state_view import get_resource_name
from controller.readmodel.changes import Changes
from federation.events.aspects import RETIREMENT
from federation.state.applied import AppliedCommit, Topic, listens_to
from federation.state.state import FederationState

_PREFIX = f"{RELATIONSHIPS}/"


class GraphIndex:
    """An adjacency index that loads all edges on first use, and afterwards reloads only the edges that change."""

    def __init__(self, state: FederationState, changes: Changes) -> None:
        self._state = state
        self._edges: DeclaredEdges | None = None
        self._changed_subjects: set[tuple[str, str]] = set()
        self._subscriptions = contextlib.ExitStack()
        self._subscriptions.enter_context(changes.listen(self._on_commit))

    def edges(self) -> DeclaredEdges:
        """Returns the current declared edges."""
        if self._edges is None:
            self._edges = load_declared_edges(self._state)
        for domain, subject in self._changed_subjects:
            edge = get_declared_edge(self._state, domain, subject)
            self._edges.put(get_resource_name(domain, subject), edge)
        self._changed_subjects.clear()
        return self._edges

    @listens_to(RETIREMENT, Topic.NON_NODE_KEYS)
    def _on_commit(self, applied_commit: AppliedCommit) -> None:
        if applied_commit.select_keys(RETIREMENT):
            self._edges = None
        if self._edges is not None:
            self._changed_subjects.update(
                (key.domain, key.subject) for key in applied_commit.non_node_keys() if key.subject.startswith(_PREFIX)
            )
