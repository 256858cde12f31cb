"""Counts the nodes that a command affects, and asks for confirmation before large changes."""

import sys
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

import click

from souverix.cli.session import Session
from souverix.client.errors import BadInput
from souverix.formatting import format_count
from souverix.settings.options import option
from souverix.v1 import domain_pb2, node_pb2
from souverix.v1.connectivity_pb2 import CONNECTIVITY_MODE_LIVE

#: Changes that affect more nodes than this require confirmation.
MAX_NODES_WITHOUT_PROMPT = 10

yes_option = option(
    "-y --yes",
    f"Skip the confirmation prompt. Required to change more than {MAX_NODES_WITHOUT_PROMPT} nodes non-interactively.",
)


@dataclass(frozen=True)
class Subtree:
    """The nodes in a domain and its subdomains that match a filter. An empty filter matches all nodes."""

    domain: str
    filter: str = ""

    def count(self, session: Session) -> int | None:
        """Returns the number of nodes, or None if one of the domains has never synced. Raises `ApiError`."""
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
        # At least one downstream controller has never sent an event. The count is still accurate if that controller is
        # connected, because it then has no nodes to report.
        domains_request = domain_pb2.ListDomainsRequest(domain=self.domain, include_subtree=True)
        is_count_known = all(
            domain.HasField("as_of_time") or domain.controller_mode == CONNECTIVITY_MODE_LIVE
            for domain in session.connection.fetch_all(domains_request).domains
        )
        return reply.total.node_count if is_count_known else None

    def names(self, session: Session) -> set[str]:
        """Returns the resource names of the matching nodes known to the controller. Raises `ApiError`."""
        request = node_pb2.ListNodesRequest(
            include_subtree=True,
            read_mask={"paths": ["name"]},
            domain=self.domain,
            filter=self.filter,
            for_change="phase" in self.filter,
        )
        return {node.name for node in session.connection.fetch_all(request).nodes}


def any_of(filters: Iterable[str]) -> str:
    """Joins node filters with OR. If any filter is empty (matches all nodes), returns an empty filter."""
    unique_filters = sorted(set(filters))
    return "" if "" in unique_filters else " OR ".join(f"({expression})" for expression in unique_filters)


def needs_prompt(node_count: int | None, option_values: Mapping[str, Any]) -> bool:
    """Returns whether `confirm` would ask the user."""
    return _is_large(node_count) and not (option_values.get("yes") or option_values.get("validate_only"))


def _is_large(node_count: int | None) -> bool:
    return node_count is None or node_count > MAX_NODES_WITHOUT_PROMPT


def confirm(session: Session, node_count: int | None, option_values: Mapping[str, Any]) -> None:
    """Asks for confirmation before a change to many nodes, unless --yes or --dry-run is set.

    `node_count` is the maximum number of affected nodes, or None if unknown. Raises `click.Abort` if the user declines,
    and `BadInput` if stdin is not a terminal.
    """
    session.changed_node_count = node_count
    if not _is_large(node_count):
        return
    nodes = "an unknown number of nodes" if node_count is None else f"up to {format_count(node_count, 'node')}"
    if needs_prompt(node_count, option_values):
        prompt(nodes)
    else:
        session.output.note(f"this changes {nodes}")


def prompt(nodes: str) -> None:
    """Asks for confirmation before a change to `nodes`, which is a phrase such as "3 nodes".

    Raises `click.Abort` if the user declines, and `BadInput` if stdin is not a terminal.
    """
    if not sys.stdin.isatty():
        raise BadInput(
            f"this would change {nodes} and requires confirmation, but stdin is not a terminal; nothing was changed",
            "add --yes to confirm",
        )
    click.confirm(f"This changes {nodes}. Continue?", abort=True, err=True)


def dry_run(session: Session, request: Any) -> Any:
    """Sends a copy of a write request with `validate_only`, and returns the reply. Raises `ApiError`."""
    dry_run_request = type(request)()
    dry_run_request.CopyFrom(request)
    dry_run_request.validate_only = True
    dry_run_request.ClearField("request_id")
    return session.connection.call(dry_run_request)
