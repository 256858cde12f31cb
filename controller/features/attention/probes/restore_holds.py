"""Reports the nodes that a controller holds because it has lost writes."""

from collections import defaultdict
from collections.abc import Iterator

import numpy as np

from controller.features.attention.conditions import AttentionKind, Condition
from controller.features.attention.probe import Cadence, ProbeContext, probe
from controller.fleet.attention.rules import Severity
from controller.fleet.revisions.sites import has_manual_link
from controller.fleet.state_view import summarize_names
from controller.readmodel.held_nodes import group_by_held_changes, select_held_rows
from controller.readmodel.row_groups import split_rows
from souverix.formatting import format_count
from souverix.v1 import attention_pb2

#: Maximum number of distinct changes in a message.
MAX_LISTED_CHANGES = 3

NODES_HELD = AttentionKind(
    attention_pb2.ATTENTION_KIND_NODES_HELD,
    weight=20,
    title="Nodes in {domain} are held after a restore",
    group_title="",
    has_start_time=False,
    from_log=False,
)


@probe(cadence=Cadence.SLOW)
def probe_restore_holds(context: ProbeContext) -> Iterator[Condition]:
    """Yields one condition for each controller that holds nodes."""
    columns, tree = context.replica.nodes.columns, context.replica.state.authority
    held_rows = select_held_rows(columns, np.flatnonzero(columns.column("present")))
    rows_by_controller = defaultdict(list)
    for rows in split_rows(held_rows, columns.column("domain", held_rows)):
        for controller in tree.controllers_on_path(columns.get_value("domain", rows[0]))[:1]:
            rows_by_controller[controller].append(rows)
    for controller, row_groups in rows_by_controller.items():
        domain, rows = tree.find_domain_served_by(controller) or context.domain, np.concatenate(row_groups)
        changes = [
            f"{change} on {format_count(len(group), 'node')}"
            for change, group in group_by_held_changes(columns, rows).items()
        ]
        remedy, next_step = _suggest_remedy(context, domain, columns.ids.get_id(rows[0]))
        yield Condition(
            NODES_HELD,
            domain,
            f"controllers/{controller}",
            Severity.HIGH,
            context.now_ms,
            f"{controller} holds {format_count(len(rows), 'node')}, because it has lost the writes that last changed "
            f"them. To end the hold without a restart, {remedy}. Otherwise, `command apply-desired --lift-hold` would "
            f"change {summarize_names(changes, MAX_LISTED_CHANGES)}",
            next_step,
            nodes=len(rows),
        )


def _suggest_remedy(context: ProbeContext, domain: str, example_node: str) -> tuple[str, str]:
    """Returns the safe way to end the holds of the controller of `domain`, and the command to start with."""
    tree = context.replica.state.authority
    if has_manual_link(tree, domain):
        remedy = "export a bundle with --full at its parent and import it at the site, or declare what the nodes run"
        return remedy, f"souverixctl bundle export --to {domain} --full --out DIR"
    if any(record.controller and other != domain for other, record in tree.records.items()):
        return "let it catch up with its peers, or declare what the nodes run", "souverixctl federation status"
    return "declare what the nodes run", f"souverixctl describe node {example_node}"
