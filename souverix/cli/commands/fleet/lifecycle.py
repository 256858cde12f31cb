"""Moves nodes to another lifecycle stage: one, or all that match a filter."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import click

from souverix.cli import completion, options, verbs
from souverix.cli.commands.fleet.node_selection import (
    change_selected,
    selection_options,
    selects_many,
)
from souverix.cli.output.times import time_in
from souverix.cli.requests import send
from souverix.cli.results import present_write
from souverix.cli.session import Session
from souverix.client.errors import BadInput
from souverix.formatting import enum_field_name
from souverix.settings.options import combined, option
from souverix.v1 import lifecycle_pb2, node_pb2

_TRANSITION = options.EnumChoice(lifecycle_pb2.LifecycleTransition)
_details = combined(
    option("--reason TEXT", "The reason, for the timeline and the audit log."),
    option(
        "--duration DURATION",
        "For maintenance: the time after which it ends automatically, such as 4h. Required to enter maintenance.",
        "expire_time",
        type=time_in,
    ),
    option("--exit-condition TEXT", "For quarantine: the condition for its end."),
    option(
        "--step",
        "For confirm-decommission-step: the finished step of the checklist.",
        type=options.EnumChoice(lifecycle_pb2.DecommissionStep),
    ),
    option(
        "--hardware-serial NUMBER",
        "For replace-hardware: the serial number of the new hardware.",
        "hardware__serial",
    ),
    option(
        "--manufacturer NAME", "For replace-hardware: the manufacturer.", "hardware__manufacturer"
    ),
    option("--model NAME", "For replace-hardware: the model.", "hardware__model"),
    option(
        "--override-attestation",
        "For release-from-quarantine and replace-hardware: ignore that the node's attestation failed and was not"
        " verified since. Requires --reason.",
    ),
)


def _check(option_values: dict[str, Any]) -> None:
    details = {
        "--duration": "expire_time",
        "--exit-condition": "exit_condition",
        "--step": "step",
        "--hardware-serial": "hardware__serial",
    }
    flags = [flag for flag, field in details.items() if option_values[field]]
    if len(flags) > 1:
        raise BadInput(
            f"{' and '.join(flags)} belong to different transitions", "give only one of them"
        )


def _complete(context: click.Context, parameter: click.Parameter, incomplete: str) -> list[str]:
    """Offers transitions, and as the first argument also nodes."""
    nodes = (
        []
        if context.params.get("arguments")
        else completion.names("nodes/*")(context, parameter, incomplete)
    )
    return [*nodes, *(each for each in _TRANSITION.choices if each.startswith(incomplete))]


@verbs.set_.command("lifecycle")
@click.argument(
    "arguments", metavar="[NODE] TRANSITION", nargs=-1, required=True, shell_complete=_complete
)
@selection_options
@_details
@options.change_options
def set_lifecycle(session: Session, arguments: Sequence[str], **given: Any) -> None:
    """Change the lifecycle phase of a node, or of all nodes that match.

    For one node, exit code 4 means that it is not allowed now; the error names the allowed transitions. Of many nodes,
    those for which it is not allowed are listed at the end, with exit code 1. You can then repeat the command.

    \b
    TRANSITION: enroll, activate, begin-update, complete-update, fail-update, enter-maintenance,
    enter-unscheduled-maintenance, leave-maintenance, degrade, recover, quarantine,
    release-from-quarantine, begin-decommission, begin-emergency-decommission,
    confirm-decommission-step, retire, replace-hardware

    replace-hardware (which removes the agent's pinned key and the TPM) and --override-attestation require the role
    domain-admin.

    \b
    souverixctl set lifecycle a1-gw-1 enter-maintenance --duration 4h --reason "new fan"
    souverixctl set lifecycle a1-gw-1 quarantine --reason "bad seal" --exit-condition "firmware 2.1.3"
    souverixctl set lifecycle a1-gw-1 confirm-decommission-step --step data-exported
    souverixctl set lifecycle quarantine --filter 'version = 1.4.2' --reason CVE-2026-1 --dry-run
    """
    *nodes, transition = arguments
    if len(nodes) > 1:
        raise BadInput(
            "several nodes are named", "name one, or select many with --domain, --filter or -l"
        )
    name = options.full_name("nodes/*", nodes[0]) if nodes else ""
    given["transition"] = _TRANSITION.convert(transition, None, click.get_current_context())
    _check(given)

    def write(node: str, given: Mapping[str, Any]) -> node_pb2.TransitionNodeResponse:
        return send(session, node_pb2.TransitionNodeRequest(name=node), given)

    if selects_many(name, given):
        change_selected(session, given, write)
        return
    reply = write(name, given)
    lifecycle = reply.node.lifecycle
    state = f" ({lifecycle.state})" if lifecycle.state else ""
    present_write(
        session, reply, f"node {reply.node.id} is {enum_field_name(lifecycle, 'phase')}{state}"
    )
