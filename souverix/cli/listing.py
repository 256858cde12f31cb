"""Shared implementation of list commands, including the -o, -l, -w and --limit options."""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, MutableSequence, Sequence
from typing import Any

import click
from google.protobuf.message_factory import GetMessageClass

from souverix.cli.global_options import LIST_FORMATS, Format, format_option
from souverix.cli.options import selector_option, short_name
from souverix.cli.output.output import Cell
from souverix.cli.output.table import Key, get_key_columns
from souverix.cli.requests import apply_options
from souverix.cli.results import Columns, format_row, present_rows
from souverix.cli.selectors import Selector
from souverix.cli.session import Session
from souverix.client.client import Unary
from souverix.client.errors import BadInput
from souverix.formatting import enum_field_name
from souverix.settings.options import Decorator, combined, option
from souverix.v1 import reads_pb2

#: Maximum number of rows of a watch's initial state that are buffered to align their columns.
MAX_BATCH_ROWS = 1000


def options(
    request_type: Any = None,
    *,
    limit: int = 1000,
    watch: bool = False,
    has_node_filter: bool = False,
    formats: Collection[Format] = LIST_FORMATS,
) -> Decorator:
    """Returns the options for a list command, as used by `send_list`.

    If the kind has no labels or cannot be watched, -l or -w fails with an explanation.

    Args:
        request_type: The command's List request type, if any.
        limit: The default value of --limit.
        watch: Whether to offer -w even if no Watch RPC matches the request.
        has_node_filter: Whether the command already gets -l from its node filter options.
        formats: Which of `-o name` and `-o csv` the command supports.
    """
    descriptor = request_type.DESCRIPTOR if request_type else None
    fields = descriptor.fields_by_name if descriptor else {}
    decorators = [format_option(formats)]
    if descriptor and _has_labels(descriptor):
        # For requests with a filter, `options.filter_option` provides -l.
        decorators += [] if "filter" in fields else [selector_option()]
    elif not has_node_filter:
        labeled_kinds = "nodes, domains, policies, jobs, relationships, artifacts and role bindings"
        reason = "these resources have no labels"
        decorators.append(
            _unsupported_option("-l --selector SELECTOR", reason, f"-l is only supported when listing {labeled_kinds}")
        )
    if watch or (descriptor and _find_watch_request(descriptor)):
        decorators.append(option("-w --watch", "After listing, watch for changes until interrupted."))
    else:
        decorators.append(
            _unsupported_option("-w --watch", "these resources cannot be watched", "poll by rerunning the command")
        )
    if "page_size" in fields:
        help = "Maximum number of entries, or 0 for all. Ignored when watching."
        decorators.append(option("--limit N", help, type=click.IntRange(min=0), default=limit))
    return combined(*decorators)


def _unsupported_option(usage: str, reason: str, next_step: str) -> Decorator:
    """Returns a hidden option that fails with an explanation of why it is unsupported."""

    def reject(context: click.Context, parameter: click.Parameter, value: object) -> None:
        if value not in (None, False):
            raise BadInput(f"{context.command_path} does not support {parameter.opts[0]}: {reason}", next_step)

    return option(usage, f"Not supported: {reason}.", hidden=True, expose_value=False, callback=reject)


def reject_selector(option_values: Mapping[str, Any]) -> None:
    """Raises `BadInput` if a selector or filter is set. Called by commands that were given a resource name."""
    if any(map(option_values.get, ("selector", "filter", "node_filter"))):
        raise BadInput(
            "a name cannot be combined with -l, --filter or another filter", "remove either the name or the filter"
        )


def send_list[Reply](
    session: Session,
    request: Unary[Reply],
    option_values: Mapping[str, Any],
    columns: Columns,
    empty_note: str,
    only_name: str = "",
) -> Reply:
    """Sends a List request, prints the items and returns the reply. With -w, watches until interrupted instead.

    Args:
        session: The CLI session.
        request: The List request.
        option_values: The command's options, which are copied into the request.
        columns: The table columns.
        empty_note: The message to print if there are no items.
        only_name: If set, restricts a watch to the resource with this full name.

    Raises:
        BadInput: If an option cannot be combined with -w.
        ApiError: If an RPC fails.
    """
    apply_options(request, option_values)
    if option_values.get("watch"):
        send_watch(session, _to_watch_request(request, only_name), option_values, columns, only_name)
    selector: Selector | None = option_values.get("selector")
    predicate = (lambda item: selector.matches(item.spec.labels)) if selector else None
    reply: Any = fetch_list(session, request, option_values.get("limit", 0), predicate)
    present_rows(session, reply, columns, list_items(reply), empty_note)
    typed_reply: Reply = reply
    return typed_reply


def fetch_list[Reply](
    session: Session, request: Unary[Reply], limit: int, predicate: Callable[[Any], bool] | None = None
) -> Reply:
    """Fetches the first `limit` items (0 for all) that satisfy `predicate`. Raises `ApiError`."""
    if not hasattr(request, "page_size"):
        reply = session.connection.call(request)
    else:
        reply = session.connection.fetch_all(request, 0 if predicate else limit)
    if predicate:
        items = list_items(reply)
        matches = list(filter(predicate, items))
        if 0 < limit < len(matches):
            session.output.note(f"showing only the first {limit} results; set `limit` to 0 to show all")
        del items[:]
        items.extend(matches[: limit or None])
    return reply


