"""The console of one user: its pages, their rendering, and actions."""

from __future__ import annotations

import asyncio
import hashlib
import hmac
import secrets
from collections.abc import Mapping
from datetime import UTC
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, urlencode, urlsplit

import jinja2
from google.protobuf.timestamp_pb2 import Timestamp
from starlette.datastructures import ImmutableMultiDict
from starlette.requests import Request
from starlette.responses import HTMLResponse, RedirectResponse, Response
from starlette.routing import Match, Route

from souverix.client import AsyncClient, BadInput, ClientError, Refused, StatusCode
from souverix.client.rollouts import nodes_in
from souverix.client.software import declared_versions, format_versions, reported_versions
from souverix.console import display, frame
from souverix.console.catalog import ACTIONS
from souverix.console.desk import Desk, form_of
from souverix.console.forms.action import plain_denial
from souverix.console.lists import export
from souverix.console.live import LivePages
from souverix.console.pages import (
    attention,
    audit,
    authority,
    charts,
    commands,
    comparison,
    conflicts,
    domains,
    enrollments,
    logs,
    node,
    nodes,
    outages,
    packages,
    replicas,
    rollouts,
    search,
    software,
    vulnerabilities,
)
from souverix.console.pages.graph.page import show_graph
from souverix.console.past import in_present, keep_time
from souverix.console.view import PageLoader, View
from souverix.formatting import format_whole_duration, is_out_of_touch


async def _resource_page(
    client: AsyncClient, path: Mapping[str, str], query: Mapping[str, str]
) -> View:
    # Not at the top: the first screen does not wait for the commands.
    from souverix.console.resources.pages import show

    return await show(client, path, query)


#: The first address that matches decides.
PAGES: Mapping[str, PageLoader] = {
    "/": domains.show_domain,
    "/domains/{domain}": domains.show_domain,
    "/domains/{domain}/nodes": nodes.list_nodes,
    "/domains/{domain}/authority": authority.show_authority,
    "/domains/{domain}/attention": attention.list_items,
    "/domains/{domain}/conflicts": conflicts.list_conflicts,
    "/domains/{domain}/audit": audit.list_entries,
    "/domains/{domain}/outages": outages.show_outages,
    "/domains/{domain}/graph": show_graph,
    "/domains/{domain}/software": software.find_package,
    "/domains/{domain}/vulnerabilities": vulnerabilities.list_vulnerabilities,
    "/domains/{domain}/vulnerabilities/{id}": software.show_vulnerability,
    "/domains/{domain}/rollouts": rollouts.list_rollouts,
    "/domains/{domain}/rollouts/{policy}": rollouts.show_rollout,
    "/domains/{domain}/jobs/{job}": rollouts.show_rollout,
    "/replicas": replicas.show_replicas,
    "/nodes/{node}": node.show_node,
    "/nodes/{node}/packages": packages.find_packages,
    "/nodes/{node}/history": node.list_history,
    "/nodes/{node}/logs": logs.show_log,
    "/find": search.find,
    "/domains/{domain}/enrollments": enrollments.list_enrollments,
    "/nodes/{node}/why": node.explain_value,
    "/commands/{command}": commands.show_command,
    "/domains/{domain}/{collection}": _resource_page,
    "/domains/{domain}/{collection}/{id}": _resource_page,
}

#: Pages that can show a past time.
PAGES_WITH_PAST = {
    "/",
    "/domains/{domain}",
    "/domains/{domain}/nodes",
    "/domains/{domain}/attention",
    "/domains/{domain}/conflicts",
    "/domains/{domain}/graph",
    "/nodes/{node}",
    "/find",
}

#: Reason of a refusal: a domain had too many nodes to be read back.
HISTORY_QUERY_TOO_LARGE = "HISTORY_QUERY_TOO_LARGE"

