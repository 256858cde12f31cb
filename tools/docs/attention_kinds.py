"""Generates the page of attention kinds from their declarations, and from their comments in the contract."""

from __future__ import annotations

from collections.abc import Iterator

from controller.features.attention.catalogue import KINDS
from controller.features.attention.conditions import AttentionKind
from tools.docs.api import ENUM_VALUE, FILE_ENUM, Comments, Contract
from tools.docs.markdown import table

HEAD = """\
# Attention kinds

These are all kinds of items in the [attention queue](../operate/monitoring.md). Their weights are
[settings](settings.md#attention).

- **Local** items are shown only by the controller that observes the cause, and not for past times. Its standby replicas
  have no links, and show no items about links. All other items follow from replicated events.
- The beginning of **undated** items is in no event. Their age counts from when the controller first saw them.
- Items that **need a link** are not shown while the controller of their domain is unreachable. Then that is the item.
- Nodes in maintenance, update, decommissioning or retirement have no items for connectivity, drift, health or failed
  updates, because somebody is working on them. Nodes in quarantine have none for drift, health or failed updates.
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
    return "\n".join([HEAD, table(("kind", "appears when", "weight", "traits"), sorted(rows))])


def _traits(kind: AttentionKind) -> Iterator[str]:
    if not kind.from_log:
        yield "local"
    if not kind.dated:
        yield "undated"
    if kind.needs_link:
        yield "requires connectivity"
