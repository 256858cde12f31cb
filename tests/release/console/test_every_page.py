"""Checks on every reachable page, crawled as a zone administrator at each level and during a partition."""

import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from datetime import UTC, datetime
from functools import cache
from typing import Literal, NamedTuple

import httpx
import pytest
from axe_playwright_python.base import AXE_SCRIPT
from playwright.sync_api import Browser, ViewportSize, expect

from souverix.client import Client
from souverix.v1 import audit_pb2
from tests.process.console.stage import ADMIN, HARBOUR, HARBOUR_ADMIN, MINE_ADMIN, REGION, TOP, SampleFederation
from tests.process.console.windows import BARRIERS, open_console_page
from tests.release.console.crawl import Document, crawl, samples
from tests.release.console.figures import MESSAGES, Figures, agrees
from tools.lab.browser import PHONE, WIDE
from tools.lab.waiting import DEADLINE_S, wait_until

#: The user, the controller, and whether the harbour is partitioned.
VISITS = {
    "fleet": (ADMIN, TOP, False),
    "zone at the top": (HARBOUR_ADMIN, TOP, False),
    "zone at the region": (HARBOUR_ADMIN, REGION, False),
    "zone": (HARBOUR_ADMIN, HARBOUR, False),
    "zone cut off": (HARBOUR_ADMIN, HARBOUR, True),
}

#: The last word of each value of the API's enums, such as LIVE, without acronyms.
CONSTANTS = {word for name in MESSAGES for word in re.findall(r"\w_([A-Z]{4,})$", name)} - {
    "SBOM",
    "SPDX",
    "OIDC",
    "JSON",
}

#: An enum's value, an ISO time, a full resource name, a command, or a Python repr.
FOR_MACHINES = re.compile(
    rf"\b([A-Z]+_[A-Z_]+|{'|'.join(CONSTANTS)})\b|\d\d-\d\d-\d\dT\d\d"
    r"|\b(domains|nodes|controllers)/\w|souverixctl|\['|\{'"
)

#: A number that stands alone, a share, or a number of things in the fleet.
COUNT = re.compile(
    r"^\d[\d,]*$|\d %|(?<![\w.:-])\d[\d,]* (of|node|domain|item|rollout|conflict|relay|package|event|polic)"
)

SCREENS: dict[Literal["light", "dark"], ViewportSize] = {"light": WIDE, "dark": PHONE}

pytestmark = pytest.mark.timeout(600)


class Visit(NamedTuple):
    http: httpx.Client
    client: Client
    pages: list[Document]
    #: The denials that the audit log recorded during the crawl.
    refusals: list[str]


Crawled = Callable[[str], list[Document]]


@pytest.fixture(scope="module")
def crawled_pages(stage: SampleFederation) -> Crawled:
    """Returns the pages of a visit, and reads them only once."""
    return cache(lambda name: list(crawl(stage.http(*VISITS[name][:2]))))


@pytest.fixture(scope="module", params=VISITS)
def visit(request: pytest.FixtureRequest, stage: SampleFederation, crawled_pages: Crawled) -> Iterator[Visit]:
    user, at, is_cut = VISITS[request.param]
    if is_cut:
        stage.cut(HARBOUR)
    http = stage.http(user, at)
    pages = crawled_pages(request.param)
    rejection = audit_pb2.ListAuditEntriesRequest(
        domain=at, include_subtree=True, principal=f"user:{user}", outcome=audit_pb2.AUDIT_OUTCOME_DENIED
    )
    refusals = [entry.record.message for entry in stage.client(ADMIN, at).call(rejection).entries]
    yield Visit(http, stage.client(user, at), pages, refusals)
    if is_cut:
        stage.heal(HARBOUR)


def _assert_none(faults: Iterable[tuple[str, Document]]) -> None:
    found = {fault: page.address for fault, page in faults}
    assert not found, "\n".join(f"{address}: {fault}" for fault, address in found.items())


def test_no_links_are_broken(visit: Visit) -> None:
    _assert_none(
        (f"{page.response.status_code}, from {page.source}: {page.words[-4:]}", page)
        for page in visit.pages
        if not page.response.is_success
    )


