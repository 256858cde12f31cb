"""Finds the commands that a node has yet to finish."""

from collections.abc import Iterator
from functools import lru_cache

from controller.fleet.commands.delivery import DeliveryTarget
from controller.fleet.commands.messages import (
    FINISHED,
    CommandForNodes,
    command_from_record,
    get_delivery,
    get_delivery_key,
    get_delivery_state,
)
from controller.fleet.state_view import StateView, committed_state
from federation.events.aspects import COMMAND
from federation.events.codec import Write
from federation.events.identifiers import Key
from souverix.internal.v1.records_pb2 import CommandRecord
from souverix.v1 import command_pb2, node_pb2


def iter_unfinished_commands(
    state_view: StateView, domain: str, node: str, *, only_dispatched: bool = False
) -> Iterator[tuple[CommandForNodes, command_pb2.Delivery]]:
    """Yields each command that the node with the ID `node` has not finished, with its delivery."""
    for subject in committed_state(state_view).table.commands.list_unfinished_for(domain, node):
        target = DeliveryTarget(domain, subject.partition("/")[2], node)
        state = get_delivery_state(state_view, get_delivery_key(target))
        if state in FINISHED or (only_dispatched and state != command_pb2.DELIVERY_STATE_DISPATCHED):
            continue
        if (write := state_view.winner(Key(domain, subject, COMMAND))) is not None:
            command, nodes = _decode_command(domain, write)
            if node in nodes:
                yield command, get_delivery(state_view, target)


@lru_cache(maxsize=16)
def _decode_command(domain: str, write: Write[CommandRecord]) -> tuple[CommandForNodes, frozenset[str]]:
    """Returns a command and its targets. Each of thousands of targets can ask for the same command."""
    command = command_from_record(domain, write.body(), write.hlc)
    return command, frozenset(command.nodes)


def find_postponed_command(
    state_view: StateView, domain: str, node: str, actual: node_pb2.ActualState
) -> CommandForNodes | None:
    """Returns the command that a hook is postponing, according to a node's report `actual`, or None."""
    if not any(component.drain.reason and component.drain.is_for_command for component in actual.components):
        return None
    # Only a restart calls the hook, and a node runs its restarts in order.
    restarts = [
        (delivery.dispatch_time.ToMilliseconds(), command.command_id, command)
        for command, delivery in iter_unfinished_commands(state_view, domain, node, only_dispatched=True)
        if command.action.restart.component
    ]
    return min(restarts)[2] if restarts else None
