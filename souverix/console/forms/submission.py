"""One request for a form: checks its values, shows the preview, and writes once that is confirmed."""

from __future__ import annotations

import hashlib
from collections import Counter, defaultdict
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, NamedTuple

import click

from souverix.client import AsyncClient, BadInput, ClientError
from souverix.console.forms import wording
from souverix.console.forms.action import (
    Action,
    Answer,
    Draft,
    Field,
    Form,
    Outcome,
    Panel,
    Values,
    lines_of,
    names_in,
)
from souverix.console.forms.command_line import CommandLine, short
from souverix.console.forms.running import run
from souverix.console.view import View
from souverix.v1 import command_pb2, node_pb2


class Input(NamedTuple):
    """A field as the page shows it."""

    field: Field
    #: "select", "checkbox", "lines", "number" or "text".
    kind: str
    choices: Mapping[str, str]
    is_required: bool
    is_folded: bool


class Submission:
    """The values that a person has given for an action. `form` also has `back`, `token` and `form_id`.

    Raises `BadInput` for targets that the page would not show. Anybody can prepare a link.
    """

    def __init__(self, client: AsyncClient, action: Action, form: Form) -> None:
        self._client = client
        self._action = action
        self._line = CommandLine(action)
        self._form: Form = {
            **{name: each.value for name, each in self._line.fields.items()},
            # Empty lines could push a value out of sight.
            **{name: "\n".join(lines_of(text)) for name, text in form.items()},
        }
        self._names = names_in(form)
        if not self._shows_targets():
            raise BadInput("the address does not say clearly what to change", "choose it again")
        #: By field. The empty name stands for the whole form.
        self._errors: dict[str, str] = {}
        self._page: dict[str, Any] = dict.fromkeys(
            ("outcome", "panel", "previewed", "lines", "alert", "changes"), ""
        )

    async def answer(self, *, is_sent: bool) -> Answer:
        """Returns the form again, or where to go after the write. Only a form that `is_sent` can write.

        Raises `ClientError` if what the form is about cannot be read.
        """
        action, line = self._action, self._line
        draft = Draft.of(self._form)
        if action.prepare:
            draft = await action.prepare(self._client, self._form)
        self._form = draft.form
        self._page |= {"alert": draft.alert, "changes": draft.changes}
        missing = {n for n in line.fields if line.is_required(n) and not self._form[n].strip()}
        for name in missing:
            if not line.fields[name].label:
                self._errors[""] = "Nothing is chosen. Go back, and choose first."
            elif is_sent:
                self._errors[name] = "This is required."
        try:
            if draft.values is None:
                self._page["alert"] = draft.alert or is_sent * "Nothing changed: all is as it was."
                self._page["lines"] = list(
                    map(line.text, line.runs({"name": self._names}).values())
                )
            else:
                blanks = {name: [name.upper()] for name in missing - line.options.keys()}
                runs = line.runs({**draft.values, **blanks})
                self._page["lines"] = list(map(line.text, runs.values()))
                if missing <= {"reason"}:
                    await self._preview(draft.values)
                    if is_sent and not missing and self._is_confirmed():
                        return await self._write(draft.values)
        except ClientError as error:
            name = wording.field_of(line, self._form, error)
            self._errors[name] = wording.explanation(line, error)
            self._page |= {"outcome": "", "panel": "", "previewed": ""}
        return Answer(await self._view())

    def _shows_targets(self) -> bool:
        names, form = self._names, self._form
        if not names:
            return bool(form.get("domain") or not form.get("filter"))
        return (
            "name" in self._line.fields
            and (len(names) == 1 or self._action.is_for_many)
            and all(short(each).strip() for each in names)
        )

    async def _preview(self, values: Values) -> None:
        line, action = self._line, self._action
        # The person is asked for the reason together with the confirmation.
        if line.is_required("reason") and not values.get("reason"):
            values = {**values, "reason": ["not confirmed yet"]}
        outcome = await run(self._client, line, line.runs(values), self._form)
        await self._show(outcome, action.preview)
        # Without a preview of its own, the page shows only who is affected. Visible fields speak for themselves.
        shown = {
            name: values.get(name)
            for name in line.fields
            if name != "reason"
            and (action.preview or self._page["changes"] or not line.fields[name].label)
        }
        targets = [getattr(each.request, "name", "") for each in outcome.writes]
        self._page["previewed"] = _digest(
            shown, targets, _node_count(outcome), outcome.node_count, outcome.conflict_notices
        )

    def _is_confirmed(self) -> bool:
        confirmed = self._form.get("previewed")
        if confirmed and confirmed != self._page["previewed"] and not self._page["alert"]:
            self._page["alert"] = "The preview has changed since you saw it. Nothing was done yet."
        return bool(confirmed == self._page["previewed"])

    async def _write(self, values: Values) -> Answer:
        action, runs = self._action, self._line.runs(values)
        write_id = _digest(self._form["form_id"], action.command, runs)
        outcome = await run(self._client, self._line, runs, self._form, write_id)
        notice = wording.notice(action, self._line, outcome)
        # The write is made, whether or not more can be read about it.
        with suppress(ClientError):
            await self._show(outcome, action.result)
            if action.notice:
                notice = await action.notice(self._client, outcome)
        notice += wording.reservations(outcome)
        if action.result or outcome.failures:
            return Answer(await self._view(), notice=notice)
        return Answer(address=_page_of(outcome) or self._form["back"], notice=notice)

    async def _show(self, outcome: Outcome, panel: Panel | None) -> None:
        failures = defaultdict(list)
        for name, error in outcome.failures.items():
            failures[wording.explanation(self._line, error)].append(name)
        replies = [each.reply for each in outcome.writes]
        moved = (each for each in replies if isinstance(each, node_pb2.TransitionNodeResponse))
        self._page |= {
            "outcome": outcome,
            "panel": "",
            "failures": failures,
            "warnings": [wording.sentence(self._line, each) for each in outcome.warnings],
            "node_count": _node_count(outcome),
            "forecasts": [each for reply in replies for each in getattr(reply, "forecasts", ())],
            "domains": Counter(each.node.domain for each in moved),
        }
        if panel:
            loaded = await panel.load(self._client, outcome) if panel.load else {}
            self._page |= {"panel": panel.template, "loaded": loaded}

    async def _view(self) -> View:
        fields, form = self._line.fields, self._form
        hidden = [name for name in fields if not fields[name].label]
        # These ids mean nothing to people. The preview says what it is.
        is_opaque = self._line.verb.name in ("attention", "conflict")
        page = {
            **self._page,
            "errors": self._errors,
            "inputs": [await self._input(each) for each in fields.values() if each.label],
            "hidden": [n for n in (*hidden, "before", "back", "token", "form_id") if form.get(n)],
            "names": [] if is_opaque else list(map(short, self._names)),
        }
        values = {"action": self._action, "outcome": page["outcome"], "back": form["back"]}
        values |= {"form": form, **page.get("loaded", {}), "sheet": page}
        path = (form["domain"],) if "domain" in page["hidden"] else ()
        return View("form", self._action.title, values, path, is_live=False)

    async def _input(self, field: Field) -> Input:
        option, value = self._line.options.get(field.name), self._form[field.name]
        kind = "text"
        choices: Mapping[str, str] = {}
        if callable(field.choices):
            with suppress(ClientError):  # Then the value can be typed.
                choices = await field.choices(self._client, self._form)
        elif field.choices:
            choices = field.choices
        elif option and option.multiple:
            kind = "lines"
        elif option and option.is_flag:
            kind = "checkbox"
        elif option and isinstance(option.type, click.Choice):
            choices = {each: each.replace("-", " ").capitalize() for each in option.type.choices}
        elif option and option.type.name.startswith("integer"):
            kind = "number"
        is_usual = value == field.value or (kind, value) == ("checkbox", "no")
        is_folded = field.is_rare and is_usual and field.name not in self._errors
        is_required = self._line.is_required(field.name)
        return Input(field, "select" if choices else kind, choices, is_required, is_folded)


def _digest(*parts: object) -> str:
    return hashlib.sha256(repr(parts).encode()).hexdigest()


def _node_count(outcome: Outcome) -> int:
    """Returns the number of nodes that get a command, or else the number of writes."""
    return sum(
        reply.command.target_count if isinstance(reply, command_pb2.IssueCommandResponse) else 1
        for _, reply in outcome.writes
    )


def _page_of(outcome: Outcome) -> str:
    """Returns the page of what was created, or an empty text if there is none yet."""
    reply = outcome.reply
    if not type(reply).__name__.startswith(("Create", "Issue")) or reply.receipt.arrival_pending:
        return ""
    return next((f"/{each.name}" for _, each in reply.ListFields() if hasattr(each, "name")), "")