def test_every_page_has_a_strict_content_security_policy(visit: Visit) -> None:
    for page in (document for document in visit.pages if document.elements):
        assert "unsafe" not in page.response.headers["content-security-policy"], page.address
        assert not re.search(r'<[^>]* (style|on[a-z]+)="', page.response.text), page.address


def test_pages_request_only_data_that_the_user_can_read(visit: Visit) -> None:
    assert not visit.refusals


def test_pages_show_no_raw_identifiers(visit: Visit) -> None:
    _assert_none((text, page) for page in visit.pages for text in page.words if FOR_MACHINES.search(text))


def test_every_count_is_labeled(visit: Visit) -> None:
    _assert_none((text, page) for page in visit.pages for text in page.unmarked if COUNT.search(text))


def test_every_number_matches_the_api(visit: Visit) -> None:
    # The figures of a form are those of its dry run. The tests of forms and jobs compare them with the effect.
    pages = [page for page in visit.pages if page.figures and not page.address.startswith("/do/")]
    assert pages
    wrong: list[tuple[str, Document]] = []

    def all_agree() -> bool:
        """Rereads a page that differs, because data such as the audit log may have grown."""
        expected = cache(Figures(visit.client).expected)
        wrong[:] = [
            (f"{key} is {expected(key)}, not {text}", page)
            for page in pages
            for key, text in page.figures
            if not agrees(text, expected(key))
        ]
        pages[:] = [_read_again(visit.http, page_address) for page_address in {page.address for _, page in wrong}]
        return not wrong

    with suppress(AssertionError):
        wait_until(all_agree, "the figures")
    _assert_none(wrong)


def _read_again(http: httpx.Client, address: str) -> Document:
    """Rereads a whole list from its first page, because later pages reflect the list's earlier state."""
    url = httpx.URL(address)
    page = Document(http.get(url.copy_remove_param("page")))
    while "page" in url.params and (links := [a for a in page.links if re.search("[?&]page=", a)]):
        page = Document(http.get(page.response.url.join(links[0])))
    return page


def test_every_page_is_accessible(browser: Browser, stage: SampleFederation, crawled_pages: Crawled) -> None:
    problems = []
    for user, addresses in ((ADMIN, samples(crawled_pages("fleet"))), (MINE_ADMIN, ["/"])):
        with open_console_page(browser, stage.console(user)) as page:
            # A hidden page does not update itself, so it stays the same while it is checked.
            page.add_init_script("Object.defineProperty(document, 'hidden', {value: true})")
            page.add_init_script(AXE_SCRIPT)
            for address in addresses:
                page.goto(address)
                for theme, size in SCREENS.items():
                    page.emulate_media(color_scheme=theme)
                    page.set_viewport_size(size)
                    problems += [f"{address}, {theme}: {barrier}" for barrier in page.evaluate(BARRIERS)]
    assert not problems, "\n".join(problems)


def test_pages_are_readable_without_javascript(
    browser: Browser, stage: SampleFederation, crawled_pages: Crawled
) -> None:
    with open_console_page(browser, stage.console(), scripts=False) as page:
        for address in samples(crawled_pages("fleet")):
            page.goto(address)
            expect(page.get_by_role("heading", level=1)).to_be_visible()


def test_point_in_time_view_starts_at_the_current_time(browser: Browser, stage: SampleFederation) -> None:
    # The field has whole minutes, and nothing is known of a time before the log began.
    http = stage.http(HARBOUR_ADMIN)
    wait_until(
        lambda: http.get(f"/?at={datetime.now(UTC):%Y-%m-%dT%H:%M}").is_success,
        "a minute that began after the federation",
        2 * DEADLINE_S,
    )
    with open_console_page(browser, stage.console(HARBOUR_ADMIN)) as page:
        page.get_by_role("button", name="View past state").click()
        field = page.get_by_label("View state as of")
        field.focus()
        expect(field).not_to_have_value("")
        page.get_by_role("button", name="Show").click()
        expect(page.get_by_role("status")).to_contain_text("Viewing historical state")
