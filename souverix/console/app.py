"""The console of one user: its pages, their rendering, and actions."""

from __future__ import annotations

import asyncio
import hmac
import secrets
from collections.abc import AsyncIterator, Mapping
from datetime import UTC
from pathlib import Path
from urllib.parse import parse_qsl, urlencode, urlsplit

import jinja2
from google.protobuf.timestamp_pb2 import Timestamp
from starlette.requests import Request
from starlette.responses import HTMLResponse, RedirectResponse, Response
from starlette.routing import Match, Route

from souverix.client import AsyncClient, BadInput, ClientError, Refused, StatusCode
from souverix.client.rollouts import nodes_in, not_updated_in
from souverix.console import display
from souverix.console.actions import ACTIONS
from souverix.console.execution import execute
from souverix.console.live import LivePages
from souverix.console.pages import (
    attention,
    authority,
    charts,
    commands,
    domains,
    node,
    nodes,
    packages,
    rollouts,
    software,
    topology,
)
from souverix.console.past import in_present, keep_time
from souverix.console.view import PageLoader, View
from souverix.formatting import format_whole_duration

PAGES: Mapping[str, PageLoader] = {
    "/": domains.show_fleet,
    "/domains/{domain}": domains.show_domain,
    "/domains/{domain}/nodes": nodes.list_nodes,
    "/domains/{domain}/authority": authority.show_authority,
    "/domains/{domain}/decided-alone": authority.list_decisions,
    "/domains/{domain}/attention": attention.list_items,
    "/domains/{domain}/conflicts": attention.list_conflicts,
    "/domains/{domain}/topology": topology.show_topology,
    "/domains/{domain}/software": software.find_package,
    "/domains/{domain}/rollouts/{rollout}": rollouts.show_rollout,
    "/nodes/{node}": node.show_node,
    "/nodes/{node}/packages": packages.find_packages,
    "/nodes/{node}/why": node.explain_value,
    "/commands/{command}": commands.show_command,
}

#: Pages that can show a past time.
PAGES_WITH_PAST = {
    "/",
    "/domains/{domain}",
    "/domains/{domain}/nodes",
    "/domains/{domain}/attention",
    "/domains/{domain}/conflicts",
    "/domains/{domain}/topology",
    "/nodes/{node}",
}

#: Reason of a refusal: a domain had too many nodes to be read back.
PAST_TOO_WIDE = "PAST_TOO_WIDE"

_ERROR_PAGES = {
    StatusCode.UNIMPLEMENTED: ("This controller is of an earlier release", 404),
    StatusCode.NOT_FOUND: ("Not found", 404),
    StatusCode.INVALID_ARGUMENT: ("Not understood", 400),
    StatusCode.PERMISSION_DENIED: ("You may not see this", 403),
    StatusCode.OUT_OF_RANGE: ("This is not known of the past", 404),
    StatusCode.UNAUTHENTICATED: ("The controller does not accept your sign-in", 403),
}

#: Pages whose last content is kept: more than a person has open at once.
MAX_CACHED_PAGES = 16

#: Pages of one person that are loaded at once. Others hardly notice if somebody opens hundreds.
MAX_CONCURRENT_LOADS = 8

#: Most fields of a form, and the longest one: an address to go back to, with a long filter.
MAX_FIELDS = 16
MAX_FIELD_BYTES = 16 * 1024

_HERE = Path(__file__).parent

#: In every page: a browser that had to ask for the styles would draw the first page later.
STYLE = (_HERE / "static" / "console.css").read_text("utf-8")


