"""Types for declaring actions. An action is a `souverixctl` command plus the form fields that supply its arguments."""

import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from souverix.cli.connection import conflict_notices
from souverix.client import AsyncClient, BadInput, ClientError
from souverix.console.display import humanize_message
from souverix.console.view import PageView
from souverix.v1 import access_pb2, job_pb2, policy_pb2

#: Raw form input by field name. Multiple values are separated by newlines.
Form = Mapping[str, str]

#: The values to pass to a command, by field name.
FormValues = Mapping[str, Sequence[str]]

#: Matches a `{field}` placeholder in an action's command.
PLACEHOLDER = re.compile(r"\{([\w-]+)\}")

#: Maximum number of resources that one form can change. The changes are made while the browser waits.
MAX_TARGETS = 1000


def split_lines(text: str) -> list[str]:
    """Splits a field's text into its non-empty lines, with surrounding whitespace removed."""
    return [line.strip() for line in text.split("\n") if line.strip()]


def is_script_parameter(field_name: str) -> bool:
    """Returns whether a field holds a script's parameters, or the value of one."""
    return field_name.partition(":")[0] == "param"


def split_values(field_name: str, text: str) -> list[str]:
    """Splits a field's text into its values. Only script parameters keep their surrounding whitespace."""
    if not is_script_parameter(field_name):
        return split_lines(text)
    return [line for line in text.split("\n") if line.strip()] if field_name == "param" else [text]


def get_target_names(form: Form) -> list[str]:
    """Returns the resource names in the form's `name` field. Raises `BadInput` if there are more than `MAX_TARGETS`."""
    names = split_lines(form.get("name", ""))
    if len(names) > MAX_TARGETS:
        raise BadInput(f"cannot change more than {MAX_TARGETS:,} resources at a time", "select fewer resources")
    return names


class AcceptedWrite(NamedTuple):
    """A write that the controller has accepted."""

    request: Any
    reply: Any


