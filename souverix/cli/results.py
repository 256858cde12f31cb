"""Result formatting shared by all resource kinds: colours, flags, ages and write outcomes."""

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import reduce
from operator import attrgetter
from typing import Any

from google.protobuf.message import Message
from google.protobuf.timestamp_pb2 import Timestamp
from rich.text import Text

from souverix.cli.options import short_name
from souverix.cli.output import describe
from souverix.cli.output.output import Cell, escape_unprintable, styled
from souverix.cli.output.table import EMPTY_CELL
from souverix.cli.output.times import format_age, format_time
from souverix.cli.session import Session
from souverix.formatting import enum_field_name
from souverix.v1.node_pb2 import Node
from souverix.v1.receipt_pb2 import WriteReceipt

#: Maps each column heading to a field path, such as "spec.version", or to a function that formats a message.
Columns = Mapping[str, str | Callable[[Any], Cell]]

# A status has the same colour in every table.
_STYLES = {
    "green": {
        "LIVE", "ACTIVE", "OK", "SUCCEEDED", "ALLOWED", "intact", "IN_SPEC", "VERIFIED", "SCHEDULED", "COMPLIANT",
    },
    "blue": {"EDGE_CACHED"},
    "yellow": {
        "DELAYED", "AUTONOMOUS", "RETURNING", "REPLAYING", "CATCHING_UP", "HANDSHAKE",
        "ADMITTED", "RECONCILING", "VIOLATING", "OUT_OF_DATE", "incomplete",
        "DRIFTING", "MEDIUM", "UPDATING", "DEGRADED", "PENDING", "DISPATCHED", "OBSERVED", "PROVISIONING", "ENROLLED",
    },
    "red": {
        "DISCONNECTED", "FAILED", "QUARANTINED", "EXPIRED", "REJECTED", "INDETERMINATE", "DENIED",
        "CANCELLED", "UNSIGNED", "UNVERIFIABLE", "UNVERIFIED", "corrupt", "HIGH", "CRITICAL",
    },
}  # fmt: skip
_STYLE_BY_STATUS = {word: style for style, words in _STYLES.items() for word in words}


def enum_cell(message: Message, field: str) -> Text:
    """Returns a cell with an enum field's value, coloured by status."""
    return build_status_cell(enum_field_name(message, field))


def build_status_cell(text: str) -> Text:
    """Returns a cell with a status in its standard colour."""
    return styled(text, _STYLE_BY_STATUS.get(text, ""))


def last_known_cell(status: Text, text: str) -> Text:
    """Returns a cell with `text`, which marks `status` as last known, in a muted version of the status's colour."""
    return styled(text, f"dim {status.style}".strip())


def compared_status_cell(node: Node, status: Text, *, with_age: bool = True) -> Cell:
    """Returns a cell with a node's drift or compliance: `status` if it is current, or like "IN_SPEC (report 5m old)".

    The last report is compared with the current desired state, so the node may never have had this status.
    """
    if status.plain in (EMPTY_CELL, "UNKNOWN"):
        return status
    if node.drift.HasField("gauge_time"):
        return last_known_cell(status, f"{status.plain} (gauges {age(node.drift, 'gauge_time')} old)")
    if not node.HasField("last_known_time"):
        return status
    source = f"report {age(node, 'last_known_time')} old" if with_age else "last report"
    return last_known_cell(status, f"{status.plain} ({source})")


def reported_status_cell(node: Node, status: Text, *, with_age: bool = True) -> Cell:
    """Returns a cell with a status from a node's report: `status` if it is current, or else like "was OK 5m ago"."""
    if status.plain in (EMPTY_CELL, "UNKNOWN") or not node.HasField("last_known_time"):
        return status
    suffix = f" {age(node, 'last_known_time')} ago" if with_age else ""
    return last_known_cell(status, f"was {status.plain}{suffix}")


