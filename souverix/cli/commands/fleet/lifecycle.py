"""Moves nodes to another lifecycle stage: one, or all that match a filter."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

import click

from souverix.cli import options
from souverix.cli.errors import BadInput, CtlError, Refused
from souverix.cli.output.times import time_in
from souverix.cli.requests import send
from souverix.cli.results import present_write
from souverix.cli.session import Session, Verb
from souverix.formatting import counted, enum_field_name
from souverix.settings.options import combined, option
from souverix.v1 import lifecycle_pb2, node_pb2

_transition = click.argument(
    "transition", metavar="TRANSITION", type=options.EnumChoice(lifecycle_pb2.LifecycleTransition)
)
_details = combined(
    option("--reason TEXT", "The reason, for the timeline and the audit log."),
    option(
        "--until DURATION",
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
        "--serial NUMBER",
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


def _check(given: dict[str, Any]) -> None:
    details = {
        "--until": "expire_time",
        "--exit-condition": "exit_condition",
        "--step": "step",
        "--serial": "hardware__serial",
    }
    flags = [flag for flag, field in details.items() if given[field]]
    if len(flags) > 1:
        raise BadInput(
            f"{' and '.join(flags)} belong to different transitions", "give only one of them"
        )


@click.command("lifecycle", cls=Verb)
@options.node_argument
@_transition
@_details
@options.change_options
def transition(session: Session, **given: Any) -> None:
    """Change the lifecycle phase of a node. Exit code 4: not allowed now; the error names the allowed transitions.

    \b
    TRANSITION: enroll, activate, begin-update, complete-update, fail-update, enter-maintenance,
    enter-unscheduled-maintenance, leave-maintenance, degrade, recover, quarantine,
    release-from-quarantine, begin-decommission, begin-emergency-decommission,
    confirm-decommission-step, retire, replace-hardware

    replace-hardware (which removes the pinned key of the agent) and --override-attestation require the role
    domain-admin.

    \b
    souverixctl lifecycle a1-gw-1 enter-maintenance --until 4h --reason "new fan"
    souverixctl lifecycle a1-gw-1 quarantine --reason "bad seal" --exit-condition "firmware 2.1.3"
    souverixctl lifecycle a1-gw-1 confirm-decommission-step --step data-exported
    """
    _check(given)
    reply = send(session, node_pb2.TransitionNodeRequest(), given)
    entered = reply.node.lifecycle
    state = f" ({entered.state})" if entered.state else ""
    present_write(
        session, reply, f"node {reply.node.id} is {enum_field_name(entered, 'phase')}{state}"
    )


@click.command("lifecycle-all", cls=Verb)
@_transition
@option("--domain DOMAIN", "Only nodes of this domain.")
@option("--subtree", "With --domain: include the domains below.", "include_subtree")
@options.filter_option
@_details
@option("--dry-run", "Show how many nodes this affects, by domain, and change nothing.")
@options.yes_option
def transition_all(
    session: Session,
    domain: str | None,
    include_subtree: bool,
    filter: str | None,
    dry_run: bool,
    yes: bool,
    **given: Any,
) -> None:
    """Change the lifecycle phase of all nodes that match. Nodes for which this is not allowed are listed at the end.

    It can be repeated after an interruption. Exit code 1: some nodes were not changed.

    \b
    souverixctl lifecycle-all quarantine --filter 'version = 1.4.2' --reason CVE-2026-1 --dry-run
    souverixctl lifecycle-all enter-maintenance --domain region-a --subtree --until 4h --reason "new power supply"
    """
    _check(given)
    if not (domain or filter):
        raise BadInput("no node is named", "give --domain or --filter")
    listed = node_pb2.ListNodesRequest(
        domain=domain or "", include_subtree=include_subtree, filter=filter or "", page_size=1000
    )
    nodes = session.connection.fetch_all(listed).nodes
    output = session.output
    by_domain = Counter(node.domain for node in nodes)
    if output.is_table:
        rows = [(name, str(count)) for name, count in by_domain.items()]
        hint = "" if include_subtree or not domain else ": --subtree includes the domains below"
        output.table(("DOMAIN", "NODES"), rows, f"no node matches{hint}")
    if len(nodes) > options.FEW_NODES and sys.stdin.isatty() and not (yes or dry_run):
        click.confirm(f"Change {counted(len(nodes), 'node')}?", abort=True, err=True)
    refused = _change(session, nodes, {**given, "validate_only": dry_run})
    if not output.is_table:
        output.document({"domains": dict(by_domain), "refused": refused, "dryRun": dry_run})
    elif refused:
        output.table(("NODE", "NOT POSSIBLE BECAUSE"), list(refused.items()), "")
    if dry_run:
        output.note("nothing was changed")
    if refused:
        raise CtlError(
            f"{len(refused)} of {counted(len(nodes), 'node')} cannot be changed",
            "repeat this when the reasons are gone: it does no harm to the others",
        )


def _change(
    session: Session, nodes: Sequence[node_pb2.Node], given: Mapping[str, Any]
) -> dict[str, str]:
    """Changes nodes one after the other. Returns those that could not be changed, each with the reason."""
    refused = {}
    with session.output.progress() as progress:
        task = progress.add_task("nodes", total=len(nodes) or None)
        for node in nodes:
            try:
                send(session, node_pb2.TransitionNodeRequest(name=node.name), given)
            except Refused as error:
                refused[node.id] = str(error)
            progress.advance(task)
    return refused
