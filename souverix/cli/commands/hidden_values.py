"""Lists the values in resource files that nodes do not get, because an unmanaged policy or node override hides them."""

from collections.abc import Sequence

from souverix.cli import options
from souverix.cli.commands.declarations import Declaration
from souverix.cli.commands.fleet.nodes import NODES
from souverix.cli.commands.fleet.policies import POLICIES
from souverix.cli.output.output import styled
from souverix.cli.output.times import format_age
from souverix.cli.session import Session
from souverix.client import StatusCode
from souverix.client.errors import ApiError
from souverix.formatting import format_count
from souverix.v1 import policy_pb2


def fetch_hidden_values(
    session: Session, owner: str, declarations: Sequence[Declaration]
) -> policy_pb2.FindHiddenValuesResponse:
    """Returns the hidden values of the declared policies and overrides. Raises `ApiError`."""
    names = [
        declaration.resource.name
        for declaration in declarations
        if declaration.kind is POLICIES or (declaration.kind is NODES and declaration.resource.desired_state.ByteSize())
    ]
    try:
        if names:
            return session.connection.call(policy_pb2.FindHiddenValuesRequest(declared=names, owner=owner))
    except ApiError as error:
        if error.code is not StatusCode.UNIMPLEMENTED:
            raise
        session.output.warn("this controller is too old to find values that unmanaged policies or overrides hide")
    return policy_pb2.FindHiddenValuesResponse()


def show_hidden_values(session: Session, reply: policy_pb2.FindHiddenValuesResponse) -> None:
    """Prints one line for each hidden value."""
    for hidden in reply.hidden_values:
        reason = f" ({hidden.reason})" if hidden.reason else ""
        line = (
            f"! {_describe_source(hidden.resource)}: {hidden.field} is hidden on "
            f"{format_count(hidden.node_count, 'node')} by {_describe_source(hidden.hidden_by)}, set by "
            f"{hidden.principal} {format_age(hidden.change_time)} ago{reason}"
        )
        session.output.line(styled(line, "yellow"))
    if omitted_count := reply.hidden_value_count - len(reply.hidden_values):
        session.output.line(styled(f"! and {format_count(omitted_count, 'more hidden value')}", "yellow"))


def _describe_source(name: str) -> str:
    return f"{'the override of' if name.startswith('nodes/') else 'policy'} {options.short_name(name)}"
