"""Applies a change sequentially to every node selected by --domain, --filter or -l."""

from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any

from souverix.cli import options
from souverix.cli.confirmation import confirm, yes_option
from souverix.cli.requests import apply_options
from souverix.cli.session import Session
from souverix.client.errors import ApiError, BadInput, ClientError
from souverix.formatting import format_count
from souverix.settings.options import combined
from souverix.v1 import node_pb2

#: The options shared by commands that can change either one node or a selection.
selection_options = combined(options.target_options, yes_option)


def is_bulk_selection(name: str, option_values: Mapping[str, Any]) -> bool:
    """Returns whether nodes are selected by domain or filter rather than by name.

    Raises `BadInput` unless exactly one of a node name and a selector is given.
    """
    is_selection = bool(option_values["domain"] or option_values["filter"])
    if bool(name) == is_selection:
        raise BadInput(
            "a node name cannot be combined with a node selector" if name else "no node specified",
            "either specify one node, or select nodes with --domain, --filter or -l",
        )
    if option_values["include_subtree"] and not option_values["domain"]:
        raise BadInput("--subtree requires --domain")
    if is_selection and (option_values["etag"] or options.is_given("request_id")):
        raise BadInput("--etag and --request-id can only be used with a single named node")
    return is_selection


def change_selected_nodes(
    session: Session, option_values: Mapping[str, Any], change_node: Callable[[str, Mapping[str, Any]], Any]
) -> None:
    """Lists the selected nodes, asks for confirmation, and calls `change_node` with each node's name and the options.

    `change_node` returns the reply to its write. Raises `ClientError` if any node could not be changed. Errors from the
    confirmation prompt propagate.
    """
    request = node_pb2.ListNodesRequest(page_size=1000)
    apply_options(request, option_values)
    request.for_change = "phase" in request.filter
    nodes = session.connection.fetch_all(request).nodes
    output = session.output
    counts_by_domain = Counter(node.domain for node in nodes)
    if output.is_table:
        rows = [(name, str(count)) for name, count in counts_by_domain.items()]
        excludes_subtree = request.domain and not request.include_subtree
        hint = "; add --subtree to include subdomains" if excludes_subtree else ""
        output.table(("DOMAIN", "NODES"), rows, f"no matching nodes{hint}")
    confirm(session, len(nodes), option_values)
    rejections: dict[str, str] = {}
    unknown_outcomes: dict[str, str] = {}
    unchanged_count = 0
    with output.progress() as progress:
        for node in progress.track(nodes, description="nodes"):
            try:
                unchanged_count += change_node(node.name, {**option_values, "request_id": None}).receipt.unchanged
            except ApiError as error:
                failures = unknown_outcomes if error.outcome_unknown else rejections
                failures[node.id] = str(error)
    is_dry_run = option_values["validate_only"]
    if not output.is_table:
        output.document(
            {
                "domains": dict(counts_by_domain),
                "rejected": rejections,
                "outcomeUnknown": list(unknown_outcomes),
                "dryRun": is_dry_run,
            }
        )
    else:
        for heading, failures in (("ERROR", rejections), ("ERROR (OUTCOME UNKNOWN)", unknown_outcomes)):
            if failures:
                output.table(("NODE", heading), list(failures.items()), "")
    changed_count_text = format_count(len(nodes) - len(rejections) - len(unknown_outcomes) - unchanged_count, "node")
    unchanged_text = f", {unchanged_count:,} unchanged" if unchanged_count else ""
    output.note("nothing was changed" if is_dry_run else f"{changed_count_text} changed{unchanged_text}")
    if unknown_outcomes:
        raise ClientError(
            f"the outcome is unknown for {len(unknown_outcomes)} of {format_count(len(nodes), 'node')}",
            "run the command again; this is safe for nodes that were already changed",
        )
    if rejections:
        raise ClientError(
            f"{len(rejections)} of {format_count(len(nodes), 'node')} could not be changed",
            "fix the listed errors and run the command again; this is safe for nodes that were already changed",
        )
