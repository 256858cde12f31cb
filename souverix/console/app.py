"""Page routing, rendering and form handling for a single user's console."""

import asyncio
import hashlib
import hmac
import secrets
from collections.abc import Awaitable, Mapping
from datetime import UTC
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import parse_qsl, urlencode, urlsplit

import jinja2
from google.protobuf.timestamp_pb2 import Timestamp
from starlette.datastructures import ImmutableMultiDict
from starlette.requests import Request
from starlette.responses import HTMLResponse, JSONResponse, RedirectResponse, Response
from starlette.routing import Match, Route

from souverix.client import ApiError, AsyncClient, BadInput, ClientError, StatusCode
from souverix.client.absences import MAX_NAMED_SITES, describe_problem
from souverix.client.gauges import format_gauges
from souverix.client.rollouts import count_wave_nodes
from souverix.client.software import declared_versions, format_versions, reported_versions
from souverix.client.waits import has_unstated_end, list_other_delays, name_waiting_change
from souverix.console import connectivity, display, frame
from souverix.console.bundles.transfers import TransferStore
from souverix.console.catalog import ACTIONS, EDITOR_TITLES
from souverix.console.form_handler import FormHandler, parse_form
from souverix.console.forms.action import simplify_denial
from souverix.console.lists import export_csv
from souverix.console.live import LivePages
from souverix.console.navigation import Navigation, follow_page, load_menu_counts, load_navigation, remember_selection
from souverix.console.pages import (
    attention,
    audit,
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
from souverix.console.point_in_time import apply_point_in_time, live_view_url
from souverix.console.view import PageLoader, PageView, with_index_lag
from souverix.formatting import (
    ON_SCHEDULE_PREFIX,
    format_count,
    format_size,
    format_whole_duration,
    is_node_unreachable,
)

# Imported lazily, so that the overview page does not have to wait for the CLI commands to load.
lazy from souverix.console.resources.pages import show_resources


async def _show_resource_page(client: AsyncClient, path: Mapping[str, str], query: Mapping[str, str]) -> PageView:
    return await show_resources(client, path, query)


#: Page loaders by URL pattern. The first matching pattern wins.
PAGES: Mapping[str, PageLoader] = {
    "/": domains.show_domain,
    "/domains/{domain}": domains.show_domain,
    "/domains/{domain}/nodes": nodes.list_nodes,
    "/domains/{domain}/attention": attention.list_items,
    "/domains/{domain}/conflicts": conflicts.list_conflicts,
    "/domains/{domain}/audit": audit.list_entries,
    "/domains/{domain}/outages": outages.show_outages,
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
    "/find": search.show_results,
    "/domains/{domain}/enrollments": enrollments.list_enrollments,
    "/nodes/{node}/why": node.explain_value,
    "/commands/{command}": commands.show_command,
    "/domains/{domain}/{collection}": _show_resource_page,
    "/domains/{domain}/{collection}/{id}": _show_resource_page,
}

#: Pages that support a point-in-time view through the `at` query parameter.
POINT_IN_TIME_PAGES = {
    "/",
    "/domains/{domain}",
    "/domains/{domain}/nodes",
    "/domains/{domain}/attention",
    "/domains/{domain}/conflicts",
    "/nodes/{node}",
    "/find",
}

#: The error reason for a point-in-time query on a domain with too many nodes.
HISTORY_QUERY_TOO_LARGE = "HISTORY_QUERY_TOO_LARGE"

_ERROR_PAGES = {
    StatusCode.UNIMPLEMENTED: ("This controller does not support this page", 404),
    StatusCode.NOT_FOUND: ("Not found", 404),
    StatusCode.INVALID_ARGUMENT: ("Invalid request", 400),
    StatusCode.PERMISSION_DENIED: ("Permission denied", 403),
    StatusCode.OUT_OF_RANGE: ("History not available", 404),
    StatusCode.UNAUTHENTICATED: ("Authentication failed", 403),
}

#: Number of rendered pages cached per user. This is more than a user typically has open.
MAX_CACHED_PAGES = 16

#: Limits concurrent page loads per user, so that one user with hundreds of tabs cannot starve the others.
MAX_CONCURRENT_LOADS = 8

#: Size limits for action forms, which require authentication. A field can contain a whole configuration.
MAX_ACTION_FIELDS = 64
MAX_ACTION_FIELD_BYTES = 256 * 1024

#: The policy editor has fewer but larger fields. They hold its largest document, which URL encoding can triple in size.
MAX_EDITOR_FIELDS = 16
MAX_EDITOR_FIELD_BYTES = 1024**2

_PACKAGE_DIR = Path(__file__).parent


class _DeniedContent(str):
    """The rendered error page for a user who has lost access to the requested page."""

    __slots__ = ()


class _Page(NamedTuple):
    """A loaded page that has not been rendered yet."""

    view: PageView
    status: int = 200
    #: The URL to poll for updates, or empty for a static page.
    live_url: str = ""


class Renderer:
    """Renders page templates. All consoles in a process share one renderer."""

    def __init__(self) -> None:
        self.templates = jinja2.Environment(
            loader=jinja2.FileSystemLoader(_PACKAGE_DIR / "templates"),
            autoescape=True,
            trim_blocks=True,
            lstrip_blocks=True,
            undefined=jinja2.StrictUndefined,
        )
        self.templates.globals |= {
            "nodes_in": count_wave_nodes,
            "rollout_url": rollouts.rollout_url,
            "declared_versions": declared_versions,
            "reported_versions": reported_versions,
            "format_gauges": format_gauges,
            "format_versions": format_versions,
            "has_unstated_end": has_unstated_end,
            "list_other_delays": list_other_delays,
            "name_waiting_change": name_waiting_change,
            "field_label": comparison.field_label,
            "rollout_state": rollouts.format_rollout_state,
            "ON_SCHEDULE_PREFIX": ON_SCHEDULE_PREFIX,
            "rollout_cause": rollouts.format_rollout_reason,
            "frame": frame,
            "MODES": display.MODES,
            "AUTONOMY_LABELS": display.AUTONOMY_LABELS,
            "link_status": connectivity,
            "describe_problem": describe_problem,
            "MAX_NAMED_SITES": MAX_NAMED_SITES,
            "ACTIONS": ACTIONS,
            "progress_bar": charts.draw_progress_bar,
            "fraction_bar": charts.draw_fraction_bar,
            "percent": display.format_percent,
            "label": display.enum_label,
            "is_out_of_touch": is_node_unreachable,
            "format_action": commands.format_action,
            "audit": audit,
            "next_step_link": attention.next_step_link,
            "kind_step_link": attention.kind_step_link,
            "kind_items_url": attention.kind_items_url,
            "format_result": commands.format_result,
            "duration": format_whole_duration,
            "format_count": format_count,
        }
        self.templates.filters |= {
            "age": _format_age,
            "due": _format_due,
            "latency": display.format_latency,
            "rfc3339": display.format_time,
            "date": display.format_date,
            "picked_time": display.format_picked_time,
            "humanize_name": display.humanize_name,
            "humanize_message": display.humanize_message,
            "suggest_filter_field": display.suggest_filter_field,
            "short_name": display.short_name,
            "tone": display.state_css_class,
            "live_view_url": live_view_url,
            "number": display.format_number,
            "size": format_size,
            "query": urlencode,
        }

    def render(self, view: PageView) -> str:
        """Renders a view's template, without the surrounding page layout."""
        template = self.templates.get_template(f"{view.template}.html")
        content = template.render(title=view.title, **view.values)
        if view.is_console_outdated:
            content = self.templates.get_template("console-outdated.html").render() + content
        if view.pending_node_count:
            return self.templates.get_template("index-lag.html").render(view=view) + content
        return content

    def render_page(
        self,
        request: Request,
        view: PageView,
        status: int = 200,
        content: str = "",
        live_url: str = "",
        console: Console | None = None,
        navigation: Navigation | None = None,
    ) -> Response:
        """Renders a view as a complete HTML page, including the header and menu.

        Args:
            request: The request, which determines the theme, the active menu entry and the point in time.
            view: The view to render.
            status: The HTTP status code.
            content: The view's HTML, if the caller has already rendered it.
            live_url: The URL of the page to poll for updates, or empty for a static page.
            console: The user's console, or None before sign-in.
            navigation: The data for the domain picker, breadcrumb and menu, or None before sign-in.
        """
        as_of = request.query_params.get("at", "")
        values = {
            "content": content or self.render(view),
            "view": view,
            "live": live_url,
            "page_url": relative_url(request),
            "entry": frame.menu_entry(request.url.path),
            "at": as_of,
            "navigation": navigation or Navigation(),
            "has_history": any(
                route.path in POINT_IN_TIME_PAGES and route.path_regex.match(request.url.path) for route, _ in _ROUTES
            ),
            "parameters": request.query_params,
            "theme": request.cookies.get("theme", ""),
            "console": console,
            "notice": console.form_handler.pop_notice() if console else "",
        }
        html = self.render(PageView("base", view.title, values))
        return HTMLResponse(apply_point_in_time(html, as_of) if as_of else html, status)


class Console:
    """Serves one user's pages and actions through `client`, which carries that user's credentials.

    `user_name` is displayed on the sign-out button, and is empty for a single-user console.
    """

    def __init__(self, client: AsyncClient, renderer: Renderer, user_name: str = "") -> None:
        self.client = client
        self.user_name = user_name
        #: The most recently selected domain, which the menu uses while the controller is unreachable.
        self._last_selected = ""
        #: The CSRF token, included in every form that writes.
        self.form_token = secrets.token_hex()
        self.form_handler = FormHandler(client)
        self.transfers = TransferStore()
        self._renderer = renderer
        self._live = LivePages(self._render_live_content)
        self._load_limit = asyncio.Semaphore(MAX_CONCURRENT_LOADS)
        #: Recently rendered pages by URL, displayed as stale content while the controller is unreachable.
        self._last_content: dict[str, str] = {}

    # Pages.

    async def show(self, request: Request) -> Response:
        """Serves the requested page, or a CSV export of one of its lists."""
        return await self._respond(request, self._load_page(request))

    async def show_not_found(self, request: Request) -> Response:
        """Responds to a URL that matches no page."""
        return await self._respond(request, asyncio.sleep(0, _Page(PageView("empty", "Not found", {}), 404)))

    async def show_result(self, request: Request, pending_result: Awaitable[PageView | Response]) -> Response:
        """Awaits a request handler, and renders its view or `ClientError` as a static page. Other responses are
        returned unchanged.
        """
        try:
            result = await with_index_lag(pending_result)
        except ClientError as error:
            page = _Page(*_error_page(error))
        else:
            if isinstance(result, Response):
                return result
            page = _Page(result)
        return await self._respond(request, asyncio.sleep(0, page))

    async def _load_page(self, request: Request) -> _Page | Response:
        url = relative_url(request)
        try:
            view = await self._load(url)
            if key := request.query_params.get("export"):
                return export_csv(view, key, request.url.path.removeprefix("/domains"))
        except ClientError as error:
            return _Page(*_error_page(error))
        is_live = view.is_live and not request.query_params.get("at")
        return _Page(view, live_url=url if is_live else "")

    async def _load(self, url: str) -> PageView:
        """Runs the page loader that matches a URL. Raises `ClientError` if the URL is invalid or an RPC fails."""
        parts = urlsplit(url)
        scope = {"type": "http", "method": "GET", "path": parts.path}
        for route, load in _ROUTES:
            match, route_scope = route.matches(scope)
            if match is Match.FULL:
                query = dict(parse_qsl(parts.query))
                if query.get("at") and route.path not in POINT_IN_TIME_PAGES:
                    return PageView("history-unsupported", "Point-in-time view not supported", {})
                try:
                    async with self._load_limit:
                        view = await with_index_lag(load(self.client, route_scope["path_params"], query))
                    return view._replace(is_console_outdated=self.client.has_seen_unknown_fields)
                except (ValueError, OverflowError) as error:
                    raise BadInput("the URL has an invalid parameter", "open the page from the menu") from error
                except ApiError as rpc_error:
                    if rpc_error.reason != HISTORY_QUERY_TOO_LARGE:
                        raise
                    domain = route_scope["path_params"].get("domain", "")
                    return await domains.show_children(self.client, domain, query["at"], rpc_error.message)
        return PageView("empty", "Not found", {})

    async def _render_live_content(self, url: str) -> str:
        """Renders a page for a live update, or its cached content with a warning if the controller is unreachable."""
        try:
            view = await self._load(url)
        except ClientError as error:
            error_page, status = _error_page(error)
            if status < 500:
                # Evict the cached copy, so that a user who has lost access cannot see it during a later outage.
                self._last_content.pop(url, None)
                content = self._renderer.render(error_page)
                return _DeniedContent(content) if status == 403 else content
            last_content = self._last_content.get(url, "")
            return self._renderer.render(
                PageView("unreachable", "", {"error": str(error), "last_content": last_content})
            )
        return self._cache_content(url, self._renderer.render(view))

    def _cache_content(self, url: str, content: str) -> str:
        self._last_content.pop(url, None)
        self._last_content[url] = content
        if len(self._last_content) > MAX_CACHED_PAGES:
            del self._last_content[next(iter(self._last_content))]
        return content

    async def _respond(self, request: Request, pending_page: Awaitable[_Page | Response]) -> Response:
        """Loads a page and its navigation concurrently, and renders them. Redirects and downloads are returned
        unchanged.
        """
        page, navigation = await asyncio.gather(pending_page, self._load_navigation(request))
        if isinstance(page, Response):
            return page
        navigation = await follow_page(self.client, request, navigation, page.view.domain)
        content = self._renderer.render(page.view)
        if page.live_url:
            self._cache_content(page.live_url, content)
            self._live.evict(page.live_url)
        response = self._renderer.render_page(request, page.view, page.status, content, page.live_url, self, navigation)
        remember_selection(request, response, navigation)
        return response

    async def _load_navigation(self, request: Request) -> Navigation:
        try:
            async with self._load_limit:
                navigation = await load_navigation(self.client, request)
        except ClientError:
            return Navigation(self._last_selected)
        self._last_selected = navigation.selected
        return navigation

    async def update_menu(self, request: Request) -> Response:
        """Responds to a poll for the menu counts of the domain in the `domain` parameter."""
        domain = request.query_params.get("domain", "")
        async with self._load_limit:
            return JSONResponse(await load_menu_counts(self.client, domain))

    async def update(self, request: Request) -> Response:
        """Responds to a live update poll with the page's content, or with 204 if it is unchanged or not ready."""
        html = await self._live.content(sanitize_local_url(request.query_params.get("page", "")))
        if isinstance(html, _DeniedContent):
            # A 403 stops the polling. Otherwise, every poll would add a denied request to the audit log.
            return HTMLResponse(html, 403)
        digest = hashlib.sha256(html.encode()).hexdigest()[:32]
        if not html or digest == request.query_params.get("shown"):
            return Response(status_code=204)
        return HTMLResponse(html, headers={"Page-Digest": digest})

    # Actions.

    def has_valid_token(self, form: Mapping[str, object]) -> bool:
        """Returns whether a submitted form contains this console's CSRF token."""
        return hmac.compare_digest(str(form.get("token", "")).encode(), self.form_token.encode())

    async def handle_action(self, request: Request) -> Response:
        """Previews an action, or executes it if the user has confirmed the preview."""
        return await self._respond(request, self._run_action(request))

    async def _run_action(self, request: Request) -> _Page | Response:
        parameters: ImmutableMultiDict[str, Any] = request.query_params
        if request.method == "POST":
            is_editor = request.path_params["action"] in EDITOR_TITLES
            parameters = await request.form(
                max_files=0,
                max_fields=MAX_EDITOR_FIELDS if is_editor else MAX_ACTION_FIELDS,
                max_part_size=MAX_EDITOR_FIELD_BYTES if is_editor else MAX_ACTION_FIELD_BYTES,
            )
        form = parse_form(parameters.multi_items())
        is_submitted = request.method == "POST" and self.has_valid_token(form)
        form |= {"back": sanitize_local_url(form.get("back", "")), "token": self.form_token}
        try:
            response = await self.form_handler.handle(request.path_params["action"], form, is_submitted=is_submitted)
        except ClientError as error:
            return _Page(*_error_page(error))
        if response is None:
            return _Page(PageView("empty", "Not found", {}), 404)
        if response.view:
            return _Page(response.view)
        return RedirectResponse(response.url, 303)


@jinja2.pass_context
def _format_age(context: jinja2.runtime.Context, time: Timestamp) -> str:
    """Formats a timestamp's age, relative to the point in time that the page displays."""
    as_of_time = context.get("as_of_time")
    return display.format_age(time, as_of_time.ToDatetime(UTC) if as_of_time else None)


@jinja2.pass_context
def _format_due(context: jinja2.runtime.Context, time: Timestamp) -> str:
    """Formats the time remaining until a timestamp, relative to the point in time that the page displays."""
    as_of_time = context.get("as_of_time")
    return display.format_due(time, as_of_time.ToDatetime(UTC) if as_of_time else None)


def relative_url(request: Request) -> str:
    """Returns the request's path and query string."""
    query = request.url.query
    return f"{request.url.path}?{query}" if query else request.url.path


def sanitize_local_url(url: str) -> str:
    """Returns `url` if it is a path on this console, and "/" otherwise. This prevents open redirects."""
    # Browsers strip tabs and newlines, and treat "\" as "/". Either could turn a path into "//other-host".
    is_local = url[:1] == "/" and url[1:2].isprintable() and url[1:2] not in ("/", "\\")
    return url if is_local else "/"


def _error_page(error: ClientError) -> tuple[PageView, int]:
    """Returns the error page and HTTP status code for a client error."""
    title, status = "Controller unavailable", 502
    if isinstance(error, BadInput):
        title, status = _ERROR_PAGES[StatusCode.INVALID_ARGUMENT]
    elif isinstance(error, ApiError):
        title, status = _ERROR_PAGES.get(error.code, (title, status))
    return PageView("error", title, {"error": simplify_denial(str(error))}), status


async def _no_endpoint(request: Request) -> Response:
    raise NotImplementedError


_ROUTES = [(Route(path, endpoint=_no_endpoint), show) for path, show in PAGES.items()]
