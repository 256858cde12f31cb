"""`souverixctl set lifecycle`, which changes the lifecycle phase of one node or a selection of nodes."""

from collections.abc import Mapping, Sequence
from typing import Any

import click

from souverix.cli import completion, options, verbs
from souverix.cli.commands.fleet.node_selection import change_selected_nodes, is_bulk_selection, selection_options
from souverix.cli.output.times import time_in
from souverix.cli.requests import send
from souverix.cli.results import present_write
from souverix.cli.session import Session
from souverix.client.errors import BadInput
from souverix.formatting import enum_field_name
from souverix.settings.options import combined, option
from souverix.v1 import lifecycle_pb2, node_pb2

_TRANSITION = options.EnumChoice(lifecycle_pb2.LifecycleTransition)
_transition_options = combined(
    option("--reason TEXT", "Reason to record in the timeline and the audit log."),
    option(
        "--duration DURATION",
        "End maintenance automatically after this long, such as 4h. Required when entering maintenance.",
        "expire_time",
        type=time_in,
    ),
    option("--exit-condition TEXT", "For quarantine: the condition for releasing the node."),
    option(
        "--step",
        "For confirm-decommission-step: the checklist step that was completed.",
        type=options.EnumChoice(lifecycle_pb2.DecommissionStep),
    ),
    option(
        "--hardware-serial NUMBER", "For replace-hardware: the serial number of the new hardware.", "hardware__serial"
    ),
    option("--manufacturer NAME", "For replace-hardware: the manufacturer.", "hardware__manufacturer"),
    option("--model NAME", "For replace-hardware: the model.", "hardware__model"),
    option(
        "--override-attestation",
        "For release-from-quarantine and replace-hardware: proceed even if the node failed "
        "attestation and has not passed since. Requires --reason.",
    ),
)


def _validate_transition_options(option_values: dict[str, Any]) -> None:
    fields_by_flag = {
        "--duration": "expire_time",
        "--exit-condition": "exit_condition",
        "--step": "step",
        "--hardware-serial": "hardware__serial",
    }
    flags = [flag for flag, field in fields_by_flag.items() if option_values[field]]
    if len(flags) > 1:
        raise BadInput(f"{' and '.join(flags)} cannot be combined, because they apply to different transitions")


def _complete_arguments(context: click.Context, parameter: click.Parameter, incomplete: str) -> list[str]:
    """Completes transition names, and also node names for the first argument."""
    nodes = (
        [] if context.params.get("arguments") else completion.name_completer("nodes/*")(context, parameter, incomplete)
    )
    return [*nodes, *(choice for choice in _TRANSITION.choices if choice.startswith(incomplete))]


@verbs.set_.command("lifecycle")
@click.argument("arguments", metavar="[NODE] TRANSITION", nargs=-1, required=True, shell_complete=_complete_arguments)
@selection_options
@_transition_options
@options.change_options
def set_lifecycle(session: Session, arguments: Sequence[str], **option_values: Any) -> None:
    """Change the lifecycle phase of one node or all matching nodes.

    For a single node, a transition that is not currently allowed exits with code 4 and lists the allowed transitions.
    For a selection, any nodes that could not be changed are listed at the end and the exit code is 1. It is safe to run
    the command again.

    \b
    TRANSITION: enroll, activate, start-update, complete-update, fail-update, enter-maintenance,
    enter-unscheduled-maintenance, leave-maintenance, degrade, recover, quarantine,
    release-from-quarantine, start-decommission, start-emergency-decommission,
    confirm-decommission-step, retire, replace-hardware

    replace-hardware (which resets the pinned agent key and the TPM binding) and --override-attestation require the
    domain-admin role.

    \b
    souverixctl set lifecycle a1-gw-1 enter-maintenance --duration 4h --reason "new fan"
    souverixctl set lifecycle a1-gw-1 quarantine --reason "bad seal" --exit-condition "firmware 2.1.3"
    souverixctl set lifecycle a1-gw-1 confirm-decommission-step --step data-exported
    souverixctl set lifecycle quarantine --filter 'version = 1.4.2' --reason CVE-2026-1 --dry-run
    """
    *nodes, transition = arguments
    if len(nodes) > 1:
        raise BadInput(
            "only one node name is allowed", "to change multiple nodes, select them with --domain, --filter or -l"
        )
    name = options.full_name("nodes/*", nodes[0]) if nodes else ""
    option_values["transition"] = _TRANSITION.convert(transition, None, click.get_current_context())
    _validate_transition_options(option_values)

    def write(node: str, option_values: Mapping[str, Any]) -> node_pb2.TransitionNodeResponse:
        return send(session, node_pb2.TransitionNodeRequest(name=node), option_values)

    if is_bulk_selection(name, option_values):
        change_selected_nodes(session, option_values, write)
        return
    reply = write(name, option_values)
    lifecycle = reply.node.lifecycle
    state = f" ({lifecycle.state})" if lifecycle.state else ""
    present_write(session, reply, f"node {reply.node.id} is {enum_field_name(lifecycle, 'phase')}{state}")
