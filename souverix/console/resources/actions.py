"""The forms create-KIND, edit-KIND and delete-KIND of each kind of resource."""

from __future__ import annotations

from typing import Any

import click

from souverix.cli import verbs
from souverix.cli.kinds import all_resources
from souverix.cli.resources import Resource
from souverix.client import AsyncClient
from souverix.console.forms.action import Action, Field, Outcome, Panel, pinned
from souverix.console.forms.command_line import is_safe, safe_options
from souverix.console.pages import policy_preview
from souverix.console.resources.editing import Editor
from souverix.console.resources.fields import fields_of, prose
from souverix.v1 import access_pb2

_NAME = Field(
    "id",
    "Name",
    hint="Small letters, digits and dashes. It cannot be changed later.",
    is_required=True,
)
_DOMAIN = Field("domain", is_required=True)
_END = "A node, or “domains/” and a domain."

#: Commands that can do nothing without a file, so they get no form.
_NEED_FILES = ("create-tpm-manufacturer", "edit-tpm-manufacturer")

#: The arguments of `create KIND` and their fields, where they are not DOMAIN/ID.
_ARGUMENTS: dict[str, tuple[str, list[Field]]] = {
    "domain": ("{id} --parent {domain}", [_NAME]),
    "node": ("{id} --domain {domain}", [_NAME]),
    "relationship": (
        "{from} {to} --domain {domain}",
        [Field(name, name.capitalize(), hint=_END, is_required=True) for name in ("from", "to")],
    ),
    "role-binding": ("{domain}", []),
}


async def _access(client: AsyncClient, outcome: Outcome) -> dict[str, Any]:
    reply, is_taken = (
        outcome.reply,
        isinstance(outcome.request, access_pb2.DeleteRoleBindingRequest),
    )
    if is_taken:
        reply = await client.call(access_pb2.GetRoleBindingRequest(name=outcome.request.name))
    return {"spec": reply.binding.spec, "domain": reply.binding.domain, "is_taken": is_taken}


async def _job_plan(client: AsyncClient, outcome: Outcome) -> dict[str, Any]:
    return {"found": outcome.plan}


_ACCESS = Panel("access-preview", _access)

#: What some forms have beyond their declaration, as fields of `Action`.
_REFINED: dict[str, dict[str, Any]] = {
    "create-policy": {
        "description": "A policy declares versions and configurations for the nodes of this domain and below.",
        "preview": policy_preview.PREVIEW,
    },
    "create-job": {
        "description": "A job runs a command once on each selected node, in waves.",
        "preview": Panel("job-preview", _job_plan),
    },
    "edit-policy": {"preview": policy_preview.PREVIEW},
    "delete-policy": {"preview": policy_preview.PREVIEW},
    "create-role-binding": {
        "title": "Give access",
        "description": "They get the role in this domain, and in all domains below it.",
        "preview": _ACCESS,
    },
    "edit-role-binding": {"title": "Change access", "button": "", "preview": _ACCESS},
    "delete-role-binding": {"title": "Take access away", "preview": _ACCESS},
}


def action_named(name: str) -> Action | None:
    """Returns an action such as "edit-policy", or None if the kind has no such command."""
    verb, _, word = name.partition("-")
    kind = all_resources().get(word)
    if kind is None or verb not in _VERBS or name in _NEED_FILES:
        return None
    group, make, done = _VERBS[verb]
    done = "revoked" if verb == "delete" and kind.request_type("Revoke") else done
    action = make(kind, word, group.commands[word]) if word in group.commands else None

    async def notice(client: AsyncClient, outcome: Outcome) -> str:
        count = len(outcome.writes)
        return (
            f"The {kind.noun} was {done}."
            if count == 1
            else f"{count:,} {kind.plural} were {done}."
        )

    return action and action._replace(notice=notice, **_REFINED.get(name, {}))


def _create(kind: Resource, word: str, command: click.Command) -> Action | None:
    if word not in _ARGUMENTS and "DOMAIN/ID" not in (command.params[0].metavar or ""):
        return None
    if not all(is_safe(each) for each in command.params if isinstance(each, click.Argument)):
        return None  # It reads a file, and a form must not name one on the console's host.
    arguments, fields = _ARGUMENTS.get(word, ("{domain}/{id}", [_NAME]))
    options = {
        n: each for n, each in safe_options(command).items() if f"--{n}" not in arguments.split()
    }
    fields = [_DOMAIN, *fields, *fields_of(options)]
    return Action(f"Create {kind.noun}", "", f"create {word} {arguments}", fields)


def _edit(kind: Resource, word: str, command: click.Command) -> Action | None:
    if not kind.spec_options:
        return None
    editor = Editor(kind, safe_options(command))
    return Action(
        f"Edit {kind.noun}",
        "Only what you change is written. To remove a value, clear its field or delete its line.",
        f"set {word} {{name}}",
        editor.fields,
        prepare=editor.prepare,
        button=f"Save {kind.noun}",
    )


def _delete(kind: Resource, word: str, command: click.Command) -> Action:
    title, _, about = (command.help or "").partition(". ")
    return Action(
        f"{title.split()[0]} {kind.noun}",
        prose(about),
        f"delete {word} {{name}}",
        fields_of(safe_options(command)),
        prepare=pinned(kind.get_request) if kind.request_type("Get") else None,
    )


_VERBS = {
    "create": (verbs.create, _create, "created"),
    "edit": (verbs.set_, _edit, "saved"),
    "delete": (verbs.delete, _delete, "deleted"),
}
