"""The list of a kind of resource, the page of one resource, and the index of the kinds."""

from __future__ import annotations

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
from souverix.cli.requests import fill
from souverix.cli.resources import Resource
from souverix.cli.results import cell
from souverix.client import AsyncClient, Refused, StatusCode
from souverix.console import display, frame
from souverix.console.catalog import ACTIONS
from souverix.console.forms.action import denial_reason, denial_reasons
from souverix.console.lists import Listing, paged, sliced
from souverix.console.resources.actions import action_named
from souverix.console.resources.editing import flattened
from souverix.console.view import View
from souverix.formatting import whole_numbers
from souverix.v1 import domain_pb2

#: The API orders by name. A list of at most this length is read whole for each page, and ordered here.
MAX_SORTED = 2000

_IN_MENU = {entry[1:]: title for group in frame.MENU for entry, title in group.items()}

#: The actions that create kinds without a form create-KIND.
_CREATED_BY = {"token": "add-node"}

#: Headings and names of fields that would not be plain.
_WORDS = {
    "age": "written", "at": "controller", "last controller": "controller", "marks": "notes",
    "binding": "name", "create time": "created", "subtree": "with those below",
    "update principal": "written by", "update time": "written", "effective": "in force", "id": "name",
    "min battery pct": "least battery charge, in %",
}  # fmt: skip
#: What the heading of a page says already, or what is for programs.
_NOT_SHOWN = {"conflicted_aspects", "domain", "etag", "id", "name", "spec", "SEMANTICS", "TERM"}


class Button(NamedTuple):
    """An action on a resource."""

    action: str
    title: str
    #: Why the person may not, by domain.
    denials: Mapping[str, str]


async def show(client: AsyncClient, path: Mapping[str, str], query: Mapping[str, str]) -> View:
    """Returns the page at an address below that of a domain. Raises `ClientError`."""
    domain, collection = path["domain"], path["collection"]
    pattern = f"domains/*/{collection}{'/*' if 'id' in path else ''}"
    if pattern == "domains/*/more":
        return _index(domain)
    for word, kind in all_resources().items():
        if kind.names == pattern and kind.request_type("Get"):
            name = pattern.replace("*", "{}").format(domain, path.get("id"))
            return await _show_one(client, word, domain, name)
        if pattern == f"domains/*/{_entry(word)}":
            return await _list(client, word, domain, query)
    raise Refused(StatusCode.NOT_FOUND, "there is no such page", "", client.address)


def _entry(word: str) -> str:
    """Returns the address of a kind below that of a domain. A kind that each domain has once has no list."""
    return KINDS[word][-1] if all_resources()[word].request_type("List") else word


def _title(word: str) -> str:
    title = _IN_MENU.get(_entry(word)) or _entry(word).replace("-", " ").capitalize()
    return title.replace("Tpm", "TPM")


def _index(domain: str) -> View:
    kinds = {_entry(word): _title(word) for word in all_resources() if _entry(word) not in _IN_MENU}
    return View("more", "More", {"domain": domain, "kinds": kinds}, (domain,), is_live=False)


async def _list(client: AsyncClient, word: str, domain: str, query: Mapping[str, str]) -> View:
    kind = all_resources()[word]
    values: dict[str, Any] = {"kind": kind, "domain": domain, "entry": _entry(word)}
    # Lists that can be narrowed to one node are linked from its card.
    node = query.get("node") if hasattr(kind.request("List"), "node") else ""
    values["only"] = only = {"node": node} if node else {}
    values["denial"] = await denial_reason(client, _method(kind, "List"), domain)
    if not values["denial"]:
        listing, reply = await _listing(client, kind, domain, only, query)
        shown = {_domain_of(each) or domain for each in listing.rows}
        values |= {
            "listing": listing,
            "columns": {
                _heading(name): source if isinstance(source, str) else ""
                for name, source in kind.columns.items()
                if not isinstance(name, Wide) and name not in _NOT_SHOWN
            },
            "create": await _buttons(client, word, ["create"], domain, {domain}),
            "buttons": await _buttons(client, word, ["edit", "delete"], domain, shown),
            "domain_of": _domain_of,
            "old": await _unreachable(client, domain, subtree=True),
            "above": {
                each: await denial_reason(client, _method(kind, "List"), each)
                for each in getattr(reply, "inherited_from", ())
            },
        }
    return View("resources", _title(word), values, (domain,))


