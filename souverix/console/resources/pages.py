"""Generic resource pages: lists, details, and the index of resource kinds."""

import textwrap
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from operator import attrgetter
from typing import Any, NamedTuple

from google.protobuf.duration_pb2 import Duration
from google.protobuf.json_format import MessageToDict
from google.protobuf.message import Message
from google.protobuf.struct_pb2 import Struct
from google.protobuf.timestamp_pb2 import Timestamp

from souverix.cli.kinds import KINDS, all_resources
from souverix.cli.output.describe import format_scalar
from souverix.cli.output.table import Wide
from souverix.cli.requests import apply_options
from souverix.cli.resources import Resource
from souverix.cli.results import cell
from souverix.client import ApiError, AsyncClient, StatusCode
from souverix.console import display, frame
from souverix.console.catalog import ACTIONS, EDITOR_TITLES
from souverix.console.connectivity import load_absences
from souverix.console.forms.action import get_denial_reason, get_denial_reasons
from souverix.console.lists import Listing, fetch_page, paginate
from souverix.console.resources.actions import build_resource_action
from souverix.console.resources.editing import flatten_config
from souverix.console.view import PageView
from souverix.formatting import normalize_numbers

#: The API sorts by name. Lists up to this length are fetched in full, so that the console can sort them by relevance.
MAX_SORTED = 2000

_MENU_TITLES = {entry[1:]: title for group in frame.MENU for entry, title in group.items()}

#: The create action for kinds that have no create-KIND form.
_CREATE_ACTIONS = {"token": "add-node"}

#: Display labels for CLI headings and API field names that would be unclear in the console.
_LABELS = {
    "age": "updated", "last controller": "controller", "flags": "notes",
    "binding": "name", "create time": "created", "subtree": "including subdomains",
    "update principal": "updated by", "update time": "updated", "id": "name",
    "min battery pct": "minimum battery charge (%)",
}  # fmt: skip
#: Fields and columns that repeat the page heading or are only useful to API clients.
_HIDDEN_FIELDS = {
    "apply_status", "conflicted_aspects", "domain", "etag", "id", "name", "spec", "SEMANTICS", "TERM",
}  # fmt: skip


class ResourceButton(NamedTuple):
    """A button for an action on a resource."""

    action: str
    title: str
    #: Denial reasons for the domains in which the user does not have permission.
    denials: Mapping[str, str]


async def show_resources(client: AsyncClient, path: Mapping[str, str], query: Mapping[str, str]) -> PageView:
    """Shows the resource index, list or detail page for a URL. Raises `ClientError` if it cannot be loaded."""
    domain, collection = path["domain"], path["collection"]
    pattern = f"domains/*/{collection}{'/*' if 'id' in path else ''}"
    if pattern == "domains/*/more":
        return _show_index(domain)
    for kind_name, kind in all_resources().items():
        if kind.names == pattern and kind.request_type("Get"):
            name = pattern.replace("*", "{}").format(domain, path.get("id"))
            return await _show_details(client, kind_name, domain, name)
        if pattern == f"domains/*/{_path_segment(kind_name)}":
            return await _show_list(client, kind_name, domain, query)
    raise ApiError(StatusCode.NOT_FOUND, "page not found", "", client.address)


def _path_segment(kind_name: str) -> str:
    """Returns a kind's URL path segment: its plural, or its singular if each domain has exactly one such resource."""
    return KINDS[kind_name][-1] if all_resources()[kind_name].request_type("List") else kind_name


def _kind_title(kind_name: str) -> str:
    title = _MENU_TITLES.get(_path_segment(kind_name)) or _path_segment(kind_name).replace("-", " ").capitalize()
    return title.replace("Tpm", "TPM").replace("Vex", "VEX")


