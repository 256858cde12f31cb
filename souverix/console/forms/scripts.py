"""Builds the fields of the forms that run a script from the catalogues of the selected nodes."""

import asyncio
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

from souverix.client import AsyncClient, ClientError
from souverix.console.forms.action import Field, Form, FormAction, FormDraft, get_target_names
from souverix.formatting import format_count, format_whole_duration
from souverix.v1 import command_pb2, node_pb2, script_pb2

#: Maximum number of catalogues that a form reads. The nodes of a selection usually have the same scripts.
MAX_SAMPLED_NODES = 20

#: The command's own options, which the declared parameters replace.
_GENERIC_FIELDS = ("param", "read-only")

_BOOLEAN_CHOICES = {"true": "Yes", "false": "No"}


class _Sample(NamedTuple):
    """The scripts of some or all of the selected nodes."""

    #: Each script's declarations, one for each node that has the script, by script name.
    scripts: Mapping[str, Sequence[script_pb2.Script]]
    node_count: int
    is_complete: bool

    def format_choice(self, name: str) -> str:
        """Returns a script's name, with the number of nodes that have it unless all selected nodes do."""
        count = len(self.scripts[name])
        if self.is_complete and count == self.node_count:
            return name
        nodes = format_count(self.node_count, "node")
        return f"{name} (on {count} of {nodes if self.is_complete else f'the first {nodes}'})"


async def customize_command(client: AsyncClient, action: FormAction, form: Form) -> FormAction:
    """Offers the selected nodes' scripts in the command form, and the parameters of the chosen script."""
    sample = await _sample_catalogs(client, form)
    if not sample.scripts:
        return action
    choices = {name: sample.format_choice(name) for name in sample.scripts}
    hint = f"Reported scripts: {', '.join(choices.values())}. You can also enter a newly installed script."
    action = _replace_field(action, "script", choices=choices, hint=hint)
    if not (name := form.get("script", "").strip()):
        return action._replace(fields=[field for field in action.fields if field.name not in _GENERIC_FIELDS])
    read_only_note = "It is read-only, so it also runs during a freeze, outside maintenance windows and in quarantine."
    return _add_parameters(action, "script", sample, name, read_only_note)


async def customize_job(client: AsyncClient, action: FormAction, form: Form) -> FormAction:
    """Names the selected nodes' scripts in the job form, and offers the parameters of the script in its action."""
    sample = await _sample_catalogs(client, form)
    if not sample.scripts:
        return action
    hint = f"Either restart, restart COMPONENT or run-script NAME. Scripts: {', '.join(sample.scripts)}."
    verb, _, name = form.get("action", "").strip().partition(" ")
    action = _replace_field(action, "action", hint=hint)
    return _add_parameters(action, "action", sample, name, "It is read-only.") if verb == "run-script" else action


async def _sample_catalogs(client: AsyncClient, form: Form) -> _Sample:
    """Reads the catalogues of a form's nodes. An unreadable one counts as empty, and the dry run reports any error."""
    names, is_complete = get_target_names(form)[:1], True
    if not names and form.get("domain"):
        request = node_pb2.ListNodesRequest(
            domain=form["domain"], include_subtree=True, filter=form.get("filter", ""), page_size=MAX_SAMPLED_NODES
        )
        with suppress(ClientError):
            reply = await client.call(request)
            names, is_complete = [node.name for node in reply.nodes], not reply.next_page_token

    async def read(name: str) -> Sequence[script_pb2.Script]:
        with suppress(ClientError):
            request = command_pb2.ListScriptsRequest(name=f"nodes/{name.removeprefix('nodes/')}")
            return (await client.call(request)).catalog.scripts
        return ()

    scripts = defaultdict(list)
    for catalog in await asyncio.gather(*map(read, names)):
        for script in catalog:
            scripts[script.name].append(script)
    return _Sample(dict(sorted(scripts.items())), len(names), is_complete)


def _add_parameters(action: FormAction, after: str, sample: _Sample, name: str, read_only_note: str) -> FormAction:
    """Replaces the generic fields with a script's parameters, which follow the field `after`.

    The generic fields remain if the script is unknown, or if its parameters differ between the nodes.
    """
    if name not in sample.scripts:
        return action
    script, *others = sample.scripts[name]
    if any(other.parameters != script.parameters or other.read_only != script.read_only for other in others):
        hint = "The selected nodes declare this script differently. Enter its parameters below, or select fewer nodes."
        return _replace_field(action, after, hint=hint)
    # The field names include the script, so that a value does not carry over if the user chooses another script.
    parameters = {f"param:{name}:{parameter.name}": parameter for parameter in script.parameters}

    async def prepare(client: AsyncClient, form: Form) -> FormDraft:
        draft = FormDraft.from_form({**form, **dict.fromkeys(_GENERIC_FIELDS, "")})
        assignments = [_format_assignment(parameter, form[field]) for field, parameter in parameters.items()]
        script_values = {"param": list(filter(None, assignments)), "read-only": ["yes"] if script.read_only else []}
        return draft._replace(values={**(draft.values or {}), **script_values})

    fields = list(map(Field, _GENERIC_FIELDS))
    for field in action.fields:
        if field.name not in _GENERIC_FIELDS:
            fields.append(field)
        if field.name == after:
            fields += (_build_field(field_name, parameter) for field_name, parameter in parameters.items())
    facts = (
        f"{name}: {script.description.rstrip('.')}." if script.description else f"{name} has no description.",
        read_only_note if script.read_only else "It may change the node.",
        f"Its timeout is {format_whole_duration(script.timeout.seconds)}.",
    )
    return action._replace(description=" ".join(facts), fields=fields, prepare=prepare)


def _build_field(name: str, parameter: script_pb2.ScriptParameter) -> Field:
    is_required = not parameter.HasField("default_value")
    field = Field(
        name, parameter.name, parameter.default_value, parameter.description, is_required=is_required, kind="text"
    )
    match parameter.type:
        case script_pb2.SCRIPT_PARAMETER_TYPE_INTEGER:
            return field._replace(kind="number")
        case script_pb2.SCRIPT_PARAMETER_TYPE_CHOICE:
            return field._replace(choices={choice: choice for choice in parameter.choices})
        case script_pb2.SCRIPT_PARAMETER_TYPE_BOOLEAN:
            return field._replace(choices=_BOOLEAN_CHOICES)
    return field


def _format_assignment(parameter: script_pb2.ScriptParameter, text: str) -> str:
    """Returns a parameter's KEY=VALUE, or an empty string if a blank field cannot be its value."""
    accepts_blank = parameter.type == script_pb2.SCRIPT_PARAMETER_TYPE_STRING and parameter.HasField("default_value")
    return f"{parameter.name}={text}" if text or accepts_blank else ""


def _replace_field(action: FormAction, name: str, *, hint: str, choices: Mapping[str, str] | None = None) -> FormAction:
    fields = [
        field._replace(hint=hint, choices=choices or field.choices) if field.name == name else field
        for field in action.fields
    ]
    return action._replace(fields=fields)
