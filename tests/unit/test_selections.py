"""A selection that is present but blank is an error in every write: in the API, on the command line and in files."""

import re
from collections.abc import Iterator
from typing import Any

import click
import pytest
from google.api.field_behavior_pb2 import OUTPUT_ONLY, field_behavior
from google.protobuf import descriptor_pool
from google.protobuf.message_factory import GetMessageClass

from controller.auth.methods import METHODS, READ_METHODS
from controller.fleet.twin.field_masks import apply_update_mask
from controller.rpc.request_fields import check_selections
from federation.errors import InvalidField
from souverix import selections
from souverix.cli import session
from souverix.cli.commands.fleet.strategy import parse_wave
from souverix.cli.documents import parse_into
from souverix.cli.program import program
from souverix.client.errors import BadInput
from souverix.v1 import job_pb2, policy_pb2
from tools.docs.commands import contexts

#: The comments are not available at run time, so selections are recognized by these names of fields and options.
SELECTION_NAME = re.compile(r"(^|[-_])(filter|selector|condition|nodes|groups?)$")

#: A field's path, as the descriptors from the request down.
FieldPath = tuple[Any, ...]


def iter_string_fields(message_type: Any, parents: FieldPath = ()) -> Iterator[FieldPath]:
    for field in message_type.fields:
        if OUTPUT_ONLY in field.GetOptions().Extensions[field_behavior] or field in parents:
            continue
        if field.type == field.TYPE_STRING:
            yield (*parents, field)
        elif field.message_type and field.message_type.full_name.startswith("souverix."):
            yield from iter_string_fields(field.message_type, (*parents, field))


WRITE_FIELDS = [
    path
    for method in METHODS.keys() - READ_METHODS
    if method.startswith("/souverix.v1.")
    for path in iter_string_fields(descriptor_pool.Default().FindMethodByName(method[1:].replace("/", ".")).input_type)
]
WRITE_COMMANDS = [
    context
    for context in contexts(program, "souverixctl")
    if any(parameter.opts[-1] in ("--dry-run", "--yes") for parameter in context.command.params)
]


def build_request(path: FieldPath, value: str) -> Any:
    content: Any = value
    for field in reversed(path):
        content = {field.name: [content] if field.is_repeated else content}
    return GetMessageClass(path[0].containing_type)(**content)


def test_every_field_that_is_named_like_a_selection_is_marked_as_one() -> None:
    fields = {path[-1] for path in WRITE_FIELDS}
    unmarked = [field for field in fields if SELECTION_NAME.search(field.name) and not selections.is_selection(field)]
    assert {field.name for field in unmarked} <= {"exit_condition"}  # Free text.


@pytest.mark.parametrize("blank", ["", " \t"])
def test_every_write_request_rejects_a_blank_selection(blank: str) -> None:
    paths = [path for path in WRITE_FIELDS if selections.is_selection(path[-1])]
    assert len(paths) > 15
    for path in paths:
        check_selections(build_request(path, "x"))
        with pytest.raises(InvalidField, match=rf"{path[-1].name}(\[0\])? is blank"):
            check_selections(build_request(path, blank))


def test_every_option_that_is_named_like_a_selection_is_treated_as_one() -> None:
    options = (option for context in WRITE_COMMANDS for option in context.command.params if option.metavar)
    named = [option for option in options if SELECTION_NAME.search(option.opts[-1]) or "--domain" in option.opts]
    assert {option.opts[-1] for option in named if not session.is_selection(option)} <= {"--exit-condition"}


@pytest.mark.parametrize("blank", ["", " "])
def test_every_write_command_rejects_a_blank_selection(blank: str) -> None:
    for context in WRITE_COMMANDS:
        for parameter in filter(session.is_selection, context.command.params):
            arguments = [parameter.opts[-1], blank] if isinstance(parameter, click.Option) else [blank]
            with pytest.raises(BadInput, match="is blank"):
                context.command.make_context(context.info_name, arguments, context.parent)


def test_a_list_accepts_a_blank_filter() -> None:
    [context] = (found for found in contexts(program, "souverixctl") if found.command_path == "souverixctl get nodes")
    assert context.command.make_context("nodes", ["--filter", ""], context.parent).params["filter"] == ""


@pytest.mark.parametrize(
    ("document", "path"),
    [
        ({"nodeFilter": ""}, "nodeFilter"),
        ({"node_filter": None}, "node_filter"),
        ({"strategy": {"waves": [{"percent": 1}, {"nodeFilter": " "}]}}, "strategy.waves[1].nodeFilter"),
        ({"action": {"restart": {"component": None}}, "strategy": None}, "action.restart.component"),
    ],
)
def test_a_file_with_a_blank_selection_is_rejected(document: dict[str, Any], path: str) -> None:
    with pytest.raises(BadInput, match=re.escape(f"job.yaml: {path} is blank")):
        parse_into(document, job_pb2.JobSpec(), "job.yaml")


def test_a_policy_file_may_have_no_tags_but_not_a_missing_value() -> None:
    parse_into({"tags": []}, policy_pb2.PolicySpec(), "policy.yaml")
    with pytest.raises(BadInput, match="tags is blank"):
        parse_into({"tags": None}, policy_pb2.PolicySpec(), "policy.yaml")


def test_omitted_and_cleared_selections_stay_absent() -> None:
    assert not parse_wave("10%").HasField("node_filter")
    request = policy_pb2.UpdatePolicyRequest(update_mask={"paths": ["strategy.condition"]})
    old = policy_pb2.PolicySpec(strategy={"condition": "battery >= 50"})
    cleared = apply_update_mask(request.update_mask, old, policy_pb2.PolicySpec(strategy={}))
    assert not cleared.strategy.HasField("condition")
