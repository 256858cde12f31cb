"""Finds the commands that a node has yet to finish."""

from collections.abc import Iterator

from controller.fleet.commands.delivery import DeliveryTarget
from controller.fleet.commands.messages import FINISHED, CommandForNodes, command_from_record, get_delivery
from controller.fleet.state_view import StateView, committed_state
from federation.events.aspects import COMMAND
from federation.events.identifiers import Key
from souverix.v1 import command_pb2, node_pb2


def iter_unfinished_commands(
    state_view: StateView, domain: str, node: str
) -> Iterator[tuple[CommandForNodes, command_pb2.Delivery]]:
    """Yields each command that the node with the ID `node` has not finished, with its delivery."""
    for subject in committed_state(state_view).table.commands.list_unfinished(domain):
        write = state_view.winner(Key(domain, subject, COMMAND))
        if write is not None and node in write.unchecked_body().nodes:
            command = command_from_record(domain, write.body(), write.hlc)
            delivery = get_delivery(state_view, DeliveryTarget(domain, command.command_id, node))
            if delivery.state not in FINISHED:
                yield command, delivery


def find_postponed_command(
    state_view: StateView, domain: str, node: str, actual: node_pb2.ActualState
) -> CommandForNodes | None:
    """Returns the command that a hook is postponing, according to a node's report `actual`, or None."""
    if not any(component.drain.reason and component.drain.is_for_command for component in actual.components):
        return None
    # Only a restart calls the hook, and a node runs its restarts in order.
    restarts = [
        (delivery.dispatch_time.ToMilliseconds(), command.command_id, command)
        for command, delivery in iter_unfinished_commands(state_view, domain, node)
        if delivery.state == command_pb2.DELIVERY_STATE_DISPATCHED and command.action.restart.component
    ]
    return min(restarts)[2] if restarts else None
