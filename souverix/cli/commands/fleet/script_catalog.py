"""The scripts section of `souverixctl describe node`."""

import shlex

from souverix.cli.results import age
from souverix.cli.session import Session
from souverix.client import ApiError, StatusCode
from souverix.formatting import enum_field_name, format_whole_duration
from souverix.v1 import command_pb2, script_pb2


def fetch_scripts(session: Session, node_name: str) -> command_pb2.ListScriptsResponse:
    """Returns a node's catalogue, or the reason why it is unknown. Raises `ApiError`."""
    try:
        return session.connection.call(command_pb2.ListScriptsRequest(name=node_name))
    except ApiError as error:
        if error.code is not StatusCode.UNIMPLEMENTED:
            raise
        return command_pb2.ListScriptsResponse(unknown_reason="this controller's release does not list scripts")


def show_scripts(session: Session, reply: command_pb2.ListScriptsResponse) -> None:
    """Prints a node's scripts with their parameters, and the problems that hide other scripts."""
    line, catalog = session.output.wrapped_line, reply.catalog
    session.output.line()
    if reply.unknown_reason:
        line(f"scripts: unknown, because {reply.unknown_reason}")
    elif not (catalog.scripts or catalog.problems):
        line("scripts: none")
    else:
        line(f"scripts (reported {age(reply, 'observe_time')} ago):" if reply.HasField("observe_time") else "scripts:")
    for script in catalog.scripts:
        traits = (
            "read-only" if script.read_only else "",
            f"timeout {format_whole_duration(script.timeout.seconds)}",
            script.version and f"release {script.version}",
        )
        line(_describe(f"  {script.name}", traits, script.description))
        for parameter in script.parameters:
            assignment = f"    --param {parameter.name}={_format_type(parameter)}"
            has_default = parameter.HasField("default_value")
            default = f"default {shlex.quote(parameter.default_value)}" if has_default else "required"
            line(_describe(assignment, (default,), parameter.description))
    for problem in catalog.problems:
        line(f"  problem: {problem}")


def _describe(name: str, traits: tuple[str, ...], description: str) -> str:
    return f"{name} ({', '.join(filter(None, traits))})" + (description and f": {description}")


def _format_type(parameter: script_pb2.ScriptParameter) -> str:
    if parameter.type == script_pb2.SCRIPT_PARAMETER_TYPE_BOOLEAN:
        return "true|false"
    return "|".join(parameter.choices) or enum_field_name(parameter, "type")