def flags_cell(resource: Any) -> Cell:
    """Returns a cell with a resource's flags, such as "unconfirmed" or "conflict: policy"."""
    parts = [styled("unconfirmed", "yellow")] if resource.unconfirmed else []
    if getattr(resource, "controller_revoked", False):
        parts.append(styled("controller revoked", "red"))
    if (air_gap := getattr(resource, "air_gap", None)) is not None and air_gap.domain:
        parts.append(styled("sync overdue", "red") if air_gap.overdue else styled("air-gapped"))
    if resource.conflicted_aspects:
        parts.append(styled(f"conflict: {', '.join(resource.conflicted_aspects)}", "red"))
    return Text(" ").join(parts) if parts else ""


def scoped_id(resource: Any) -> str:
    """Returns a resource ID qualified by its domain, such as "region-a/base"."""
    return f"{resource.domain}/{resource.id}"


def age(message: Message, field: str) -> str:
    """Returns a cell with the age of a time field."""
    time: Timestamp | None = getattr(message, field) if message.HasField(field) else None
    return format_age(time)


def format_due_time(message: Message, field: str) -> str:
    """Returns the time remaining until a timestamp field, such as "in 5m", or "now" if it has passed."""
    text = age(message, field)
    return text if text.startswith("in ") else "now" if message.HasField(field) else ""


def build_field_columns(*fields: str) -> Columns:
    """Returns columns whose headings are derived from the field names."""
    return {field.rpartition(".")[2].replace("_", " ").upper(): field for field in fields}


def format_row(columns: Columns, message: Message) -> list[Cell]:
    """Formats a message as a table row."""
    return [cell(message, source) if isinstance(source, str) else source(message) for source in columns.values()]


def format_rows(columns: Columns, messages: Sequence[Any]) -> list[tuple[Cell, ...]]:
    """Formats messages of one type as table rows. Cells are shared between rows and must not be modified."""
    if not messages:
        return []
    return list(zip(*(_format_column(source, messages) for source in columns.values()), strict=True))


def _format_column(source: str | Callable[[Any], Cell], messages: Sequence[Any]) -> Iterable[Cell]:
    """Formats one column, processing each distinct field value only once."""
    if not isinstance(source, str):
        return map(source, messages)
    parent, name = _resolve_field_path(messages[0], source)
    field = parent.DESCRIPTOR.fields_by_name[name]
    values = list(map(attrgetter(source), messages))
    if isinstance(values[0], Timestamp):
        # A zero timestamp is displayed as unset, so field presence can be ignored.
        values = [(time.seconds, time.nanos) for time in values]
    elif field.has_presence or field.is_repeated or isinstance(values[0], float):
        return (cell(message, source) for message in messages)
    elif field.type == field.TYPE_STRING:
        return map(escape_unprintable, values)
    messages_by_value = dict(zip(values, messages, strict=True))
    cells_by_value = {value: cell(message, source) for value, message in messages_by_value.items()}
    return map(cells_by_value.__getitem__, values)


def exact_time(path: str) -> Callable[[Any], str]:
    """Returns a column formatter that shows a timestamp instead of its age."""

    def format_cell(message: Any) -> str:
        message, name = _resolve_field_path(message, path)
        return format_time(getattr(message, name)) if message.HasField(name) else ""

    return format_cell


def _resolve_field_path(message: Any, path: str) -> tuple[Any, str]:
    """Resolves a field path to the containing message and the field name."""
    *parents, name = path.split(".")
    return reduce(getattr, parents, message), name


def cell(message: Any, path: str) -> Cell:
    """Formats a field as a cell. Timestamps appear as ages, enums are coloured, and unset fields are empty."""
    message, name = _resolve_field_path(message, path)
    field, value = message.DESCRIPTOR.fields_by_name[name], getattr(message, name)
    if field.has_presence and not message.HasField(name):
        return ""
    if isinstance(value, Timestamp):
        return age(message, name)
    if isinstance(value, float):
        return f"{value:g}"
    if field.is_repeated:
        return describe.format_scalars(field, value) or ""
    return enum_cell(message, name) if field.enum_type else describe.format_scalar(field, value) or ""


def show_table(session: Session, columns: Columns, items: Iterable[Any], empty_note: str = "") -> None:
    """Prints a table with one row per item, or `empty_note` if there are no items."""
    items = list(items)
    if session.output.prints_names and items and all(getattr(item, "name", "") for item in items):
        for item in items:
            session.output.name(item.name)
    else:
        visible_columns = {name: source for name, source in columns.items() if session.output.shows_column(name)}
        session.output.table(tuple(visible_columns), format_rows(visible_columns, items), empty_note)


