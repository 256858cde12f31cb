"""Shows results of all kinds of resources in the same way: styles, marks, ages, and the outcome of a write."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import reduce
from operator import attrgetter
from typing import Any

from google.protobuf.message import Message
from google.protobuf.timestamp_pb2 import Timestamp
from rich.text import Text

from souverix.cli.output import describe
from souverix.cli.output.output import Cell, escape_unprintable, styled
from souverix.cli.output.times import format_age, format_time
from souverix.cli.session import Session
from souverix.formatting import counted, enum_field_name
from souverix.v1.reads_pb2 import ReadModelFreshness
from souverix.v1.receipt_pb2 import WriteReceipt

#: The columns of a table. Each shows a field, such as "spec.version", or what a function returns for a message.
Columns = Mapping[str, str | Callable[[Any], Cell]]

# The style of a word is the same in all tables.
_STYLES = {
    "green": {
        "LIVE", "ACTIVE", "OK", "SUCCEEDED", "ALLOWED", "intact", "IN_SPEC", "VERIFIED", "SCHEDULED", "COMPLIANT",
    },
    "blue": {"EDGE_CACHED"},
    "yellow": {
        "DELAYED", "AUTONOMOUS", "RETURNING", "REPLAYING", "CATCHING_UP", "HANDSHAKE",
        "ADMITTED", "RECONCILING", "VIOLATING", "incomplete",
        "DRIFTING", "MEDIUM", "UPDATING", "DEGRADED", "PENDING", "DISPATCHED", "OBSERVED", "PROVISIONING", "ENROLLED",
    },
    "red": {
        "DISCONNECTED", "FAILED", "QUARANTINED", "EXPIRED", "REJECTED", "INDETERMINATE", "DENIED",
        "CANCELLED", "UNSIGNED", "UNVERIFIABLE", "UNVERIFIED", "corrupt", "HIGH", "CRITICAL",
    },
}  # fmt: skip
_STYLE_OF = {word: style for style, words in _STYLES.items() for word in words}


def word(message: Message, field: str) -> Text:
    """Returns a cell with the word of an enum field, in the word's colour."""
    return coloured(enum_field_name(message, field))


def coloured(text: str) -> Text:
    """Returns a cell with a word in its colour."""
    return styled(text, _STYLE_OF.get(text, ""))


def marks(resource: Any) -> Cell:
    """Returns a cell with important marks: "unconfirmed", "conflict: policy"."""
    parts = [styled("unconfirmed", "yellow")] if resource.unconfirmed else []
    if resource.conflicted_aspects:
        parts.append(styled(f"conflict: {', '.join(resource.conflicted_aspects)}", "red"))
    return Text(" ").join(parts) if parts else ""


def scoped_id(resource: Any) -> str:
    """Returns the id of a resource with its domain: "region-a/base"."""
    return f"{resource.domain}/{resource.id}"


def age(message: Message, field: str) -> str:
    """Returns a cell with the age of a time field."""
    time: Timestamp | None = getattr(message, field) if message.HasField(field) else None
    return format_age(time)


def due(message: Message, field: str) -> str:
    """Returns a cell with the time until something is expected: "in 5m", or "now" once that time has come."""
    text = age(message, field)
    return text if text.startswith("in ") else "now" if message.HasField(field) else ""


def columns_of(*fields: str) -> Columns:
    """Returns columns that are named like their fields."""
    return {field.rpartition(".")[2].replace("_", " ").upper(): field for field in fields}


def cells(columns: Columns, message: Message) -> list[Cell]:
    """Returns a message as a row of a table."""
    return [
        cell(message, source) if isinstance(source, str) else source(message)
        for source in columns.values()
    ]


def rows_of(columns: Columns, messages: Sequence[Any]) -> list[tuple[Cell, ...]]:
    """Returns the `cells` of many messages of one type. Rows share equal cells, so nobody may change them."""
    if not messages:
        return []
    return list(zip(*(_column(source, messages) for source in columns.values()), strict=True))


def _column(source: str | Callable[[Any], Cell], messages: Sequence[Any]) -> Iterable[Cell]:
    """Formats each distinct value of a field only once."""
    if not isinstance(source, str):
        return map(source, messages)
    holder, name = _holder(messages[0], source)
    field = holder.DESCRIPTOR.fields_by_name[name]
    values = list(map(attrgetter(source), messages))
    if isinstance(values[0], Timestamp):
        # The zero time is shown like an absent one.
        values = [(time.seconds, time.nanos) for time in values]
    elif field.has_presence or field.is_repeated or isinstance(values[0], float):
        return (cell(message, source) for message in messages)
    elif field.type == field.TYPE_STRING:
        return map(escape_unprintable, values)
    samples = dict(zip(values, messages, strict=True))
    formatted = {value: cell(message, source) for value, message in samples.items()}
    return map(formatted.__getitem__, values)


