"""Says how many nodes a command changes, and asks before it changes many."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Any

import click

from souverix.cli.session import Session
from souverix.client.errors import BadInput
from souverix.formatting import counted
from souverix.settings.options import option

#: A command asks before it changes more nodes than this.
FEW_NODES = 10

yes_option = option(
    "-y --yes",
    f"Do not ask. Without a terminal, this is required to change more than {FEW_NODES} nodes.",
)


def confirm(session: Session, node_count: int | None, option_values: Mapping[str, Any]) -> None:
    """Asks before a change of many nodes, unless --yes or --dry-run is given.

    `node_count` is the most nodes that it can change, or None if that is unknown. Raises `click.Abort` if the answer
    is no, and `BadInput` if there is no terminal to ask on.
    """
    if node_count is not None and node_count <= FEW_NODES:
        return
    nodes = (
        "an unknown number of nodes"
        if node_count is None
        else f"up to {counted(node_count, 'node')}"
    )
    if option_values.get("yes") or option_values.get("validate_only"):
        session.output.note(f"this changes {nodes}")
    elif sys.stdin.isatty():
        click.confirm(f"This changes {nodes}. Continue?", abort=True, err=True)
    else:
        raise BadInput(
            f"this would change {nodes}, and there is no terminal to ask on; nothing was changed",
            "add --yes to confirm it",
        )


def dry_run(session: Session, request: Any) -> Any:
    """Sends a copy of a write request with `validate_only`, and returns the reply. Raises `Refused`."""
    copy = type(request)()
    copy.CopyFrom(request)
    copy.validate_only = True
    copy.ClearField("request_id")
    return session.connection.call(copy)
