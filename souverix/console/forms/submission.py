"""Handles a form request: validates the input, shows a preview, and writes once the preview is confirmed."""

import hashlib
from collections import Counter, defaultdict
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, NamedTuple

import click

from souverix.client import AsyncClient, BadInput, ClientError
from souverix.console.forms import messages
from souverix.console.forms.action import (
    Field,
    Form,
    FormAction,
    FormDraft,
    FormOutcome,
    FormResponse,
    FormValues,
    Panel,
    get_target_names,
    is_script_parameter,
    split_values,
)
from souverix.console.forms.command_line import CommandLine, abbreviate_name
from souverix.console.forms.runner import run_command
from souverix.console.view import PageView
from souverix.v1 import command_pb2, node_pb2


class FormInput(NamedTuple):
    """A form field, prepared for rendering."""

    field: Field
    #: "select", "checkbox", "lines", "number" or "text".
    kind: str
    choices: Mapping[str, str]
    is_required: bool
    is_collapsed: bool


class FormSubmission:
    """A user's input for an action. Besides the action's fields, `form` contains `back`, `token` and `form_id`.

    Raises:
        BadInput: If the form has targets that the page would not display. Otherwise, a crafted link could trick a user
            into changing other resources.
    """

    def __init__(self, client: AsyncClient, action: FormAction, form: Form) -> None:
        self._client = client
        self._action = action
        self._line = CommandLine(action)
        self._form: Form = {
            **{name: field.value for name, field in self._line.fields.items()},
            # Drop blank lines, which a crafted link could use to push a value out of view.
            **{name: "\n".join(split_values(name, text)) for name, text in form.items()},
        }
        #: The fields that `FormAction.customize` has only just added, and that the user could not yet fill in.
        self._new_fields = {name for name, field in self._line.fields.items() if field.kind and name not in form}
        self._names = get_target_names(form)
        if not self._are_targets_visible():
            raise BadInput(
                "the URL does not identify which resources to change", "go back and select the resources again"
            )
        #: Error messages by field name. The empty key is for errors that apply to the whole form.
        self._errors: dict[str, str] = {}
        self._page: dict[str, Any] = dict.fromkeys(("outcome", "panel", "previewed", "lines", "alert", "changes"), "")

    async def handle(self, *, is_submitted: bool) -> FormResponse:
        """Returns the form with a preview or errors, or performs the write if `is_submitted` and the preview is
        confirmed.

        Raises:
            ClientError: If the target resource cannot be read.
        """
        action, command_line = self._action, self._line
        draft = FormDraft.from_form(self._form)
        if action.prepare:
            draft = await action.prepare(self._client, self._form)
        self._form = draft.form
        self._page |= {"alert": draft.alert, "changes": draft.changes}
        missing_fields = {
            field_name
            for field_name in command_line.fields
            if command_line.is_required(field_name) and not self._form[field_name]
        }
        for name in missing_fields:
            if not command_line.fields[name].label:
                self._errors[""] = "Nothing is selected. Go back and select at least one resource."
            elif is_submitted and name not in self._new_fields:
                self._errors[name] = "This field is required."
        try:
            if draft.values is None:
                self._page["alert"] = draft.alert or is_submitted * "No changes to save."
                self._page["lines"] = list(
                    map(command_line.format_command, command_line.build_runs({"name": self._names}).values())
                )
            else:
                placeholders = {name: [name.upper()] for name in missing_fields - command_line.options.keys()}
                arguments_by_target = command_line.build_runs({**draft.values, **placeholders})
                self._page["lines"] = list(map(command_line.format_command, arguments_by_target.values()))
                if missing_fields <= {"reason"}:
                    await self._preview(draft.values)
                    if is_submitted and not missing_fields and self._is_confirmed():
                        return await self._write(draft.values)
        except ClientError as error:
            name = messages.find_error_field(command_line, self._form, error)
            self._errors[name] = messages.format_error(command_line, error)
            self._page |= {"outcome": "", "panel": "", "previewed": ""}
        return FormResponse(await self._build_view())

    def _are_targets_visible(self) -> bool:
        """Returns whether the form will display every resource that it would change."""
        names, form = self._names, self._form
        if not names:
            return bool(form.get("domain") or not form.get("filter"))
        return (
            "name" in self._line.fields
            and (len(names) == 1 or self._action.allows_multiple)
            and all(abbreviate_name(name).strip() for name in names)
        )

    async def _preview(self, values: FormValues) -> None:
        """Performs a dry run, and stores its result and digest for the confirmation page."""
        command_line, action = self._line, self._action
        # The user enters the reason when confirming, so the dry run uses a placeholder.
        if command_line.is_required("reason") and not values.get("reason"):
            values = {**values, "reason": ["not confirmed yet"]}
        outcome = await run_command(self._client, command_line, command_line.build_runs(values), self._form)
        await self._display_outcome(outcome, action.preview)
        # Confirmation is tied to a digest of the previewed values. The default preview shows only the targets, so in
        # that case the digest omits the visible fields, and editing them does not require a new preview. No preview
        # depends on a script's parameters.
        previewed_values = {
            name: values.get(name)
            for name in command_line.fields
            if name != "reason"
            and not is_script_parameter(name)
            and (action.preview or self._page["changes"] or not command_line.fields[name].label)
        }
        targets = [getattr(write.request, "name", "") for write in outcome.writes]
        self._page["previewed"] = compute_digest(
            action.description,
            previewed_values,
            targets,
            _count_nodes(outcome),
            outcome.node_count,
            outcome.conflict_notices,
        )

    def _is_confirmed(self) -> bool:
        """Returns whether the user confirmed the current preview. Sets an alert if the preview has changed."""
        confirmed_digest = self._form.get("previewed")
        if confirmed_digest and confirmed_digest != self._page["previewed"] and not self._page["alert"]:
            self._page["alert"] = messages.PREVIEW_CHANGED
        return bool(confirmed_digest == self._page["previewed"])

    async def _write(self, values: FormValues) -> FormResponse:
        action, arguments_by_target = self._action, self._line.build_runs(values)
        write_id = compute_digest(self._form["form_id"], action.command, arguments_by_target)
        outcome = await run_command(self._client, self._line, arguments_by_target, self._form, write_id)
        notice = messages.format_default_notice(action, self._line, outcome)
        # The write has already succeeded, so a failed follow-up read must not be reported as an error.
        with suppress(ClientError):
            await self._display_outcome(outcome, action.result)
            if action.notice:
                notice = await action.notice(self._client, outcome)
        notice += messages.format_caveats(outcome)
        if action.result or outcome.failures:
            return FormResponse(await self._build_view(), notice=notice)
        return FormResponse(url=get_created_resource_url(outcome) or self._form["back"], notice=notice)

    async def _display_outcome(self, outcome: FormOutcome, panel: Panel | None) -> None:
        failures = defaultdict(list)
        for name, error in outcome.failures.items():
            failures[messages.format_error(self._line, error)].append(name)
        replies = [write.reply for write in outcome.writes]
        transitions = (reply for reply in replies if isinstance(reply, node_pb2.TransitionNodeResponse))
        self._page |= {
            "outcome": outcome,
            "panel": "",
            "failures": failures,
            "warnings": [messages.format_message(self._line, warning) for warning in outcome.warnings],
            "node_count": _count_nodes(outcome),
            "forecasts": [forecast for reply in replies for forecast in getattr(reply, "forecasts", ())],
            "domains": Counter(reply.node.domain for reply in transitions),
        }
        if panel:
            panel_values = await panel.load(self._client, outcome) if panel.load else {}
            self._page |= {"panel": panel.template, "loaded": panel_values}

    async def _build_view(self) -> PageView:
        fields, form = self._line.fields, self._form
        hidden_fields = [name for name in fields if not fields[name].label]
        # These IDs are opaque, so omit them and let the preview describe the resource.
        has_opaque_id = self._line.verb.name in ("attention", "conflict")
        page = {
            **self._page,
            "errors": self._errors,
            "inputs": [await self._build_input(field) for field in fields.values() if field.label],
            "hidden": [
                field_name
                for field_name in (*hidden_fields, "before", "back", "token", "form_id")
                if form.get(field_name)
            ],
            "names": [] if has_opaque_id else list(map(abbreviate_name, self._names)),
        }
        values = {"action": self._action, "outcome": page["outcome"], "back": form["back"]}
        values |= {"form": form, **page.get("loaded", {}), "sheet": page}
        domain = form["domain"] if "domain" in page["hidden"] else ""
        return PageView("form", self._action.title, values, domain, is_live=False)

    async def _build_input(self, field: Field) -> FormInput:
        option, value = self._line.options.get(field.name), self._form[field.name]
        kind = field.kind or "text"
        choices: Mapping[str, str] = {}
        if callable(field.choices):
            with suppress(ClientError):  # Fall back to a text input.
                choices = await field.choices(self._client, self._form)
        elif field.choices:
            choices = field.choices
        elif option and option.multiple:
            kind = "lines"
        elif option and option.is_flag:
            kind = "checkbox"
        elif option and isinstance(option.type, click.Choice):
            choices = {choice: choice.replace("-", " ").capitalize() for choice in option.type.choices}
        elif option and option.type.name.startswith("integer"):
            kind = "number"
        is_default = value == field.value or (kind, value) == ("checkbox", "no")
        is_collapsed = field.is_advanced and is_default and field.name not in self._errors
        is_required = self._line.is_required(field.name)
        return FormInput(
            field, "select" if choices and not field.allows_other else kind, choices, is_required, is_collapsed
        )


def compute_digest(*parts: object) -> str:
    """Returns a digest that identifies a preview or a write."""
    return hashlib.sha256(repr(parts).encode()).hexdigest()


def _count_nodes(outcome: FormOutcome) -> int:
    """Returns the number of nodes that a command targets, or the number of writes for other actions."""
    return sum(
        reply.command.target_count if isinstance(reply, command_pb2.IssueCommandResponse) else 1
        for _, reply in outcome.writes
    )


def get_created_resource_url(outcome: FormOutcome) -> str:
    """Returns the URL of the created resource, or an empty string if it has no page at this controller yet."""
    reply = outcome.reply
    if not type(reply).__name__.startswith(("Create", "Issue")) or reply.receipt.arrival_pending:
        return ""
    return next((f"/{value.name}" for _, value in reply.ListFields() if hasattr(value, "name")), "")
