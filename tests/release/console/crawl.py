"""Crawls a console and parses its pages."""

import re
from collections import deque
from collections.abc import Iterable, Iterator
from html.parser import HTMLParser

import httpx

from souverix.console.app import PAGES
from tests.process.console.stage import HARBOUR, NODE

#: Elements without an end tag.
_VOID = {"br", "col", "hr", "img", "input", "link", "meta", "wbr"}

#: Elements whose text is not the console's own: user data, and the equivalent command line.
_DATA = {"code", "pre", "q", "script", "style", "textarea"}

#: Parameters whose values select another kind of page.
_VIEWS = {"by", "state", "colour", "outline", "selected", "export"}

#: Pages that are reachable only through a form.
_ASKED = (
    "/find?q=RA",
    "/find?q=site",
    "/find?q=ssl",
    f"/do/create-policy?domain={HARBOUR}&id=winter&version=app=2.0.0",
    f"/do/create-policy?domain={HARBOUR}&id=winter&version=app=2.0.0&wave=10%25",
    f"/nodes/{NODE}/packages?name=ssl",
)

#: Forms with previews of different kinds.
_FORMS = ("create-policy", "undo-rollout", "keep-value", "approve-enrollment", "transfer-authority", "ping")


class Document(HTMLParser):
    """The parts of a parsed page that the tests need."""

    def __init__(self, response: httpx.Response, source: str = "") -> None:
        super().__init__()
        self.response = response
        #: The address of a page with a link to this one.
        self.source = source
        self.address = response.url.raw_path.decode()
        self.links: list[str] = []
        #: Each element's tag and class.
        self.elements: set[tuple[str, str]] = set()
        #: The key and the text of each figure.
        self.figures: list[tuple[str, str]] = []
        #: All strings except user data.
        self.words: list[str] = []
        #: The strings that are not marked as a figure, a time or an API message.
        self.unmarked: list[str] = []
        self._open: list[tuple[str, dict[str, str]]] = []
        if "html" in response.headers.get("content-type", ""):
            self.feed(response.text)

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        attributes = {name: value or "" for name, value in attrs}
        if tag == "a" and "href" in attributes:
            self.links.append(attributes["href"])
        self.elements.add((tag, attributes.get("class", "")))
        if tag not in _VOID:
            self._open.append((tag, attributes))

    def handle_endtag(self, tag: str) -> None:
        if tag not in _VOID:
            assert self._open.pop()[0] == tag, f"{self.address}: </{tag}> ends another element"

    def handle_data(self, data: str) -> None:
        text = " ".join(data.split())
        tags = {tag for tag, _ in self._open}
        if not text or tags & _DATA:
            return
        self.words.append(text)
        keys = [attributes["data-figure"] for _, attributes in self._open if "data-figure" in attributes]
        is_verbatim = any("verbatim" in attributes.get("class", "") for _, attributes in self._open)
        if keys:
            self.figures.append((keys[-1], text))
        elif not is_verbatim and "time" not in tags:
            self.unmarked.append(text)


def crawl(http: httpx.Client) -> Iterator[Document]:
    """Yields the pages that are reachable from the start page.

    Follows only links with a new path, or a new parameter for a path. URLs that differ only in numbers count as one.
    """
    waiting = deque(("", http.base_url.join(path)) for path in ("/", *_ASKED))
    seen: set[tuple[str, str]] = set()
    while waiting:
        source, url = waiting.popleft()
        document = Document(http.get(url), source)
        yield document
        for link in map(document.response.url.join, dict.fromkeys(document.links)):
            assert link.netloc == url.netloc, f"{url} leads to another host: {link}"
            if link.path != "/theme" and (new := _traits(link) - seen):
                seen |= new
                waiting.append((document.address, link))


def _traits(url: httpx.URL) -> set[tuple[str, str]]:
    path = re.sub(r"[0-9a-f]*\d[0-9a-f]*", "0", url.path)
    names = (name + re.sub(r"\d+", "0", value) * (name in _VIEWS) for name, value in url.params.items())
    return {(path, name) for name in ("", *names)}


def samples(pages: Iterable[Document]) -> list[str]:
    """Returns a sample URL for each console page and for some forms, choosing those with the most element types."""
    richest = sorted(pages, key=lambda document: -len(document.elements))
    left = {document.address: document.response.url.path for document in richest if document.elements}
    chosen = []
    for route in (*PAGES, *(f"/do/{form}" for form in _FORMS)):
        pattern = re.sub(r"{\w+}", "[^/]+", route)
        matches = [address for address, path in left.items() if re.fullmatch(pattern, path)]
        assert matches, f"no link leads to {route}"
        chosen.append(matches[0])
        left = {address: path for address, path in left.items() if address not in matches}
    return chosen
