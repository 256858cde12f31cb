"""The HTTP handlers of the bundle pages. Each may raise `ClientError`, which is shown as an error page."""

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import aclosing
from typing import Any, NamedTuple, Protocol
from urllib.parse import quote

from starlette.requests import Request
from starlette.responses import JSONResponse, RedirectResponse, Response, StreamingResponse

from souverix.cli.bundles import describe_missing_payloads, describe_payloads, parse_public_key
from souverix.cli.output.sizes import parse_size
from souverix.cli.output.times import parse_duration
from souverix.client import ApiError, AsyncClient, BadInput, ClientError, StatusCode, audit_reason
from souverix.client.rollouts import describe_restart
from souverix.console.bundles.exports import Export
from souverix.console.bundles.imports import Import
from souverix.console.bundles.multipart import PartStart, iter_parts
from souverix.console.bundles.transfers import Transfer, TransferStore, capitalize_word, describe_error
from souverix.console.form_handler import MAX_FIELD_BYTES, read_form
from souverix.console.forms.action import get_denial_reason
from souverix.console.pages.domains import get_site
from souverix.console.view import PageView
from souverix.v1 import command_pb2, controller_pb2, domain_pb2
from souverix.v1.audit_pb2 import AuditChange

#: How long a page waits for a running transfer, so that a small bundle needs no progress page.
WAIT_S = 1.0

#: Maximum number of unfinished commands that are listed for each air-gapped site.
MAX_COMMANDS_SHOWN = 5

#: The number of nodes that are named for each waiting command.
MAX_TARGETS_SHOWN = 3

_EXPORT_METHOD = "ControllerService/ExportBundle"
_IMPORT_METHOD = "ControllerService/ImportBundle"
_PAUSE_METHOD = "RolloutService/ControlRollout"


class UserConsole(Protocol):
    """The parts of a user's `Console` that the handlers need."""

    client: AsyncClient
    transfers: TransferStore
    form_token: str

    def has_valid_token(self, form: Mapping[str, object]) -> bool:
        """Returns whether a submitted form contains the CSRF token."""


class BundleRequest(NamedTuple):
    """An authenticated request."""

    console: UserConsole
    http: Request
    session_key: str

    def get_transfer[AnyTransfer: Transfer](self, kind: type[AnyTransfer]) -> AnyTransfer:
        """Returns the transfer that the URL names."""
        return self.console.transfers.get(self.session_key, self.http.path_params["id"], kind)

    def check_token(self, form: Mapping[str, object]) -> None:
        """Raises `ApiError` if a form lacks the CSRF token."""
        if not self.console.has_valid_token(form):
            raise _denied("The form has expired. Reload its page, and try again.")

    async def read_form(self) -> dict[str, str]:
        """Returns the submitted form, after checking its CSRF token."""
        form = await read_form(self.http)
        self.check_token(form)
        return {name: str(value).strip() for name, value in form.items()}

    async def check_access(self, method: str) -> None:
        """Raises `ApiError` if the user may not call `method`. Use it before work that precedes the call."""
        if denial := await get_denial_reason(self.console.client, method, ""):
            raise _denied(denial)


BundleHandler = Callable[[BundleRequest], Awaitable[PageView | Response]]


async def _show_forms(request: BundleRequest) -> PageView:
    if request.http.query_params.get("at"):
        return PageView("history-unsupported", "Point-in-time view not supported", {})
    return await _build_forms_view(request, {"to": request.http.path_params["domain"]})


async def _build_forms_view(request: BundleRequest, form: Mapping[str, str], error: str = "") -> PageView:
    console = request.console
    site = await get_site(console.client)
    denial = await get_denial_reason(console.client, _EXPORT_METHOD, "")
    peers = [] if denial else (await console.client.call(controller_pb2.ListPeersRequest())).peers
    values = {
        "site": site,
        "denial": denial,
        "peers": peers,
        "bundle_peers": [peer for peer in peers if peer.HasField("export_time") or peer.HasField("import_time")],
        "air_gaps": [await _load_air_gap(console.client, peer) for peer in peers if peer.HasField("air_gap")],
        "transfers": console.transfers.list_session(request.session_key),
        "token": console.form_token,
        "form": form,
        "error": error,
    }
    return PageView("bundles", "Bundles", values, site.home_domain)


