"""Generates the create-KIND, edit-KIND and delete-KIND forms for each resource kind."""

from typing import Any

import click

from souverix.cli import verbs
from souverix.cli.kinds import all_resources
from souverix.cli.resources import Resource
from souverix.client import AsyncClient
from souverix.console.catalog import EDITOR_TITLES
from souverix.console.forms.action import Field, FormAction, FormOutcome, Panel, pin_etags
from souverix.console.forms.command_line import is_safe, safe_options
from souverix.console.forms.scripts import customize_job
from souverix.console.pages import policy_preview
from souverix.console.resources.editing import ResourceEditor
from souverix.console.resources.fields import adapt_help_text, build_fields
from souverix.v1 import access_pb2

_NAME = Field(
    "id", "Name", hint="Lowercase letters, digits and dashes. The name cannot be changed later.", is_required=True
)
_DOMAIN = Field("domain", is_required=True)
_ENDPOINT_HINT = "A node name, or a domain name prefixed with “domains/”."

#: These commands require a file, so they have no form.
_NEED_FILES = ("create-tpm-manufacturer", "edit-tpm-manufacturer")

#: The arguments and fields of `create KIND`, for kinds that do not take DOMAIN/ID.
_ARGUMENTS: dict[str, tuple[str, list[Field]]] = {
    "domain": ("{id} --parent {domain}", [_NAME]),
    "node": ("{id} --domain {domain}", [_NAME]),
    "relationship": (
        "{from} {to} --domain {domain}",
        [Field(name, name.capitalize(), hint=_ENDPOINT_HINT, is_required=True) for name in ("from", "to")],
    ),
    "role-binding": ("{domain}", []),
}


async def _load_access_preview(client: AsyncClient, outcome: FormOutcome) -> dict[str, Any]:
    reply, is_revocation = outcome.reply, isinstance(outcome.request, access_pb2.DeleteRoleBindingRequest)
    if is_revocation:
        reply = await client.call(access_pb2.GetRoleBindingRequest(name=outcome.request.name))
    return {"spec": reply.binding.spec, "domain": reply.binding.domain, "is_revocation": is_revocation}


async def _load_job_preview(client: AsyncClient, outcome: FormOutcome) -> dict[str, Any]:
    return {"preview": outcome.plan}


_ACCESS = Panel("access-preview", _load_access_preview)

#: `FormAction` fields that override the generated defaults, by action name.
_OVERRIDES: dict[str, dict[str, Any]] = {
    "create-job": {
        "description": "A job runs a command once on each selected node, in waves.",
        "preview": Panel("job-preview", _load_job_preview),
        "customize": customize_job,
    },
    "delete-policy": {"preview": policy_preview.PREVIEW},
    "create-role-binding": {
        "title": "Grant access",
        "description": "Grants the members a role in this domain and all its subdomains.",
        "preview": _ACCESS,
    },
    "edit-role-binding": {"title": "Change access", "button": "", "preview": _ACCESS},
    "delete-role-binding": {"title": "Revoke access", "preview": _ACCESS},
}


def build_resource_action(name: str) -> FormAction | None:
    """Builds the action for a name such as "edit-node". Returns None if no such form is generated."""
    verb, _, kind_name = name.partition("-")
    kind = all_resources().get(kind_name)
    if kind is None or verb not in _VERBS or name in _NEED_FILES or name in EDITOR_TITLES:
        return None
    group, build_action, past_tense = _VERBS[verb]
    past_tense = "revoked" if verb == "delete" and kind.request_type("Revoke") else past_tense
    action = build_action(kind, kind_name, group.commands[kind_name]) if kind_name in group.commands else None

    async def build_notice(client: AsyncClient, outcome: FormOutcome) -> str:
        count = len(outcome.writes)
        return f"The {kind.noun} was {past_tense}." if count == 1 else f"{count:,} {kind.plural} were {past_tense}."

    return action and action._replace(notice=build_notice, **_OVERRIDES.get(name, {}))


def _build_create_action(kind: Resource, kind_name: str, command: click.Command) -> FormAction | None:
    if kind_name not in _ARGUMENTS and "DOMAIN/ID" not in (command.params[0].metavar or ""):
        return None
    if not all(is_safe(parameter) for parameter in command.params if isinstance(parameter, click.Argument)):
        # The command reads a file, and forms must not access files on the console's host.
        return None
    arguments, fields = _ARGUMENTS.get(kind_name, ("{domain}/{id}", [_NAME]))
    options = {name: option for name, option in safe_options(command).items() if f"--{name}" not in arguments.split()}
    fields = [_DOMAIN, *fields, *build_fields(options)]
    return FormAction(f"Create {kind.noun}", "", f"create {kind_name} {arguments}", fields)


def _build_edit_action(kind: Resource, kind_name: str, command: click.Command) -> FormAction | None:
    if not kind.spec_options:
        return None
    editor = ResourceEditor(kind, safe_options(command))
    return FormAction(
        f"Edit {kind.noun}",
        "Only the fields that you change are saved. To remove a value, clear its field or delete its line.",
        f"set {kind_name} {{name}}",
        editor.fields,
        prepare=editor.prepare,
        button=f"Save {kind.noun}",
    )


def _build_delete_action(kind: Resource, kind_name: str, command: click.Command) -> FormAction:
    title, _, description = (command.help or "").partition(". ")
    return FormAction(
        f"{title.split()[0]} {kind.noun}",
        adapt_help_text(description),
        f"delete {kind_name} {{name}}",
        build_fields(safe_options(command)),
        prepare=pin_etags(kind.get_request) if kind.request_type("Get") else None,
    )


_VERBS = {
    "create": (verbs.create, _build_create_action, "created"),
    "edit": (verbs.set_, _build_edit_action, "saved"),
    "delete": (verbs.delete, _build_delete_action, "deleted"),
}
