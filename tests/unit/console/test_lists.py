"""List pagination and export."""

import csv
from typing import Any
from urllib.parse import parse_qsl

import pytest

from souverix.cli.output.csv_writer import format_csv
from souverix.client import AsyncClient, BadInput, Context
from souverix.console.lists import PAGE_SIZE, Listing, export_csv, paginate
from souverix.console.pages.nodes import fetch_node_page
from souverix.console.view import PageView
from souverix.v1 import node_pb2


async def exported_rows(listing: Listing) -> list[list[str]]:
    response: Any = export_csv(PageView("", "", {"rows": listing}), "page", "rows")
    text = "".join([part async for part in response.body_iterator])
    assert text.startswith("\ufeff")
    return list(csv.reader(text[1:].splitlines(keepends=True)))


def test_pages_contain_each_row_once_and_in_order() -> None:
    rows = range(2 * PAGE_SIZE + 1)
    pages = [paginate(rows, {"order": "age"}, {})]
    while (last := pages[-1]).next_page:
        pages.append(paginate(rows, dict(parse_qsl(last.url(last.next_page)[1:])), {}))
    assert [row for page in pages for row in page.rows] == list(rows)
    assert {(page.total, page.url()) for page in pages} == {(len(rows), "?order=age")}


def test_a_list_that_has_become_shorter_shows_its_last_page() -> None:
    assert list(paginate(range(PAGE_SIZE + 1), {"page": "500"}, {}).rows) == [PAGE_SIZE]


@pytest.mark.parametrize("page", ["-1", "x", ".token"])
def test_invalid_page_is_rejected(page: str) -> None:
    with pytest.raises(BadInput, match="invalid page parameter"):
        paginate([], {"page": page}, {})


async def test_export_prevents_formula_injection() -> None:
    formulas = ["=1+1", "+1", "-1", "@A1", " =1"]
    rows = await exported_rows(paginate([*formulas, -1, 'a,"b"\nc'], {}, {"Text": lambda row: row}))
    assert rows == [["Text"], *([f"'{formula}"] for formula in formulas), ["-1"], ['a,"b"\nc']]


@pytest.mark.parametrize("delimiter", ",;\t")
@pytest.mark.parametrize("text", ["a=x;=1+1", "a; @A1", 'a;"=1', "a\t+1", "a\n-1", "\t=1", "\r=1"])
def test_no_delimiter_turns_a_value_into_a_formula(text: str, delimiter: str) -> None:
    lines = format_csv([["n1", text]], "\r\n").splitlines(keepends=True)
    cells = [cell for row in csv.reader(lines, delimiter=delimiter) for cell in row]
    assert not [cell for cell in cells if cell.lstrip().startswith(("=", "+", "-", "@"))]


async def test_large_node_export_uses_a_stable_order() -> None:
    orders = set()

    class Many(AsyncClient):
        async def call(self, request: Any) -> Any:
            orders.add(request.order_by)
            token = "" if request.page_token else "more"
            return node_pb2.ListNodesResponse(total_size=2000, next_page_token=token)

    client = Many(Context(server="127.0.0.1:1"))
    await exported_rows(await fetch_node_page(client, "d", "", {"export": "page", "order": "health"}))
    assert orders == {""}