class Renderer:
    """Renders pages. All consoles of a program share it."""

    def __init__(self) -> None:
        self._templates = jinja2.Environment(
            loader=jinja2.FileSystemLoader(_HERE / "templates"),
            autoescape=True,
            trim_blocks=True,
            lstrip_blocks=True,
            undefined=jinja2.StrictUndefined,
        )
        self._templates.globals |= {
            "nodes_in": nodes_in,
            "not_updated_in": not_updated_in,
            "STYLE": STYLE,
            "MODES": display.MODES,
            "ACTIONS": ACTIONS,
            "mode_bar": charts.mode_bar,
            "timeline_bar": charts.timeline_bar,
            "progress": charts.progress,
            "share": charts.share,
            "replay_bar": charts.replay,
            "percent": display.format_percent,
            "label": display.label,
            "format_action": commands.format_action,
            "answer": commands.answer_of,
            "duration": format_whole_duration,
        }
        self._templates.filters |= {
            "age": _age,
            "due": _due,
            "rfc3339": display.format_time,
            "in_present": in_present,
            "number": display.format_number,
            "query": urlencode,
        }

    def render(self, view: View) -> str:
        """Returns the content of a page."""
        template = self._templates.get_template(f"{view.template}.html")
        return template.render(title=view.title, **view.values)

    def page(
        self,
        request: Request,
        view: View,
        status: int = 200,
        content: str = "",
        live: str = "",
        console: Console | None = None,
    ) -> Response:
        """Returns a whole page. `content` is that of the view, if it is rendered already."""
        at = request.query_params.get("at", "")
        values = {
            "content": content or self.render(view),
            "view": view,
            "live": live,
            "here": address_of(request),
            "at": at,
            "theme": request.cookies.get("theme", ""),
            "console": console,
            "accepted": ACTIONS.get(request.cookies.get("accepted", "")),
        }
        html = self.render(View("base", view.title, values))
        response = HTMLResponse(keep_time(html, at) if at else html, status)
        if "accepted" in request.cookies:
            response.delete_cookie("accepted")
        return response


class Console:
    """The pages and actions of one person, whose rights `client` has. `person` is shown if there can be several."""

    def __init__(self, client: AsyncClient, renderer: Renderer, person: str = "") -> None:
        self.client = client
        self.person = person
        #: In all forms. Other sites do not know it, so they cannot send one in the person's name.
        self.form_token = secrets.token_hex()
        self._renderer = renderer
        self._live = LivePages(self._content)
        self._load_limit = asyncio.Semaphore(MAX_CONCURRENT_LOADS)
        #: The last content of the pages seen last, for when the controller is unreachable.
        self._last_content: dict[str, str] = {}

    # Pages.

    async def show(self, request: Request) -> Response:
        """Shows the page at an address."""
        address = address_of(request)
        try:
            view = await self._load(address)
        except ClientError as error:
            return self._page(request, *_error_page(error))
        is_live = view.is_live and not request.query_params.get("at")
        return self._page(request, view, live=address if is_live else "")

    async def _load(self, address: str) -> View:
        """Returns the page at an address. Raises `ClientError`."""
        parts = urlsplit(address)
        scope = {"type": "http", "method": "GET", "path": parts.path}
        for route, load in _ROUTES:
            match, found = route.matches(scope)
            if match is Match.FULL:
                query = dict(parse_qsl(parts.query))
                if query.get("at") and route.path not in PAGES_WITH_PAST:
                    return View("no-past", "Only known of now", {})
                try:
                    async with self._load_limit:
                        return await load(self.client, found["path_params"], query)
                except ValueError as error:
                    raise BadInput(str(error)) from error
                except Refused as refused:
                    if refused.reason != PAST_TOO_WIDE:
                        raise
                    domain = found["path_params"].get("domain", "")
                    return await domains.show_children(
                        self.client, domain, query["at"], refused.message
                    )
        return View("empty", "Not found", {})

    async def _content(self, address: str) -> str:
        """Renders the changing part of a page. Without a controller, it shows what was known, and says so."""
        try:
            view = await self._load(address)
        except ClientError as error:
            error_page, status = _error_page(error)
            if status < 500:
                # Who may not see the page any more does not see it when the controller is gone, either.
                self._last_content.pop(address, None)
                return self._renderer.render(error_page)
            last_content = self._last_content.get(address, "")
            return self._renderer.render(
                View("unreachable", "", {"error": str(error), "last_content": last_content})
            )
        return self._cached(address, self._renderer.render(view))

    def _cached(self, address: str, content: str) -> str:
        self._last_content.pop(address, None)
        self._last_content[address] = content
        if len(self._last_content) > MAX_CACHED_PAGES:
            del self._last_content[next(iter(self._last_content))]
        return content

    def _page(self, request: Request, view: View, status: int = 200, live: str = "") -> Response:
        content = self._renderer.render(view)
        if live:
            self._cached(live, content)
        return self._renderer.page(request, view, status, content, live, self)

    def follow(self, address: str) -> AsyncIterator[str]:
        """Yields the content of a page each time that it has changed, and an empty text if it has not."""
        return self._live.follow(address)

    async def find(self, request: Request) -> Response:
        """Leads to the node or domain with this id, or to nodes whose ids contain it, or with this serial number."""
        search, at = request.query_params.get("q", "").strip(), request.query_params.get("at", "")
        time = {"at": at} if at else {}
        for kind in ("nodes", "domains"):
            address = f"/{kind}/{search}?{urlencode(time)}".removesuffix("?")
            try:
                await self._load(address)
            except ClientError:
                continue
            return RedirectResponse(address, 303)
        try:
            top = await self._load("/")
        except ClientError as error:
            return self._page(request, *_error_page(error))
        text = search.replace('"', "").replace("*", "")
        query = urlencode({"filter": f'id = "*{text}*" OR hardware.serial = "{text}"', **time})
        return RedirectResponse(f"/domains/{top.title}/nodes?{query}", 303)

    # Actions.

    def has_valid_token(self, form: Mapping[str, object]) -> bool:
        """Tells whether a form comes from one of these pages."""
        return hmac.compare_digest(str(form.get("token", "")).encode(), self.form_token.encode())

    async def act(self, request: Request) -> Response:
        """Shows what an action would do, or does it after a confirmation."""
        action = ACTIONS.get(request.path_params["action"])
        given = request.query_params if request.method == "GET" else await read_form(request)
        form = {name: str(value) for name, value in given.items()}
        back = local_address(form.get("back", ""))
        if action is None:
            return self._page(request, View("empty", "Not found", {}), 404)
        is_confirmed = request.method == "POST" and self.has_valid_token(form)
        refused, outcome = "", None
        try:
            outcome = await execute(self.client, action, form, is_confirmed=is_confirmed)
        except (ClientError, ValueError) as error:
            refused = str(error)
        if outcome and outcome.is_done and not outcome.refused:
            response = RedirectResponse(outcome.page or back, 303)
            response.set_cookie("accepted", request.path_params["action"], samesite="strict")
            return response
        values = {
            "action": action,
            "form": form,
            "refused": refused,
            "outcome": outcome,
            "token": self.form_token,
            "back": back,
        }
        return self._page(request, View("confirm", action.title, values))