def list_items(reply: Any) -> MutableSequence[Any]:
    """Returns the items in a List response."""
    items: MutableSequence[Any] = getattr(reply, _items_field(reply.DESCRIPTOR).name)
    return items


def send_watch(
    session: Session, request: Any, option_values: Mapping[str, Any], columns: Columns, only_name: str = ""
) -> None:
    """Sends a Watch request, and prints the current state and then each change.

    `option_values`, `columns` and `only_name` have the same meaning as in `send_list`.
    """
    apply_options(request, option_values)
    replies = session.connection.watch(request)
    if only_name or option_values.get("selector"):
        replies = _filter_replies(replies, only_name, option_values.get("selector"))
    print_changes(session, replies, columns)


def _filter_replies(replies: Iterable[Any], only_name: str, selector: Selector | None) -> Iterator[Any]:
    """Filters watch replies by name and selector. A resource that stops matching is reported as deleted."""
    selected_names: set[str] = set()
    for reply in replies:
        if reply.bookmark:
            yield reply
            continue
        name = reply.deleted or reply.changed.name
        is_selected = not reply.deleted and only_name in ("", name)
        if is_selected and (selector is None or selector.matches(reply.changed.spec.labels)):
            selected_names.add(name)
            yield reply
        elif name in selected_names:
            selected_names.remove(name)
            reply.deleted = name
            yield reply


def print_changes(session: Session, replies: Iterable[Any], columns: Columns) -> None:
    """Prints watch replies as they arrive. Propagates any error from `replies`."""
    output = session.output
    if not output.is_table:
        for reply in replies:
            output.stream_message(reply)
        return
    key_indexes = get_key_columns(tuple(columns))
    headings = [Key(name) if index in key_indexes else name for index, name in enumerate(columns)]
    write_rows = output.open_table([Key("EVENT"), *headings])
    event = "existing"
    rows: list[Sequence[Cell]] = []
    try:
        for reply in replies:
            reply_kind = reply.WhichOneof("step")
            is_released = getattr(reply, "cause", 0) == reads_pb2.REMOVAL_CAUSE_RELEASED
            if reply_kind == "changed" and output.prints_names and hasattr(reply.changed, "name"):
                output.name(reply.changed.name)
            elif reply_kind == "changed":
                rows.append([event, *format_row(columns, reply.changed)])
            elif reply_kind == "deleted" and output.prints_names:
                output.name(reply.deleted)
            elif reply_kind == "deleted":
                name = short_name(reply.deleted)
                cells = [name if index == key_indexes[-1] else "" for index in range(len(columns))]
                rows.append(["released" if is_released else "removed", *cells])
            if reply.bookmark or event != "existing" or len(rows) >= MAX_BATCH_ROWS:
                write_rows(rows)
                rows.clear()
            if reply_kind == "deleted" and getattr(reply, "cause", 0) and not is_released:
                cause = enum_field_name(reply, "cause").lower().replace("_", " ")
                destination = f" to {reply.moved_to_domain}" if reply.moved_to_domain else ""
                output.note(f"{reply.deleted}: {cause}{destination}")
            if reply.bookmark and event == "existing":
                output.note("watching for changes")
                event = "changed"
    finally:
        write_rows(rows)


def _to_watch_request(request: Any, only_name: str) -> Any:
    """Converts a List request to the equivalent Watch request. Raises `BadInput` if a field is not supported."""
    watch_type = GetMessageClass(_find_watch_request(request.DESCRIPTOR))
    fields = {field.name: value for field, value in request.ListFields()}
    for name in fields.keys() - watch_type.DESCRIPTOR.fields_by_name.keys():
        parameters = click.get_current_context().command.params
        flag = next((parameter.opts[0] for parameter in parameters if parameter.name == name), name)
        raise BadInput(f"{flag} and --watch cannot be combined", "remove one of the two options")
    # Narrow the watch, so that most other resources are filtered out on the server.
    collection, _, rest = only_name.partition("/")
    if collection == "domains":
        fields["domain"] = rest.partition("/")[0]
    elif collection == "nodes":
        fields["filter"] = f'id = "{rest}"'
    return watch_type(**fields)


def _find_watch_request(list_request: Any) -> Any:
    """Returns the Watch request descriptor that corresponds to a List request descriptor, or None."""
    name = f"Watch{list_request.name.removeprefix('List')}"
    return list_request.file.message_types_by_name.get(name)


def _has_labels(list_request: Any) -> bool:
    reply = list_request.file.message_types_by_name[list_request.name.replace("Request", "Response")]
    spec = _items_field(reply).message_type.fields_by_name.get("spec")
    return spec is not None and "labels" in spec.message_type.fields_by_name


def _items_field(reply: Any) -> Any:
    return next(field for field in reply.fields if field.is_repeated)