def _show_index(domain: str) -> PageView:
    kinds = {
        _path_segment(kind_name): _kind_title(kind_name)
        for kind_name in all_resources()
        if _path_segment(kind_name) not in _MENU_TITLES
    }
    return PageView("more", "More", {"domain": domain, "kinds": kinds}, domain, is_live=False)


async def _show_list(client: AsyncClient, kind_name: str, domain: str, query: Mapping[str, str]) -> PageView:
    kind = all_resources()[kind_name]
    # The pages of nodes and jobs link to these lists with a parameter.
    filters = {name: query[name] for name in ("node", "job") if query.get(name) and hasattr(kind.request("List"), name)}
    values: dict[str, Any] = {"kind": kind, "domain": domain, "entry": _path_segment(kind_name), "filters": filters}
    values["denial"] = await get_denial_reason(client, _find_method(kind, "List"), domain)
    if not values["denial"]:
        listing, reply = await _fetch_listing(client, kind, domain, filters, query)
        listed_domains = {_resource_domain(resource) or domain for resource in listing.rows}
        ancestor_denials = {
            ancestor: await get_denial_reason(client, _find_method(kind, "List"), ancestor)
            for ancestor in getattr(reply, "inherited_from", ())
        }
        values |= {
            "listing": listing,
            "columns": {
                _format_heading(name): source if isinstance(source, str) else ""
                for name, source in kind.columns.items()
                if not isinstance(name, Wide) and name not in _HIDDEN_FIELDS
            },
            "create": await _load_buttons(client, kind_name, ["create"], domain, {domain}),
            "buttons": await _load_buttons(client, kind_name, ["edit", "delete"], domain, listed_domains),
            "resource_domain": _resource_domain,
            "absences": await load_absences(client, domain),
            "ancestors": ancestor_denials,
            "inherited": [
                resource
                for ancestor, denial in ancestor_denials.items()
                if not denial
                for resource in kind.extract_resource(await client.fetch_all(kind.request("List", domain=ancestor)))
            ],
        }
    return PageView("resources", _kind_title(kind_name), values, domain)


async def _fetch_listing(
    client: AsyncClient, kind: Resource, domain: str, filters: Mapping[str, str], query: Mapping[str, str]
) -> tuple[Listing, Any]:
    """Returns a page of resources and the API response.

    Where possible, conflicted resources come first, followed by the domain's own resources, newest first.
    """
    request = kind.request("List", domain=domain, include_subtree=True, **filters)
    apply_options(request, kind.reading)
    columns = {_format_heading(name): partial(_cell_value, source) for name, source in kind.columns.items()}
    fields = kind.message.DESCRIPTOR.fields_by_name
    time_field = next((name for name in ("update_time", "create_time") if name in fields), "")
    if time_field and "domain" in fields:
        reply = await client.fetch_all(request, MAX_SORTED)

        def relevance(resource: Any) -> tuple[bool, bool, int]:
            has_conflict = bool(getattr(resource, "conflicted_aspects", ()))
            return has_conflict, resource.domain == domain, getattr(resource, time_field).ToNanoseconds()

        if not reply.next_page_token:
            rows = sorted(kind.extract_resource(reply), key=relevance, reverse=True)
            return paginate(rows, query, columns), reply
    listing = await fetch_page(client, request, query, columns)
    return listing, listing.reply


async def _show_details(client: AsyncClient, kind_name: str, domain: str, name: str) -> PageView:
    kind = all_resources()[kind_name]
    resource = kind.extract_resource(await client.call(kind.get_request(name)))
    # A domain that has or awaits a controller can only be retired, and the root cannot be removed at all.
    is_permanent = kind_name == "domain" and (resource.HasField("controller") or not resource.parent)
    verbs = ["edit"] if is_permanent else ["edit", "delete"]
    values = {
        "kind": kind,
        "domain": domain,
        "entry": _path_segment(kind_name),
        "resource": resource,
        "declared": _get_field_rows(resource.spec) if hasattr(resource, "spec") else [],
        "state": _get_field_rows(resource, *_HIDDEN_FIELDS),
        "buttons": await _load_buttons(client, kind_name, verbs, domain, {domain}),
        "absences": (await load_absences(client, domain)).only(domain),
    }
    title = display.short_name(name) if kind.names.endswith("*") else _kind_title(kind_name)
    if kind_name == "role-binding":  # Role binding IDs are usually generated, so they make poor titles.
        role = display.enum_label(resource.spec, "role").capitalize()
        title = textwrap.shorten(f"{role} role for {', '.join(resource.spec.members)}", 80, placeholder=" …")
    return PageView("resource", title, values, domain)