@jinja2.pass_context
def _age(context: jinja2.runtime.Context, time: Timestamp) -> str:
    """Returns how long ago a time was, as seen from the time that the page shows."""
    past = context.get("past")
    return display.format_age(time, past.ToDatetime(UTC) if past else None)


@jinja2.pass_context
def _due(context: jinja2.runtime.Context, time: Timestamp) -> str:
    """Returns how long it is until a time, as seen from the time that the page shows."""
    past = context.get("past")
    return display.format_due(time, past.ToDatetime(UTC) if past else None)


def address_of(request: Request) -> str:
    """Returns the path of a request, with its query."""
    query = request.url.query
    return f"{request.url.path}?{query}" if query else request.url.path


def local_address(address: str) -> str:
    """Returns the address if it leads to this console, and the first page otherwise."""
    # Browsers leave out tabs and line ends, and read "\" as "/": both could make it the address of another host.
    is_local = address[:1] == "/" and address[1:2].isprintable() and address[1:2] not in ("/", "\\")
    return address if is_local else "/"


async def read_form(request: Request) -> Mapping[str, object]:
    """Returns the fields of a form, if it is not larger than those of our pages."""
    return await request.form(max_files=0, max_fields=MAX_FIELDS, max_part_size=MAX_FIELD_BYTES)


def _error_page(error: ClientError) -> tuple[View, int]:
    """Returns the page for an error of the client, and the HTTP status."""
    title, status = "The controller does not answer", 502
    if isinstance(error, BadInput):
        title, status = _ERROR_PAGES[StatusCode.INVALID_ARGUMENT]
    elif isinstance(error, Refused):
        title, status = _ERROR_PAGES.get(error.code, (title, status))
    return View("error", title, {"error": str(error)}), status


async def _no_endpoint(request: Request) -> Response:
    raise NotImplementedError


_ROUTES = [(Route(path, endpoint=_no_endpoint), show) for path, show in PAGES.items()]
