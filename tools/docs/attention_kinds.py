"""Generates the page of attention kinds from their declarations, and from their comments in the contract."""

from collections.abc import Iterator

from controller.features.attention.catalogue import KINDS
from controller.features.attention.conditions import AttentionKind
from tools.docs.api import ENUM_VALUE, FILE_ENUM, Comments, Contract
from tools.docs.markdown import table

HEAD = """\
# Attention kinds

This page lists the kinds of items that can appear in the [attention queue](../operate/monitoring.md). You can change
their weights in the [controller configuration](settings.md#attention).

Most items are derived from replicated events. The *Notes* column marks these special cases:

- **Local:** only the controller that observes the problem shows the item, and it does not appear in point-in-time
  views. Standby replicas have no peer connections, so they show no items about those connections.
- **Undated:** no event records when the problem started, so its age is measured from when the controller first saw it.
- **Requires connectivity:** the item is hidden while its domain's controller is unreachable. The queue shows the
  disconnected controller instead.
- **Deadline:** the item is hidden if it started after an air-gapped site's last bundle, unless the sync is overdue.

Connectivity, drift, health and failed-update items are suppressed for nodes that are in maintenance, updating, being
decommissioned or retired. Drift, health and failed-update items are also suppressed for quarantined nodes.
"""


def page(contract: Contract) -> str:
    """Returns the page."""
    file = contract.file_of[".souverix.v1.AttentionKind"]
    comments = Comments(file)
    enum_index = [enum.name for enum in file.enum_type].index("AttentionKind")
    rows = [
        (
            f"`{kind.name}`",
            comments[FILE_ENUM, enum_index, ENUM_VALUE, index],
            f"{kind.weight:g}",
            ", ".join(_traits(kind)),
        )
        for index, value in enumerate(file.enum_type[enum_index].value)
        if (kind := KINDS.get(value.number))
    ]
    return "\n".join([HEAD, table(("Kind", "Description", "Weight", "Notes"), sorted(rows))])


def _traits(kind: AttentionKind) -> Iterator[str]:
    if not kind.from_log:
        yield "local"
    if not kind.has_start_time:
        yield "undated"
    if kind.needs_link:
        yield "requires connectivity"
    if kind.starts_at_deadline:
        yield "deadline"
