"""Says how many nodes a command changes, and asks before it changes many."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

import click

from souverix.cli.session import Session
from souverix.client.errors import BadInput
from souverix.formatting import counted
from souverix.settings.options import option
from souverix.v1 import domain_pb2, node_pb2
from souverix.v1.connectivity_pb2 import CONNECTIVITY_MODE_LIVE

#: A command asks before it changes more nodes than this.
FEW_NODES = 10

yes_option = option(
    "-y --yes",
    f"Do not ask. Without a terminal, this is required to change more than {FEW_NODES} nodes.",
)


@dataclass(frozen=True)
class Subtree:
    """The nodes in and below a domain that match a filter. An empty filter matches all."""

    domain: str
    filter: str = ""

    def count(self, session: Session) -> int | None:
        """Returns the number of nodes, or None if one of the domains has never synced. Raises `Refused`."""
        request = node_pb2.CountNodesRequest(
            group_by="domain",
            max_groups=1,
            include_subtree=True,
            domain=self.domain,
            filter=self.filter,
            for_change="phase" in self.filter,
        )
        reply = session.connection.call(request)
        if reply.HasField("as_of_time"):
            return reply.total.node_count
        # A controller below has sent no event yet. If it is linked, it has none.
        domains = domain_pb2.ListDomainsRequest(domain=self.domain, include_subtree=True)
        is_known = all(
            each.HasField("as_of_time") or each.controller_mode == CONNECTIVITY_MODE_LIVE
            for each in session.connection.fetch_all(domains).domains
        )
        return reply.total.node_count if is_known else None

    def names(self, session: Session) -> set[str]:
        """Returns the full names of the nodes that the controller knows. Raises `Refused`."""
        request = node_pb2.ListNodesRequest(
            include_subtree=True,
            read_mask={"paths": ["name"]},
            domain=self.domain,
            filter=self.filter,
            for_change="phase" in self.filter,
        )
        return {node.name for node in session.connection.fetch_all(request).nodes}


def any_of(filters: Iterable[str]) -> str:
    """Returns the filter of the nodes that match at least one of some filters."""
    distinct = sorted(set(filters))
    return "" if "" in distinct else " OR ".join(f"({each})" for each in distinct)


def confirm(session: Session, node_count: int | None, option_values: Mapping[str, Any]) -> None:
    """Asks before a change of many nodes, unless --yes or --dry-run is given.

    `node_count` is the most nodes that it can change, or None if that is unknown. Raises `click.Abort` if the answer
    is no, and `BadInput` if there is no terminal to ask on.
    """
    session.changed_node_count = node_count
    if node_count is not None and node_count <= FEW_NODES:
        return
    nodes = (
        "an unknown number of nodes"
        if node_count is None
        else f"up to {counted(node_count, 'node')}"
    )
    if option_values.get("yes") or option_values.get("validate_only"):
        session.output.note(f"this changes {nodes}")
    elif sys.stdin.isatty():
        click.confirm(f"This changes {nodes}. Continue?", abort=True, err=True)
    else:
        raise BadInput(
            f"this would change {nodes}, and there is no terminal to ask on; nothing was changed",
            "add --yes to confirm it",
        )


def dry_run(session: Session, request: Any) -> Any:
    """Sends a copy of a write request with `validate_only`, and returns the reply. Raises `Refused`."""
    copy = type(request)()
    copy.CopyFrom(request)
    copy.validate_only = True
    copy.ClearField("request_id")
    return session.connection.call(copy)