def exact_time(path: str) -> Callable[[Any], str]:
    """Returns the source of a column that shows a time itself instead of its age."""

    def format_cell(message: Any) -> str:
        message, name = _holder(message, path)
        return format_time(getattr(message, name)) if message.HasField(name) else ""

    return format_cell


def _holder(message: Any, path: str) -> tuple[Any, str]:
    """Returns the message that has the field at the end of a path, and the field's name."""
    *parents, name = path.split(".")
    return reduce(getattr, parents, message), name


def cell(message: Any, path: str) -> Cell:
    """Formats a field: the age of a time, the word of an enum in its colour, "" if the field is not set."""
    message, name = _holder(message, path)
    field, value = message.DESCRIPTOR.fields_by_name[name], getattr(message, name)
    if field.has_presence and not message.HasField(name):
        return ""
    if isinstance(value, Timestamp):
        return age(message, name)
    if isinstance(value, float):
        return f"{value:g}"
    if field.is_repeated:
        return describe.format_scalars(field, value) or ""
    return word(message, name) if field.enum_type else describe.format_scalar(field, value) or ""


def show_table(
    session: Session, columns: Columns, items: Iterable[Any], empty_note: str = ""
) -> None:
    """Prints a table with one row for each item. `empty_note` is the note without items."""
    items = list(items)
    if session.output.prints_names and items and all(getattr(each, "name", "") for each in items):
        for each in items:
            session.output.name(each.name)
    else:
        shown = {name: source for name, source in columns.items() if session.output.shows(name)}
        session.output.table(tuple(shown), rows_of(shown, items), empty_note)


def labels(resource: Any) -> str:
    """Returns a cell with the labels of a resource: "site=harbour,tier=edge"."""
    return ",".join(f"{key}={value}" for key, value in sorted(resource.spec.labels.items()))


def present(session: Session, reply: Message, show: Callable[[], None]) -> None:
    """Prints the reply as JSON or YAML, or calls `show` to print it for people."""
    if session.output.is_table:
        show()
    else:
        session.output.message(reply)


def present_rows(
    session: Session, reply: Message, columns: Columns, items: Iterable[Any], empty_note: str = ""
) -> None:
    """Prints the reply as JSON or YAML, or its items like `show_table`."""
    present(session, reply, lambda: show_table(session, columns, items, empty_note))


def present_details(session: Session, reply: Message, subject: Message) -> None:
    """Prints the reply as JSON or YAML, or all fields of `subject`."""

    def show() -> None:
        for line in describe.describe(subject):
            session.output.line(Text(line))

    present(session, reply, show)


def present_write(session: Session, reply: Message, done: str, etag: str | None = None) -> None:
    """Prints the outcome of a write. `done` says what was written, such as "policy a1/p1 set". `etag` is the one that
    the command's `--etag` takes, if that is not the resource's.
    """
    receipt: WriteReceipt = getattr(reply, "receipt", WriteReceipt())
    etags = [value.etag for _, value in reply.ListFields() if hasattr(value, "etag")]
    if etag is not None:
        etags = [etag]

    def show() -> None:
        if not receipt.domain and not receipt.repeated_request:
            session.output.line("the request is valid; nothing was written (--dry-run)")
            return
        parts = [done, *(f"etag {each}" for each in etags if each), f"by {receipt.controller}"]
        if receipt.durable_at:
            parts.append(f"durable at {', '.join(receipt.durable_at)}")
        session.output.line(*parts)

    present(session, reply, show)
    warn_of_writes(session, [receipt])
    if receipt.repeated_request:
        session.output.note(
            "this request was already carried out earlier: this is its first outcome"
        )


def warn_of_writes(session: Session, receipts: Iterable[WriteReceipt]) -> None:
    """Warns of unconfirmed writes and of writes that have not arrived yet, once for each controller."""
    notes = []
    for receipt in receipts:
        if receipt.unconfirmed:
            notes.append(
                f"written by {receipt.controller} under its autonomy: the write is unconfirmed until the"
                " master-of-record has received it"
            )
        if receipt.arrival_pending:
            notes.append(
                f"written by {receipt.controller}; the controller that you asked has not received the write yet, and"
                " shows it later"
            )
    for note in dict.fromkeys(notes):
        session.output.warn(note)


def note_freshness(session: Session, reply: Any) -> None:
    """Prints the age of an answer, and the number of nodes whose latest changes it does not include yet."""
    if not session.output.is_table:
        return
    if reply.HasField("as_of_time"):
        session.output.note(f"as of {age(reply, 'as_of_time')} ago")
    else:
        session.output.note(
            "as of: unknown, because nothing has arrived yet from one of these domains"
        )
    pending = getattr(reply, "read_model", ReadModelFreshness()).pending_node_count
    if pending:
        session.output.note(
            f"{counted(pending, 'node')} with changes that are not included yet: new nodes are missing, others are"
            " filtered and counted as they were; `current` waits for them"
        )
