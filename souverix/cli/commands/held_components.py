"""Lists the components that do not get the values in resource files, because a safety check holds them."""

from collections.abc import Sequence
from typing import NamedTuple

from souverix.cli.commands.declarations import Declaration
from souverix.cli.commands.fleet.nodes import NODES
from souverix.cli.commands.fleet.policies import POLICIES
from souverix.cli.output.output import styled
from souverix.cli.session import Session
from souverix.client import StatusCode
from souverix.client.errors import ApiError
from souverix.formatting import format_count
from souverix.v1 import drift_pb2, node_pb2

#: Maximum number of held components that are printed as text.
MAX_SHOWN = 20

_IS_HELD = "waiting:GUARD"


class HeldComponent(NamedTuple):
    """A component that the controller leaves unchanged."""

    node: str
    component: str
    reason: str


def fetch_held_components(session: Session, declarations: Sequence[Declaration]) -> list[HeldComponent]:
    """Returns the held components for which a declared policy or override has values. Raises `ApiError`."""
    declared = {
        item.resource.name: (item.resource.spec if item.kind is POLICIES else item.resource.desired_state).components
        for item in declarations
        if item.kind in (POLICIES, NODES)
    }
    try:
        held = _list_held(session, _IS_HELD) if any(declared.values()) else []
    except ApiError as error:
        if error.code is not StatusCode.INVALID_ARGUMENT:
            raise
        return []  # Release 0.1.0 does not know the filter.
    held_names = {item.component for item in held}
    relevant = {item for item in held if item.component in declared.get(f"nodes/{item.node}", ())}
    for name, components in declared.items():
        if not (name.startswith("nodes/") or held_names.isdisjoint(components)):
            selected = _list_held(session, f'{_IS_HELD} AND policy_names:"{name}"')
            relevant.update(item for item in selected if item.component in components)
    return sorted(relevant)


def _list_held(session: Session, node_filter: str) -> list[HeldComponent]:
    request = node_pb2.ListNodesRequest(filter=node_filter, read_mask={"paths": ["id", "waits"]})
    return [
        HeldComponent(node.id, component, wait.message)
        for node in session.connection.fetch_all(request).nodes
        for wait in node.waits
        if wait.reason == drift_pb2.WAIT_REASON_GUARD
        for component in wait.components
    ]


def show_held_components(session: Session, components: Sequence[HeldComponent]) -> None:
    """Prints one line for each held component, up to a limit."""
    for held in components[:MAX_SHOWN]:
        session.output.line(styled(f"! node {held.node}: {held.reason}", "yellow"))
    if omitted := components[MAX_SHOWN:]:
        more = format_count(len(omitted), "more held component")
        session.output.line(styled(f"! and {more}; see `get nodes --filter {_IS_HELD}`", "yellow"))