async def _load_air_gap(
    client: AsyncClient, peer: controller_pb2.Peer
) -> tuple[controller_pb2.Peer, command_pb2.ListCommandsResponse, dict[str, command_pb2.ListDeliveriesResponse]]:
    """Returns an air-gapped peer, its open commands, and the first pending deliveries of each command by name."""
    reply, deliveries = await _list_open_commands(client, peer), {}
    for command in reply.commands:
        request = command_pb2.ListDeliveriesRequest(
            name=command.name, states=[command_pb2.DELIVERY_STATE_PENDING], page_size=MAX_TARGETS_SHOWN
        )
        deliveries[command.name] = await client.call(request)
    return peer, reply, deliveries


async def _list_open_commands(client: AsyncClient, peer: controller_pb2.Peer) -> command_pb2.ListCommandsResponse:
    """Returns the newest commands that wait for results from an air-gapped child. Commands never travel upstream."""
    if peer.domain != peer.air_gap.domain:
        return command_pb2.ListCommandsResponse()
    request = command_pb2.ListCommandsRequest(
        domain=peer.domain,
        include_subtree=True,
        states=[command_pb2.DELIVERY_STATE_PENDING],
        page_size=MAX_COMMANDS_SHOWN,
    )
    reply = await client.call(request)
    if not reply.commands:
        return reply
    # The list also has commands that are pending only outside the site, and it omits where each command is waiting.
    subtree = domain_pb2.ListDomainsRequest(domain=peer.domain, include_subtree=True, paths_only=True)
    site_domains = {domain.id for domain in (await client.fetch_all(subtree)).domains}
    commands = [(await client.call(command_pb2.GetCommandRequest(name=entry.name))).command for entry in reply.commands]
    return command_pb2.ListCommandsResponse(
        commands=[command for command in commands if any(wait.domain in site_domains for wait in command.waits)],
        next_page_token=reply.next_page_token,
    )


async def _start_export(request: BundleRequest) -> PageView | Response:
    form = await request.read_form()
    try:
        export = Export(request.console.client, _build_export_request(form))
        with audit_reason(form.get("reason", ""), "console"):
            request.console.transfers.add(request.session_key, export)
            export.start()
    except BadInput as error:
        return await _build_forms_view(request, form, describe_error(error))
    return RedirectResponse(export.url, 303)


def _build_export_request(form: Mapping[str, str]) -> controller_pb2.ExportBundleRequest:
    """Converts the export form to a request. Raises `BadInput`."""

    def parse(name: str, parse_text: Callable[[str], Any]) -> Any:
        return parse_text(form[name]) if form.get(name) else None

    try:
        return controller_pb2.ExportBundleRequest(
            audience=form.get("to"),
            volume_bytes=parse("volume-size", parse_size),
            validity=parse("valid-for", parse_duration),
            recipient_public_key=parse("encrypt-to", parse_public_key),
            full=bool(form.get("full")),
            without_payloads=["all"] if form.get("without-payloads") else [],
        )
    except ValueError as error:  # A number is out of range for its protobuf field.
        raise BadInput(str(error)) from error


async def _upload(request: BundleRequest) -> Response:
    console = request.console
    async with aclosing(iter_parts(request.http)) as parts:
        token, first_file = await _read_first_field(parts)
        request.check_token({"token": token})
        await request.check_access(_IMPORT_METHOD)
        may_pause = not await get_denial_reason(console.client, _PAUSE_METHOD, "")
        upload = Import(console.client, may_pause=may_pause)
        try:
            console.transfers.add(request.session_key, upload)
            await upload.spool.check_space(int(request.http.headers.get("Content-Length", 0)))
            await upload.receive(first_file, parts)
        except BaseException as error:
            console.transfers.discard(upload)
            if isinstance(error, ClientError):
                raise BadInput(describe_error(error)) from error
            raise
    return RedirectResponse(upload.url, 303)