async def _listing(
    client: AsyncClient,
    kind: Resource,
    domain: str,
    only: Mapping[str, str],
    query: Mapping[str, str],
) -> tuple[Listing, Any]:
    """Returns a page of the list, and a reply of the API. Conflicts come first, then the domain's own, newest first."""
    request = kind.request("List", domain=domain, include_subtree=True, **only)
    fill(request, kind.reading)
    columns = {_heading(name): partial(_cell, source) for name, source in kind.columns.items()}
    fields = kind.message.DESCRIPTOR.fields_by_name
    time = next((each for each in ("update_time", "create_time") if each in fields), "")
    if time and "domain" in fields:
        reply = await client.fetch_all(request, MAX_SORTED)

        def relevance(each: Any) -> tuple[bool, bool, int]:
            is_contested = bool(getattr(each, "conflicted_aspects", ()))
            return is_contested, each.domain == domain, getattr(each, time).ToNanoseconds()

        if not reply.next_page_token:
            rows = sorted(kind.resource_in(reply), key=relevance, reverse=True)
            return sliced(rows, query, columns), reply
    listing = await paged(client, request, query, columns)
    return listing, listing.reply


async def _show_one(client: AsyncClient, word: str, domain: str, name: str) -> View:
    kind = all_resources()[word]
    resource = kind.resource_in(await client.call(kind.get_request(name)))
    values = {
        "kind": kind,
        "domain": domain,
        "entry": _entry(word),
        "resource": resource,
        "declared": _rows(resource.spec) if hasattr(resource, "spec") else [],
        "state": _rows(resource, *_NOT_SHOWN),
        "buttons": await _buttons(client, word, ["edit", "delete"], domain, {domain}),
        "old": await _unreachable(client, domain, subtree=False),
    }
    title = display.short_name(name) if kind.names.endswith("*") else _title(word)
    return View("resource", title, values, (domain,))


async def _buttons(
    client: AsyncClient, word: str, verbs: Sequence[str], top: str, domains: set[str]
) -> list[Button]:
    methods = {"create": ["Create"], "edit": ["Update"], "delete": ["Delete", "Revoke"]}
    buttons = []
    for verb in verbs:
        name = (verb == "create" and _CREATED_BY.get(word)) or f"{verb}-{word}"
        if action := ACTIONS.get(name) or action_named(name):
            method = _method(all_resources()[word], *methods[verb])
            denials = await denial_reasons(client, method, top, domains)
            buttons.append(Button(name, action.title, denials))
    return buttons


def _method(kind: Resource, *verbs: str) -> str:
    """Returns the method of a kind that has one of these verbs, such as "PolicyService/ListPolicies"."""
    requests = [kind.request_type(each) for each in verbs]
    services = kind.message.DESCRIPTOR.file.services_by_name.values()
    return next(
        f"{s.name}/{m.name}" for s in services for m in s.methods if m.input_type in requests
    )


async def _unreachable(client: AsyncClient, domain: str, *, subtree: bool) -> list[Any]:
    """Returns the topmost domains from which changes cannot arrive."""
    request = domain_pb2.ListDomainsRequest(domain=domain, include_subtree=subtree)
    found = (
        each for each in (await client.fetch_all(request)).domains if subtree or each.id == domain
    )
    old = {each.id: each for each in found if each.HasField("unreachable_since_time")}
    return [each for each in old.values() if each.parent not in old]


def _domain_of(resource: Any) -> str:
    collection, id, *_ = resource.name.split("/")
    return str(id) if collection == "domains" else ""


def _heading(name: str) -> str:
    words = display.words(name.upper().replace(" ", "_"))
    words = _WORDS.get(words, words)
    return words[0].upper() + words[1:]


def _cell(source: str | Callable[[Any], object], resource: Any) -> object:
    """Returns a time, a number or a text. Texts that people wrote stay as they are."""
    if callable(source):
        return display.sentence(str(source(resource)))
    value = attrgetter(source)(resource)
    if isinstance(value, Timestamp):
        return value
    text = cell(resource, source)
    if not isinstance(text, str):  # The word of an enum.
        return display.words(text.plain)
    if type(value) is int:
        return value
    return text if source.startswith("spec.") else display.sentence(text)


def _rows(message: Any, *left_out: str) -> list[tuple[str, Any]]:
    """Returns the label and the value of each field that is set. A value is a text, a time, or further rows."""
    rows: list[tuple[str, Any]] = []
    for field, value in message.ListFields():
        if isinstance(value, Mapping) and field.is_repeated:
            entry = field.message_type.fields_by_name["value"]
            values = [[(key, _value(entry, value[key])) for key in sorted(value)]]
        else:
            values = [_value(field, each) for each in (value if field.is_repeated else [value])]
        if field.name not in left_out:
            label = _heading(field.name)
            rows += [("" if at else label, each) for at, each in enumerate(filter(None, values))]
    return rows


def _value(field: Any, value: Any) -> Any:
    if isinstance(value, Timestamp):
        return value
    if isinstance(value, Struct):
        return list(flattened(whole_numbers(MessageToDict(value))))
    if isinstance(value, Message) and not isinstance(value, Duration):
        return _rows(value)
    text = format_scalar(field, value) or ""
    if field.enum_type:
        return display.words(text)
    return display.sentence(text) if field.name in ("reason", "token") else text
