"""What all lists share: the options -o, -l, -w and --limit, as far as the API of a kind allows them."""

from __future__ import annotations

from collections.abc import (
    Callable,
    Collection,
    Iterable,
    Iterator,
    Mapping,
    MutableSequence,
    Sequence,
)
from typing import Any, TypeVar

import click
from google.protobuf.message_factory import GetMessageClass

from souverix.cli.global_options import LIST_FORMATS, Format, format_option
from souverix.cli.options import selector_option, short_name
from souverix.cli.output.output import Cell
from souverix.cli.output.table import Key, key_columns
from souverix.cli.requests import fill
from souverix.cli.results import Columns, cells, present_rows
from souverix.cli.selectors import Selector
from souverix.cli.session import Session
from souverix.client.client import Unary
from souverix.client.errors import BadInput
from souverix.formatting import enum_field_name
from souverix.settings.options import Decorator, combined, option

Reply = TypeVar("Reply")

#: Rows of a watch's initial state that are printed together, so that their columns line up.
MAX_BATCH_ROWS = 1000


def options(
    request_type: Any = None,
    *,
    limit: int = 1000,
    watch: bool = False,
    of_nodes: bool = False,
    formats: Collection[Format] = LIST_FORMATS,
) -> Decorator:
    """Returns the options of a command that prints rows, for `send_list`.

    `request_type` is its List request, if it has one; `limit` is the default of --limit. With `watch`, the command
    has -w even if no Watch method matches the request. Without labels or a watch, -l and -w are refused.
    `formats` says which of `-o name` and `-o csv` it has. With `of_nodes`, its -l is that of the filter of nodes.
    """
    descriptor = request_type.DESCRIPTOR if request_type else None
    fields = descriptor.fields_by_name if descriptor else {}
    decorators = [format_option(formats)]
    if descriptor and _has_labels(descriptor):
        # `options.filter_option` has -l for requests with a filter.
        decorators += [] if "filter" in fields else [selector_option()]
    elif not of_nodes:
        labeled = "nodes, domains, policies, jobs, relationships, artifacts and role bindings"
        reason = "it shows no labels"
        decorators.append(
            _refused("-l --selector SELECTOR", reason, f"-l is for the lists of {labeled}")
        )
    if watch or (descriptor and _watch_request(descriptor)):
        decorators.append(option("-w --watch", "Then show every change, until interrupted."))
    else:
        decorators.append(
            _refused("-w --watch", "the API cannot watch these", "repeat the command instead")
        )
    if "page_size" in fields:
        help = "Maximum number of entries; 0 means all. A watch has no limit."
        decorators.append(option("--limit N", help, type=click.IntRange(min=0), default=limit))
    return combined(*decorators)


def _refused(usage: str, reason: str, next_step: str) -> Decorator:
    """Returns a hidden option that says why the command does not have it."""

    def refuse(context: click.Context, parameter: click.Parameter, value: object) -> None:
        if value not in (None, False):
            raise BadInput(
                f"{context.command_path} has no {parameter.opts[0]}: {reason}", next_step
            )

    return option(usage, f"Refused: {reason}.", hidden=True, expose_value=False, callback=refuse)


def refuse_selector(option_values: Mapping[str, Any]) -> None:
    """For a command that was given a name. Raises `BadInput` if it was also given -l or --filter."""
    if any(map(option_values.get, ("selector", "filter", "node_filter"))):
        raise BadInput(
            "a name cannot be combined with -l or --filter, or another filter", "remove one of them"
        )


def send_list(
    session: Session,
    request: Unary[Reply],
    option_values: Mapping[str, Any],
    columns: Columns,
    empty_note: str,
    only_name: str = "",
) -> Reply:
    """Fills a List request from the options, prints the items, and returns the reply. `empty_note` is the note without
    items.

    With -w it watches instead, and ends only by an error or an interrupt. `only_name` limits the watch to the resource
    with this full name. Raises `BadInput` if the watch does not support an option, and `Refused` if a call fails.
    """
    fill(request, option_values)
    if option_values.get("watch"):
        send_watch(session, _as_watch(request, only_name), option_values, columns, only_name)
    selector: Selector | None = option_values.get("selector")
    keep = (lambda item: selector.matches(item.spec.labels)) if selector else None
    reply: Any = fetch_list(session, request, option_values.get("limit", 0), keep)
    present_rows(session, reply, columns, items_of(reply), empty_note)
    typed_reply: Reply = reply
    return typed_reply