async def _read_first_field(parts: AsyncIterator[PartStart | bytes]) -> tuple[str, PartStart]:
    """Returns the value of a form's first field, and the start of its second field. Raises `BadInput`."""
    value = b""
    await anext(parts, None)
    async for part in parts:
        if isinstance(part, PartStart):
            return value.decode(errors="replace"), part
        value += part
        if len(value) > MAX_FIELD_BYTES:
            break
    raise BadInput("the upload must contain the form's token, followed by the bundle's files")


async def _show_transfer(request: BundleRequest) -> PageView:
    transfer = request.get_transfer(Transfer)
    await transfer.wait(WAIT_S)
    site = await get_site(request.console.client)
    values = {
        "site": site,
        "transfer": transfer,
        "token": request.console.form_token,
        "capitalize_word": capitalize_word,
        "describe_missing_payloads": describe_missing_payloads,
        "describe_payloads": describe_payloads,
        "describe_restart": describe_restart,
        "split_fields": _split_fields,
    }
    template = "bundle-progress" if transfer.is_running else transfer.template
    return PageView(template, transfer.title, values, site.home_domain)


def _split_fields(change: controller_pb2.BundleChange) -> tuple[list[AuditChange], list[AuditChange]]:
    """Returns the edited fields, and the fields that describe the local rollout."""
    return (
        [diff for diff in change.fields if not diff.field.startswith("rollout.")],
        [diff for diff in change.fields if diff.field.startswith("rollout.")],
    )


async def _get_progress(request: BundleRequest) -> Response:
    """Responds with the progress of a running transfer, or with 204 once it has finished."""
    transfer = request.get_transfer(Transfer)
    if not transfer.is_running:
        return Response(status_code=204)
    return JSONResponse(transfer.progress._asdict())


async def _download(request: BundleRequest) -> Response:
    export, number = request.get_transfer(Export), request.http.path_params["number"]
    await request.check_access(_EXPORT_METHOD)
    if export.summary is None or not 1 <= number <= len(export.spool.files):
        raise BadInput("the bundle does not have this file")
    file = export.spool.files[number - 1]
    headers = {
        "Content-Disposition": f"attachment; filename*=UTF-8''{quote(file.name, safe='')}",
        # The browser needs the length to show progress, and to detect an incomplete download.
        "Content-Length": str(file.size_bytes),
    }
    return StreamingResponse(export.download(file), 200, headers, "application/octet-stream")


async def _confirm_import(request: BundleRequest) -> Response:
    form = await request.read_form()
    upload = request.get_transfer(Import)
    with audit_reason(form.get("reason", ""), "console"):
        upload.confirm(pause_rollouts=bool(form.get("pause-rollouts")))
    return RedirectResponse(upload.url, 303)


async def _discard(request: BundleRequest) -> Response:
    await request.read_form()
    site = await get_site(request.console.client)
    transfer = request.get_transfer(Transfer)
    if not transfer.can_discard:
        return RedirectResponse(transfer.url, 303)
    request.console.transfers.discard(transfer)
    return RedirectResponse(f"/domains/{site.domain}/bundles", 303)


def _denied(message: str) -> ApiError:
    return ApiError(StatusCode.PERMISSION_DENIED, message, "", "")


#: The HTTP method, path and handler of each route.
BUNDLE_ROUTES: tuple[tuple[str, str, BundleHandler], ...] = (
    ("GET", "/domains/{domain}/bundles", _show_forms),
    ("POST", "/bundles/export", _start_export),
    ("POST", "/bundles/upload", _upload),
    ("GET", "/bundles/{id}", _show_transfer),
    ("GET", "/bundles/{id}/progress", _get_progress),
    ("GET", "/bundles/{id}/files/{number:int}", _download),
    ("POST", "/bundles/{id}/import", _confirm_import),
    ("POST", "/bundles/{id}/discard", _discard),
)