def labels(resource: Any) -> str:
    """Formats a resource's labels, as in "site=harbour,tier=edge"."""
    return ",".join(f"{key}={value}" for key, value in sorted(resource.spec.labels.items()))


def present(session: Session, reply: Message, show: Callable[[], None]) -> None:
    """Prints the reply as JSON or YAML, or calls `show` for human-readable output."""
    if session.output.is_table:
        show()
    else:
        session.output.message(reply)


def present_rows(
    session: Session, reply: Message, columns: Columns, items: Iterable[Any], empty_note: str = ""
) -> None:
    """Prints `reply` as JSON or YAML, or passes `columns`, `items` and `empty_note` to `show_table`."""
    present(session, reply, lambda: show_table(session, columns, items, empty_note))


def present_details(session: Session, reply: Message, subject: Message, headline: Text | None = None) -> None:
    """Prints the reply as JSON or YAML, or an optional headline and all fields of `subject`."""

    def show() -> None:
        if headline is not None:
            session.output.line(headline)
        for line in describe.describe(subject):
            session.output.line(Text(line))

    present(session, reply, show)


def present_write(session: Session, reply: Message, summary: str, etag: str | None = None) -> None:
    """Prints the outcome of a write.

    Args:
        session: The CLI session.
        reply: The reply to the write.
        summary: The message to print, such as "policy a1/p1 changed".
        etag: The etag to print instead of the resource's own etag.
    """
    receipt: WriteReceipt = getattr(reply, "receipt", WriteReceipt())
    etags = [value.etag for _, value in reply.ListFields() if hasattr(value, "etag")]
    if etag is not None:
        etags = [etag]

    def show() -> None:
        if not receipt.domain and not receipt.repeated_request:
            effect = " and would change nothing" if receipt.unchanged else ""
            session.output.line(f"the request is valid{effect}; nothing was written (--dry-run)")
            return
        outcome = f"{_name_resource(reply)} unchanged" if receipt.unchanged else summary
        parts = [outcome, *(f"etag {value}" for value in etags if value), f"by {receipt.controller}"]
        if receipt.durable_at:
            parts.append(f"durable at {', '.join(receipt.durable_at)}")
        session.output.line(*parts)

    present(session, reply, show)
    warn_about_writes(session, [receipt])
    if receipt.repeated_request:
        session.output.note("this request was already applied; showing the original result")


def _name_resource(reply: Message) -> str:
    """Returns the kind and short name of the resource in an update's reply, as in "role binding zone/on-call"."""
    resource = next((value for _, value in reply.ListFields() if hasattr(value, "etag")), None)
    if resource is None:  # It was deleted after the update.
        return "resource"
    kind = re.sub(r"\B(?=[A-Z])", " ", resource.DESCRIPTOR.name).lower()
    return f"{kind} {short_name(resource.name)}"


def warn_about_writes(session: Session, receipts: Iterable[WriteReceipt]) -> None:
    """Warns about writes that are unconfirmed or not yet replicated, once per controller."""
    notes = []
    for receipt in receipts:
        if receipt.unconfirmed and receipt.unchanged:
            notes.append(
                f"{receipt.controller} cannot reach the master-of-record, and compared with the last value that it "
                "knows; a change made there in the meantime stays in effect"
            )
        elif receipt.unconfirmed:
            notes.append(
                f"written by {receipt.controller} autonomously; the write is unconfirmed until the "
                "master-of-record has received it"
            )
        if receipt.arrival_pending and not receipt.unchanged:
            notes.append(
                f"written by {receipt.controller}; the change will be visible at the connected "
                "controller once it has been replicated"
            )
    for note in dict.fromkeys(notes):
        session.output.warn(note)


def print_data_age(session: Session, reply: Any) -> None:
    """Prints the age of the data in the latest reply, and warns about its sites that are not on schedule."""
    if session.output.is_table:
        session.data_age.report_age(reply.as_of_time if reply.HasField("as_of_time") else None)