def fetch_list(
    session: Session, request: Unary[Reply], limit: int, keep: Callable[[Any], bool] | None = None
) -> Reply:
    """Returns a reply with the first `limit` items (0: all) that `keep` accepts. Raises `Refused`."""
    if not hasattr(request, "page_size"):
        reply = session.connection.call(request)
    else:
        reply = session.connection.fetch_all(request, 0 if keep else limit)
    if keep:
        items = items_of(reply)
        kept = list(filter(keep, items))
        if 0 < limit < len(kept):
            session.output.note(f"the list is longer than {limit}; `limit` 0 shows all")
        del items[:]
        items.extend(kept[: limit or None])
    return reply


def items_of(reply: Any) -> MutableSequence[Any]:
    """Returns the items in the reply of a list."""
    items: MutableSequence[Any] = getattr(reply, _items_field(reply.DESCRIPTOR).name)
    return items


def send_watch(
    session: Session,
    request: Any,
    option_values: Mapping[str, Any],
    columns: Columns,
    only_name: str = "",
) -> None:
    """Like `send_list`, for a Watch request: prints the current state, and then each change."""
    fill(request, option_values)
    replies = session.connection.watch(request)
    if only_name or option_values.get("selector"):
        replies = _select(replies, only_name, option_values.get("selector"))
    print_changes(session, replies, columns)


def _select(replies: Iterable[Any], only_name: str, selector: Selector | None) -> Iterator[Any]:
    """Yields the replies about the selected resources. One that stops matching is reported as deleted."""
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
    """Prints the replies of a watch as they arrive. Raises what `replies` raises."""
    output = session.output
    if not output.is_table:
        for reply in replies:
            output.stream_message(reply)
        return
    keys = key_columns(tuple(columns))
    headings = [Key(name) if index in keys else name for index, name in enumerate(columns)]
    write = output.open_table([Key("EVENT"), *headings])
    event = "existing"
    rows: list[Sequence[Cell]] = []
    try:
        for reply in replies:
            step = reply.WhichOneof("step")
            if step == "changed" and output.prints_names and hasattr(reply.changed, "name"):
                output.name(reply.changed.name)
            elif step == "changed":
                rows.append([event, *cells(columns, reply.changed)])
            elif step == "deleted" and output.prints_names:
                output.name(reply.deleted)
            elif step == "deleted":
                name = short_name(reply.deleted)
                rows.append(
                    [
                        "removed",
                        *(name if index == keys[-1] else "" for index in range(len(columns))),
                    ]
                )
            if reply.bookmark or event != "existing" or len(rows) >= MAX_BATCH_ROWS:
                write(rows)
                rows.clear()
            if step == "deleted" and getattr(reply, "cause", 0):
                cause = enum_field_name(reply, "cause").lower().replace("_", " ")
                where = f" to {reply.moved_to_domain}" if reply.moved_to_domain else ""
                output.note(f"{reply.deleted}: {cause}{where}")
            if reply.bookmark and event == "existing":
                output.note("this is the present state; changes follow")
                event = "changed"
    finally:
        write(rows)


def _as_watch(request: Any, only_name: str) -> Any:
    """Returns the Watch request that selects the same as a List request. Raises `BadInput` if there is none."""
    watch_type = GetMessageClass(_watch_request(request.DESCRIPTOR))
    fields = {field.name: value for field, value in request.ListFields()}
    for name in fields.keys() - watch_type.DESCRIPTOR.fields_by_name.keys():
        parameters = click.get_current_context().command.params
        flag = next((each.opts[0] for each in parameters if each.name == name), name)
        raise BadInput(f"{flag} and --watch cannot be combined", "remove one of them")
    # Narrow the watch, so that the controller leaves out most other resources.
    collection, _, rest = only_name.partition("/")
    if collection == "domains":
        fields["domain"] = rest.partition("/")[0]
    elif collection == "nodes":
        fields["filter"] = f'id = "{rest}"'
    return watch_type(**fields)


def _watch_request(list_request: Any) -> Any:
    """Returns the descriptor of the Watch request that belongs to that of a List request, or None."""
    name = f"Watch{list_request.name.removeprefix('List')}"
    return list_request.file.message_types_by_name.get(name)


def _has_labels(list_request: Any) -> bool:
    reply = list_request.file.message_types_by_name[
        list_request.name.replace("Request", "Response")
    ]
    spec = _items_field(reply).message_type.fields_by_name.get("spec")
    return spec is not None and "labels" in spec.message_type.fields_by_name


def _items_field(reply: Any) -> Any:
    return next(field for field in reply.fields if field.is_repeated)