async def _load_buttons(
    client: AsyncClient, kind_name: str, verbs: Sequence[str], root: str, domains: set[str]
) -> list[ResourceButton]:
    methods = {"create": ["Create"], "edit": ["Update"], "delete": ["Delete", "Revoke"]}
    buttons = []
    for verb in verbs:
        name = (verb == "create" and _CREATE_ACTIONS.get(kind_name)) or f"{verb}-{kind_name}"
        action = ACTIONS.get(name) or build_resource_action(name)
        if title := action.title if action else EDITOR_TITLES.get(name):
            method = _find_method(all_resources()[kind_name], *methods[verb])
            denials = await get_denial_reasons(client, method, root, domains)
            buttons.append(ResourceButton(name, title, denials))
    return buttons


def _find_method(kind: Resource, *verbs: str) -> str:
    """Returns the kind's RPC method for one of `verbs`, such as "PolicyService/ListPolicies"."""
    requests = [kind.request_type(verb) for verb in verbs]
    services = kind.message.DESCRIPTOR.file.services_by_name.values()
    return next(
        f"{service.name}/{method.name}"
        for service in services
        for method in service.methods
        if method.input_type in requests
    )


def _resource_domain(resource: Any) -> str:
    collection, id, *_ = resource.name.split("/")
    return str(id) if collection == "domains" else ""


def _format_heading(name: str) -> str:
    words = display.humanize_name(name.upper().replace(" ", "_"))
    words = _LABELS.get(words, words)
    return words[0].upper() + words[1:]


def _cell_value(source: str | Callable[[Any], object], resource: Any) -> object:
    """Returns a cell's value as a timestamp, number or string. User-defined strings are left unchanged."""
    if callable(source):
        return display.humanize_message(str(source(resource)))
    value = attrgetter(source)(resource)
    if isinstance(value, Timestamp):
        return value
    text = cell(resource, source)
    if not isinstance(text, str):  # A styled enum value.
        return display.humanize_name(text.plain)
    if type(value) is int:
        return value
    return text if source.startswith("spec.") else display.humanize_message(text)


def _get_field_rows(message: Any, *omitted_fields: str) -> list[tuple[str, Any]]:
    """Returns a (label, value) row for each field that is set. A value is a string, a timestamp or nested rows."""
    rows: list[tuple[str, Any]] = []
    for field, value in message.ListFields():
        if isinstance(value, Mapping) and field.is_repeated:
            entry = field.message_type.fields_by_name["value"]
            values = [[(key, _display_value(entry, value[key])) for key in sorted(value)]]
        else:
            values = [_display_value(field, item) for item in (value if field.is_repeated else [value])]
        if field.name not in omitted_fields:
            label = _format_heading(field.name)
            rows += [("" if index else label, item) for index, item in enumerate(filter(None, values))]
    return rows


def _display_value(field: Any, value: Any) -> Any:
    if isinstance(value, Timestamp):
        return value
    if isinstance(value, Struct):
        return list(flatten_config(normalize_numbers(MessageToDict(value))))
    if isinstance(value, Message) and not isinstance(value, Duration):
        return _get_field_rows(value)
    text = format_scalar(field, value) or ""
    if field.enum_type:
        return display.humanize_name(text)
    return display.humanize_message(text) if field.name in ("reason", "token") else text
