"""Changes all nodes that options select, one after the other."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any

from souverix.cli import options
from souverix.cli.confirmation import confirm, yes_option
from souverix.cli.requests import fill
from souverix.cli.session import Session
from souverix.client.errors import BadInput, ClientError, Refused
from souverix.formatting import counted
from souverix.settings.options import combined
from souverix.v1 import node_pb2

#: The options of a command that changes one node or many.
selection_options = combined(options.target_options, yes_option)


def selects_many(name: str, option_values: Mapping[str, Any]) -> bool:
    """Tells whether options select the nodes, instead of a name. Raises `BadInput` unless exactly one of them does."""
    is_selection = bool(option_values["domain"] or option_values["filter"])
    if bool(name) == is_selection:
        raise BadInput(
            "both a node and a selection are given" if name else "no node is named",
            "name one node, or select many with --domain, --filter or -l",
        )
    if option_values["include_subtree"] and not option_values["domain"]:
        raise BadInput("--subtree needs --domain", "name the domain")
    if is_selection and (option_values["etag"] or options.is_given("request_id")):
        raise BadInput("--etag and --request-id are for one node", "remove them, or name the node")
    return is_selection


def change_selected(
    session: Session,
    option_values: Mapping[str, Any],
    change: Callable[[str, Mapping[str, Any]], object],
) -> None:
    """Counts the selected nodes, asks for confirmation, and calls `change` with each node's name and the options.

    Raises `ClientError` if some could not be changed, and what `confirm` raises.
    """
    request = node_pb2.ListNodesRequest(page_size=1000)
    fill(request, option_values)
    request.for_change = "phase" in request.filter
    nodes = session.connection.fetch_all(request).nodes
    output = session.output
    by_domain = Counter(node.domain for node in nodes)
    if output.is_table:
        rows = [(name, str(count)) for name, count in by_domain.items()]
        excludes_subtree = request.domain and not request.include_subtree
        hint = ": --subtree includes the domains below" if excludes_subtree else ""
        output.table(("DOMAIN", "NODES"), rows, f"no node matches{hint}")
    confirm(session, len(nodes), option_values)
    refused: dict[str, str] = {}
    unknown: dict[str, str] = {}
    with output.progress() as progress:
        for node in progress.track(nodes, description="nodes"):
            try:
                change(node.name, {**option_values, "request_id": None})
            except Refused as error:
                failures = unknown if error.outcome_unknown else refused
                failures[node.id] = str(error)
    is_dry_run = option_values["validate_only"]
    if not output.is_table:
        output.document(
            {
                "domains": dict(by_domain),
                "refused": refused,
                "outcomeUnknown": list(unknown),
                "dryRun": is_dry_run,
            }
        )
    else:
        for heading, failures in (
            ("NOT POSSIBLE BECAUSE", refused),
            ("OUTCOME UNKNOWN BECAUSE", unknown),
        ):
            if failures:
                output.table(("NODE", heading), list(failures.items()), "")
    changed = counted(len(nodes) - len(refused) - len(unknown), "node")
    output.note("nothing was changed" if is_dry_run else f"{changed} changed")
    if unknown:
        raise ClientError(
            f"it is unknown whether {len(unknown)} of {counted(len(nodes), 'node')} changed",
            "repeat the command, which is safe for nodes that have changed",
        )
    if refused:
        raise ClientError(
            f"{len(refused)} of {counted(len(nodes), 'node')} cannot be changed",
            "repeat this when the reasons are gone: it does no harm to the others",
        )
