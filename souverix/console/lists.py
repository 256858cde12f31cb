"""Pagination and CSV export for lists."""

import copy
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any
from urllib.parse import urlencode

from google.protobuf.timestamp_pb2 import Timestamp
from starlette.responses import Response, StreamingResponse

from souverix.cli.output.csv_writer import format_csv
from souverix.client import AsyncClient, BadInput
from souverix.console.view import PageView

#: Rows per page, which fill about two screens.
PAGE_SIZE = 50

#: Rows per RPC during an export. This is the API's maximum page size.
EXPORT_PAGE_SIZE = 1000

#: Maps each column heading to a function that extracts the cell value from a row.
Columns = Mapping[str, Callable[[Any], object]]


@dataclass(frozen=True)
class Listing:
    """One page of a list. Any listing among a `PageView`'s values can be exported as CSV."""

    rows: Sequence[Any]
    #: The number of rows on previous pages.
    skipped: int
    #: The total number of rows, or None if it is unknown.
    total: int | None
    #: The value of the `key` parameter for the next page, or empty on the last page.
    next_page: str
    #: The query parameter that selects the page. Each list in a view needs its own key.
    key: str
    query: Mapping[str, str]
    columns: Columns
    #: Yields all rows of the list, in batches.
    read_all: Callable[[], AsyncIterator[Sequence[Any]]]
    #: The API response for this page.
    reply: Any = None

    def url(self, page: str = "", **changes: str) -> str:
        """Returns the URL of a page (by default the first), preserving the filter and sort order."""
        # Omit `at`, because `apply_point_in_time` adds it to all links.
        query = {**self.query, "at": "", self.key: page, **changes}
        return "?" + urlencode({name: value for name, value in query.items() if value})


def _get_first_repeated_field(reply: Any) -> Sequence[Any]:
    return list(getattr(reply, next(field.name for field in reply.DESCRIPTOR.fields if field.is_repeated)))


async def fetch_page(
    client: AsyncClient,
    request: Any,
    query: Mapping[str, str],
    columns: Columns,
    *,
    rows: Callable[[Any], Sequence[Any]] = _get_first_repeated_field,
    total: Callable[[Any], int] = lambda reply: getattr(reply, "total_size", 0),
    key: str = "page",
    size: int | None = None,
) -> Listing:
    """Fetches one page of a list that the API paginates.

    Args:
        client: The user's API client.
        request: The list request. Its page token and page size are overridden.
        query: The URL's query parameters.
        columns: The columns for CSV export.
        rows: Extracts the rows from a response. Defaults to the first repeated field.
        total: Extracts the total row count from a response. If more pages follow, a total that does not exceed the rows
            seen so far is treated as unknown.
        key: The query parameter that selects the page.
        size: Rows per page. Defaults to `PAGE_SIZE`.

    Raises:
        ClientError: If the page parameter is invalid or the RPC fails.
    """

    async def read(token: str, size: int) -> Any:
        page_request = copy.deepcopy(request)
        page_request.page_token, page_request.page_size = token, size
        return await client.call(page_request)

    async def read_all() -> AsyncIterator[Sequence[Any]]:
        page = await read("", EXPORT_PAGE_SIZE)
        yield rows(page)
        while page.next_page_token:
            page = await read(page.next_page_token, EXPORT_PAGE_SIZE)
            yield rows(page)

    offset, token = _parse_page(query.get(key, ""))
    reply = await read(token, size or PAGE_SIZE)
    page_rows, reported_total = rows(reply), total(reply)
    seen_count = offset + len(page_rows)
    if reply.next_page_token:
        count, next_page = (
            reported_total if reported_total > seen_count else None,
            f"{seen_count}.{reply.next_page_token}",
        )
    else:
        count, next_page = (reported_total or seen_count) if token else seen_count, ""
    return Listing(page_rows, offset, count, next_page, key, query, columns, read_all, reply)


def paginate(rows: Sequence[Any], query: Mapping[str, str], columns: Columns, *, key: str = "page") -> Listing:
    """Returns one page of the in-memory list `rows`. `query[key]` selects the page.

    Raises:
        BadInput: If the page parameter is invalid.
    """

    async def read_all() -> AsyncIterator[Sequence[Any]]:
        yield rows

    offset, _ = _parse_page(query.get(key, ""))
    if offset >= len(rows):  # The list has shrunk, so show its last page.
        offset = max(len(rows) - 1, 0) // PAGE_SIZE * PAGE_SIZE
    end = offset + PAGE_SIZE
    next_page = str(end) if end < len(rows) else ""
    return Listing(rows[offset:end], offset, len(rows), next_page, key, query, columns, read_all)


def _parse_page(page: str) -> tuple[int, str]:
    """Parses a page parameter into the row offset and the API page token."""
    offset, _, token = (page or "0").partition(".")
    if not offset.isdecimal():
        raise BadInput("invalid page parameter; reopen the list from the menu")
    return int(offset), token


def export_csv(view: PageView, key: str, name: str) -> Response:
    """Streams all rows of the view's listing `key` as a CSV file called `name`.

    If an RPC fails midway, the download is aborted, so that a truncated file cannot be mistaken for a complete one.
    If the node index was behind when the view was loaded, the file's name says so, because CSV has no comments.

    Raises:
        BadInput: If the view has no such listing.
    """
    listings = {value.key: value for value in view.values.values() if isinstance(value, Listing)}
    if key not in listings:
        raise BadInput("the list to export does not exist on this page")
    columns = listings[key].columns

    async def generate_csv() -> AsyncIterator[str]:
        # Without the byte order mark, Excel reads the file in the system's legacy encoding.
        yield "\N{BYTE ORDER MARK}" + _format_csv([columns])
        async for rows in listings[key].read_all():
            yield _format_csv([cell(row) for cell in columns.values()] for row in rows)

    name = "".join(char if char.isascii() and char.isalnum() else "-" for char in name).strip("-")
    suffix = "-incomplete" if view.pending_node_count else ""
    headers = {"Content-Disposition": f'attachment; filename="{name or "list"}{suffix}.csv"'}
    return StreamingResponse(generate_csv(), headers=headers, media_type="text/csv")


def _format_csv(rows: Iterable[Iterable[object]]) -> str:
    return format_csv((map(_format_cell, row) for row in rows), line_end="\r\n")


def _format_cell(value: object) -> object:
    if isinstance(value, Timestamp):
        return Timestamp(seconds=value.seconds).ToJsonString() if value.seconds else ""
    return value
