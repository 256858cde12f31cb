"""How pages declare what a person can do: a command of souverixctl, and the fields that fill it in."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from souverix.cli.connection import conflict_notices
from souverix.client import AsyncClient, BadInput, ClientError
from souverix.console.display import sentence
from souverix.console.view import View
from souverix.v1 import access_pb2, job_pb2, policy_pb2

#: The text of each field. Several values are on a line each.
Form = Mapping[str, str]

#: The values that are passed on to a command, by field.
Values = Mapping[str, Sequence[str]]

#: Where the value of a field goes in the command of an action.
PLACEHOLDER = re.compile(r"\{([\w-]+)\}")

#: Most resources that one form changes. They are changed while the browser waits.
MAX_TARGETS = 1000


def lines_of(text: str) -> list[str]:
    """Returns the values in the text of a field."""
    return [line.strip() for line in text.split("\n") if line.strip()]


def names_in(form: Form) -> list[str]:
    """Returns the values of the field `name`. Raises `BadInput` for too many."""
    names = lines_of(form.get("name", ""))
    if len(names) > MAX_TARGETS:
        raise BadInput(f"at most {MAX_TARGETS:,} can be changed at once", "choose fewer")
    return names


class Write(NamedTuple):
    """A write that the controller has accepted."""

    request: Any
    reply: Any


@dataclass
class Outcome:
    """What a command did, or would do."""

    form: Form
    is_done: bool
    writes: list[Write] = field(default_factory=list)
    #: Why it failed for some of several resources, by their names.
    failures: dict[str, ClientError] = field(default_factory=dict)
    warnings: list[str] = field(default_factory=list)
    #: The most nodes that it changes, if the command counts them. None: unknown.
    node_count: int | None = 0
    #: The plan that the command fetched for a policy edit or a job, if any.
    plan: policy_pb2.PreviewPolicyResponse | job_pb2.PreviewJobResponse | None = None

    @property
    def conflict_notices(self) -> list[str]:
        """A sentence for each open conflict that the writes close as a side effect."""
        return [
            f"{sentence(each.capitalize())}."
            for write in self.writes
            for each in conflict_notices(*write)
        ]

    @property
    def request(self) -> Any:
        """The request of the last write."""
        return self.writes[-1].request

    @property
    def reply(self) -> Any:
        """The reply to the last write."""
        return self.writes[-1].reply


class Field(NamedTuple):
    """A field of a form."""

    #: A placeholder of the command, or one of its options without the dashes.
    name: str
    #: Without a label, the field is hidden, and the address gives its value.
    label: str = ""
    #: Proposed value.
    value: str = ""
    hint: str = ""
    #: Labels by value, or what reads them. Default: the choices of the option.
    choices: (
        Mapping[str, str] | Callable[[AsyncClient, Form], Awaitable[Mapping[str, str]]] | None
    ) = None
    is_required: bool = False
    #: Whether it is folded away while it is empty.
    is_rare: bool = False


class Panel(NamedTuple):
    """A part of a form's page. Its template gets `outcome`, `form` and `back`, and what `load` returns."""

    template: str
    #: Raises `ClientError`. In a preview, this prevents the action.
    load: Callable[[AsyncClient, Outcome], Awaitable[Mapping[str, Any]]] | None = None


class Draft(NamedTuple):
    """A form with what was read for it."""

    form: Form
    #: None: there is nothing to write.
    values: Values | None
    #: The label, the present value and the new value of each field that is changed.
    changes: Sequence[tuple[str, str, str]] = ()
    alert: str = ""

    @classmethod
    def of(cls, form: Form) -> Draft:
        """Returns the draft that passes on all fields as they are."""
        return cls(form, {name: lines_of(text) for name, text in form.items()})


#: Completes a form before it is checked. Raises `ClientError`.
Preparation = Callable[[AsyncClient, Form], Awaitable[Draft]]


def pinned(get_request: Callable[..., Any]) -> Preparation:
    """Ties a form to the resources as they are when it is first shown. `get_request` takes a `name`."""

    async def prepare(client: AsyncClient, form: Form) -> Draft:
        if form["etag"]:
            return Draft.of(form)
        replies = [await client.call(get_request(name=name)) for name in names_in(form)]
        etags = (reply.ListFields()[0][1].etag for reply in replies)
        return Draft.of({**form, "etag": "\n".join(etags)})

    return prepare


class Action(NamedTuple):
    """What a button leads to."""

    title: str
    #: What it does, for people who see it for the first time.
    description: str
    #: Such as "set attention {name} --state open". It runs once for each value of `name`.
    command: str
    #: Those not listed cannot be given, except for placeholders, the reason and the etag.
    fields: Sequence[Field] = ()
    needs_reason: bool = False
    #: Shows the dry run.
    preview: Panel | None = None
    #: Shows the outcome once, in place of the next page: for a secret.
    result: Panel | None = None
    #: Returns the sentence that says what has happened.
    notice: Callable[[AsyncClient, Outcome], Awaitable[str]] | None = None
    prepare: Preparation | None = None
    #: The text of the button that confirms, if it is not the title.
    button: str = ""
    #: Whether `name` can have several values. Then the preview must show each of them.
    is_for_many: bool = False


class Answer(NamedTuple):
    """What follows a form: a page, or else the address to go to."""

    view: View | None = None
    address: str = ""
    #: What was written. Empty: nothing.
    notice: str = ""


class Offer(NamedTuple):
    """An action on a page."""

    action: str
    #: Why it is not possible now. Empty: it is.
    disabled_reason: str


async def denial_reason(client: AsyncClient, method: str, domain: str) -> str:
    """Returns why the person may not call a method in a domain, or an empty text.

    Unlike a dry run of the call, this leaves no refusal in the audit log, so that pages can ask again and again.
    """
    request = access_pb2.CheckAccessRequest(method=f"souverix.v1.{method}", domain=domain)
    return plain_denial((await client.call(request)).reason)


def plain_denial(text: str) -> str:
    """Returns why a call is denied, without the name of its method and the command at the end."""
    return re.sub(r"souverix\.v1\.\w+/\w+", "This", text).partition(": souverixctl ")[0]


async def denial_reasons(
    client: AsyncClient, method: str, top: str, domains: set[str]
) -> dict[str, str]:
    """Returns the `denial_reason` of those `domains` that have one. All are within `top`, whose roles they inherit."""
    if not domains or not await denial_reason(client, method, top):
        return {}
    reasons = {each: await denial_reason(client, method, each) for each in sorted(domains)}
    return {each: reason for each, reason in reasons.items() if reason}
