"""Lists: one page of rows, the total, the ways to other pages, and the whole list as CSV."""

from __future__ import annotations

import copy
import csv
import io
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any
from urllib.parse import urlencode

from google.protobuf.timestamp_pb2 import Timestamp
from starlette.responses import Response, StreamingResponse

from souverix.client import AsyncClient, BadInput
from souverix.console.view import View

#: Rows on a page: about two screens.
PAGE_SIZE = 50

#: Rows that an export asks for at once: the most that the API gives.
EXPORT_PAGE_SIZE = 1000

#: The columns of an export: each heading, and how to get its cell from a row.
Columns = Mapping[str, Callable[[Any], object]]


@dataclass(frozen=True)
class Listing:
    """One page of a list. It can be exported if it is one of the values of a `View`."""

    rows: Sequence[Any]
    #: How many rows the earlier pages have.
    skipped: int
    #: Rows of all pages; None if that is not known.
    total: int | None
    #: What `key` is in the address of the next page; empty on the last one.
    next_page: str
    #: The parameter of the address that selects the page. Two lists side by side differ in it.
    key: str
    query: Mapping[str, str]
    columns: Columns
    #: Yields all rows of the list, in parts.
    read_all: Callable[[], AsyncIterator[Sequence[Any]]]
    #: The answer of the API for this page.
    reply: Any = None

    def address(self, page: str = "", **changes: str) -> str:
        """Returns the address of a page of this list, by default the first, with the same filter and order."""
        # `keep_time` adds the time to all links.
        query = {**self.query, "at": "", self.key: page, **changes}
        return "?" + urlencode({name: value for name, value in query.items() if value})


def _first_list(reply: Any) -> Sequence[Any]:
    return list(getattr(reply, next(f.name for f in reply.DESCRIPTOR.fields if f.is_repeated)))


async def paged(
    client: AsyncClient,
    request: Any,
    query: Mapping[str, str],
    columns: Columns,
    *,
    rows: Callable[[Any], Sequence[Any]] = _first_list,
    total: Callable[[Any], int] = lambda reply: getattr(reply, "total_size", 0),
    key: str = "page",
    size: int | None = None,
) -> Listing:
    """Returns the page that `query` selects of a list that the API orders. Raises `ClientError`.

    `rows` and `total` read an answer. A total that is less than the rows which were seen counts as unknown.
    """

    async def read(token: str, size: int) -> Any:
        sent = copy.deepcopy(request)
        sent.page_token, sent.page_size = token, size
        return await client.call(sent)

    async def read_all() -> AsyncIterator[Sequence[Any]]:
        part = await read("", EXPORT_PAGE_SIZE)
        yield rows(part)
        while part.next_page_token:
            part = await read(part.next_page_token, EXPORT_PAGE_SIZE)
            yield rows(part)

    skipped, token = _position(query.get(key, ""))
    reply = await read(token, size or PAGE_SIZE)
    found, told = rows(reply), total(reply)
    seen = skipped + len(found)
    if reply.next_page_token:
        count, next_page = told if told > seen else None, f"{seen}.{reply.next_page_token}"
    else:
        count, next_page = (told or seen) if token else seen, ""
    return Listing(found, skipped, count, next_page, key, query, columns, read_all, reply)


def sliced(
    rows: Sequence[Any], query: Mapping[str, str], columns: Columns, *, key: str = "page"
) -> Listing:
    """Returns the page that `query` selects of a list that is here whole, and in order. Raises `BadInput`."""

    async def read_all() -> AsyncIterator[Sequence[Any]]:
        yield rows

    skipped, _ = _position(query.get(key, ""))
    if skipped >= len(rows):  # The list has become shorter.
        skipped = max(len(rows) - 1, 0) // PAGE_SIZE * PAGE_SIZE
    end = skipped + PAGE_SIZE
    next_page = str(end) if end < len(rows) else ""
    return Listing(rows[skipped:end], skipped, len(rows), next_page, key, query, columns, read_all)


def _position(page: str) -> tuple[int, str]:
    """Returns how many rows come before a page, and its token."""
    skipped, _, token = (page or "0").partition(".")
    if not skipped.isdecimal():
        raise BadInput("the list has no such page; open the list again from the menu")
    return int(skipped), token


def export(view: View, key: str, name: str) -> Response:
    """Returns the whole of a list of a view as the file `name`.csv. Raises `BadInput` if it has no such list.

    If the controller fails in the middle, the download fails: a part never passes for the whole.
    """
    lists = {each.key: each for each in view.values.values() if isinstance(each, Listing)}
    if key not in lists:
        raise BadInput("this page has no such list to export")
    columns = lists[key].columns

    async def lines() -> AsyncIterator[str]:
        yield _csv([columns])
        async for rows in lists[key].read_all():
            yield _csv([cell(row) for cell in columns.values()] for row in rows)

    name = "".join(each if each.isascii() and each.isalnum() else "-" for each in name).strip("-")
    headers = {"Content-Disposition": f'attachment; filename="{name or "list"}.csv"'}
    return StreamingResponse(lines(), headers=headers, media_type="text/csv")


def _csv(rows: Iterable[Iterable[object]]) -> str:
    text = io.StringIO()
    csv.writer(text).writerows(map(_cell, row) for row in rows)
    return text.getvalue()


def _cell(value: object) -> object:
    if isinstance(value, Timestamp):
        return Timestamp(seconds=value.seconds).ToJsonString() if value.seconds else ""
    if value is None or isinstance(value, int | float):
        return value
    # Nodes and other people write these texts, and a spreadsheet would run them as formulas.
    text = str(value)
    return f"'{text}" if text.lstrip().startswith(("=", "+", "-", "@")) else text