_ERROR_PAGES = {
    StatusCode.UNIMPLEMENTED: ("This controller does not support this page", 404),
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

#: The same for actions, which only people who have signed in can send. A field can hold a whole configuration.
MAX_ACTION_FIELDS = 64
MAX_ACTION_FIELD_BYTES = 256 * 1024

_HERE = Path(__file__).parent


class _Refusal(str):
    """The content of a page that the person may not see any more."""

    __slots__ = ()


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
            "rollout_address": rollouts.address_of,
            "declared_versions": declared_versions,
            "reported_versions": reported_versions,
            "format_versions": format_versions,
            "field_label": comparison.field_label,
            "rollout_state": rollouts.state_of,
            "rollout_cause": rollouts.cause_in,
            "frame": frame,
            "MODES": display.MODES,
            "ACTIONS": ACTIONS,
            "mode_bar": charts.mode_bar,
            "progress": charts.progress,
            "share": charts.share,
            "replay_bar": charts.replay,
            "percent": display.format_percent,
            "label": display.label,
            "is_out_of_touch": is_out_of_touch,
            "format_action": commands.format_action,
            "audit": audit,
            "step_of": attention.step_of,
            "answer": commands.answer_of,
            "duration": format_whole_duration,
        }
        self._templates.filters |= {
            "age": _age,
            "due": _due,
            "rfc3339": display.format_time,
            "date": display.format_date,
            "words": display.words,
            "sentence": display.sentence,
            "short_name": display.short_name,
            "tone": display.tone,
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
            "entry": frame.menu_entry(request.url.path),
            "at": at,
            "theme": request.cookies.get("theme", ""),
            "console": console,
            "notice": console.desk.take_notice() if console else "",
        }
        html = self.render(View("base", view.title, values))
        return HTMLResponse(keep_time(html, at) if at else html, status)


class Console:
    """The pages and actions of one person, whose rights `client` has. `person` is shown if there can be several."""

    def __init__(self, client: AsyncClient, renderer: Renderer, person: str = "") -> None:
        self.client = client
        self.person = person
        #: The domain of the last page that had one. The menu of other pages leads there.
        self.domain = ""
        #: In all forms. Other sites do not know it, so they cannot send one in the person's name.
        self.form_token = secrets.token_hex()
        self.desk = Desk(client)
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
            if key := request.query_params.get("export"):
                return export(view, key, request.url.path.removeprefix("/domains"))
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
                except (ValueError, OverflowError) as error:
                    raise BadInput(str(error)) from error
                except Refused as refused:
                    if refused.reason != HISTORY_QUERY_TOO_LARGE:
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
                content = self._renderer.render(error_page)
                return _Refusal(content) if status == 403 else content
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
        self.domain = view.path[-1] if view.path else self.domain
        if live:
            self._cached(live, content)
            self._live.forget(live)
        return self._renderer.page(request, view, status, content, live, self)

    async def update(self, request: Request) -> Response:
        """Answers an open page with its present content, unless it has that already or none is ready yet."""
        html = await self._live.content(local_address(request.query_params.get("page", "")))
        if isinstance(html, _Refusal):
            # The page then stops asking. Each time would be a refusal in the audit log.
            return HTMLResponse(html, 403)
        digest = hashlib.sha256(html.encode()).hexdigest()[:32]
        if not html or digest == request.query_params.get("shown"):
            return Response(status_code=204)
        return HTMLResponse(html, headers={"Page-Digest": digest})

    # Actions.

    def has_valid_token(self, form: Mapping[str, object]) -> bool:
        """Tells whether a form comes from one of these pages."""
        return hmac.compare_digest(str(form.get("token", "")).encode(), self.form_token.encode())

    async def act(self, request: Request) -> Response:
        """Shows what an action would do, or does it after a confirmation."""
        given: ImmutableMultiDict[str, Any] = request.query_params
        if request.method == "POST":
            given = await request.form(
                max_files=0, max_fields=MAX_ACTION_FIELDS, max_part_size=MAX_ACTION_FIELD_BYTES
            )
        form = form_of(given.multi_items())
        is_sent = request.method == "POST" and self.has_valid_token(form)
        form |= {"back": local_address(form.get("back", "")), "token": self.form_token}
        try:
            answer = await self.desk.answer(request.path_params["action"], form, is_sent=is_sent)
        except ClientError as error:
            return self._page(request, *_error_page(error))
        if answer is None:
            return self._page(request, View("empty", "Not found", {}), 404)
        if answer.view:
            return self._page(request, answer.view)
        return RedirectResponse(answer.address, 303)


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
    return View("error", title, {"error": plain_denial(str(error))}), status


async def _no_endpoint(request: Request) -> Response:
    raise NotImplementedError


_ROUTES = [(Route(path, endpoint=_no_endpoint), show) for path, show in PAGES.items()]