@dataclass
class FormOutcome:
    """The result of running a form's command, either as a dry run or for real."""

    form: Form
    is_done: bool
    writes: list[AcceptedWrite] = field(default_factory=list)
    #: Errors by resource name, if the command failed for some of its targets.
    failures: dict[str, ClientError] = field(default_factory=dict)
    warnings: list[str] = field(default_factory=list)
    #: An upper bound on the number of changed nodes. It is 0 if the command does not count nodes, and None if the count
    #: is unknown.
    node_count: int | None = 0
    #: The plan that the command fetched for a policy edit or a job, if any.
    plan: policy_pb2.PreviewPolicyResponse | job_pb2.PreviewJobResponse | None = None

    @property
    def conflict_notices(self) -> list[str]:
        """A notice for each open conflict that the writes resolve as a side effect."""
        return [
            f"{humanize_message(notice.capitalize())}." for write in self.writes for notice in conflict_notices(*write)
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
    """The declaration of a form field."""

    #: The name of a command placeholder, or of an option without its leading dashes.
    name: str
    #: A field without a label is hidden, and gets its value from the URL.
    label: str = ""
    #: The default value.
    value: str = ""
    hint: str = ""
    #: Choice labels by value, or a function that loads them. Defaults to the option's choices.
    choices: Mapping[str, str] | Callable[[AsyncClient, Form], Awaitable[Mapping[str, str]]] | None = None
    is_required: bool = False
    #: Whether the field is collapsed under "Advanced settings" while it has its default value.
    is_advanced: bool = False
    #: "text" or "number" for a field that is no option or placeholder, and that only the `prepare` hook reads.
    kind: str = ""
    #: Whether the choices are only suggestions, so that the user can also enter another value.
    allows_other: bool = False


class Panel(NamedTuple):
    """A preview or result panel. Its template receives `outcome`, `form`, `back` and the values returned by `load`."""

    template: str
    #: Loads additional template values. Raising `ClientError` during a preview blocks the action.
    load: Callable[[AsyncClient, FormOutcome], Awaitable[Mapping[str, Any]]] | None = None


class FormDraft(NamedTuple):
    """A prepared form, together with the values to pass to its command."""

    form: Form
    #: The command's values, or None if there is nothing to write.
    values: FormValues | None
    #: The label, current value and new value of each changed field.
    changes: Sequence[tuple[str, str, str]] = ()
    alert: str = ""

    @classmethod
    def from_form(cls, form: Form) -> FormDraft:
        """Creates a draft that passes all form fields to the command unchanged."""
        return cls(form, {name: split_values(name, text) for name, text in form.items()})


#: A hook that fills in a form before validation. It may raise `ClientError`.
PrepareHook = Callable[[AsyncClient, Form], Awaitable[FormDraft]]


def pin_etags(get_request: Callable[..., Any]) -> PrepareHook:
    """Returns a hook that records the targets' etags when a form is first shown, to detect concurrent changes.

    `get_request` builds the Get request for a resource from a `name` keyword argument.
    """

    async def prepare(client: AsyncClient, form: Form) -> FormDraft:
        if form["etag"]:
            return FormDraft.from_form(form)
        replies = [await client.call(get_request(name=name)) for name in get_target_names(form)]
        etags = (reply.ListFields()[0][1].etag for reply in replies)
        return FormDraft.from_form({**form, "etag": "\n".join(etags)})

    return prepare


class FormAction(NamedTuple):
    """An operation that a user can preview and confirm in a form."""

    title: str
    #: A short explanation, displayed under the title.
    description: str
    #: The command template, such as "set attention {name} --state open". It runs once for each value of `name`.
    command: str
    #: The fields that the form accepts, in addition to the command's placeholders, `reason` and `etag`.
    fields: Sequence[Field] = ()
    needs_reason: bool = False
    #: The panel that displays the result of the dry run.
    preview: Panel | None = None
    #: A panel that is displayed once after the write, instead of a redirect. Used for results that contain a secret.
    result: Panel | None = None
    #: Builds the success message.
    notice: Callable[[AsyncClient, FormOutcome], Awaitable[str]] | None = None
    prepare: PrepareHook | None = None
    #: The label of the confirmation button. Defaults to the title.
    button: str = ""
    #: Whether `name` can have multiple values. If so, the preview must list all of them.
    allows_multiple: bool = False
    #: Returns the action with the fields that depend on the form's input.
    customize: Callable[[AsyncClient, FormAction, Form], Awaitable[FormAction]] | None = None


class FormResponse(NamedTuple):
    """The response to a form: either a page to render or a URL to redirect to."""

    view: PageView | None = None
    url: str = ""
    #: The success message, or empty if nothing was written.
    notice: str = ""


class ActionButton(NamedTuple):
    """A button that opens an action's form."""

    action: str
    #: Why the action is currently unavailable, or empty if it is available.
    disabled_reason: str


async def get_denial_reason(client: AsyncClient, method: str, domain: str) -> str:
    """Returns why the user may not call `method` in `domain`, or an empty string if the call is allowed.

    Unlike a dry run, this check does not record a denial in the audit log, so live pages can repeat it.
    """
    request = access_pb2.CheckAccessRequest(method=f"souverix.v1.{method}", domain=domain)
    return simplify_denial((await client.call(request)).reason)


def simplify_denial(text: str) -> str:
    """Removes the RPC method name and the suggested CLI command from a permission error."""
    text = re.sub(r"souverix\.v1\.\w+/\w+", "This", text)
    return re.split("(?: with)?: souverixctl ", text)[0]


async def get_denial_reasons(client: AsyncClient, method: str, root: str, domains: set[str]) -> dict[str, str]:
    """Checks a permission in several domains, and returns the denial reason for each domain that denies it.

    Args:
        client: The user's API client.
        method: The RPC to check, such as "NodeService/TransitionNode".
        root: The root of a subtree that contains all `domains`. Roles are inherited, so access there implies access to
            all of them.
        domains: The IDs of the domains to check.
    """
    if not domains or not await get_denial_reason(client, method, root):
        return {}
    reasons = {domain: await get_denial_reason(client, method, domain) for domain in sorted(domains)}
    return {domain: reason for domain, reason in reasons.items() if reason}
