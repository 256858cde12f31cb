"""Models how an agent runs, postpones and answers restart commands."""

import math
from typing import TYPE_CHECKING

from souverix.agent.v1 import action_pb2, nodelink_pb2
from souverix.command_reasons import NOT_STARTED, WITHDRAWN
from souverix.v1 import command_pb2
from tests.simulation.rollouts.model import JOB_COMPONENT

if TYPE_CHECKING:
    from tests.simulation.rollouts.harness import Rollouts
    from tests.simulation.rollouts.nodes import Node

#: The result of a command that is cancelled before the agent has received it.
_STATE_BY_CAUSE = {
    nodelink_pb2.CANCEL_CAUSE_REQUESTED: command_pb2.DELIVERY_STATE_CANCELLED,
    nodelink_pb2.CANCEL_CAUSE_EXPIRED: command_pb2.DELIVERY_STATE_EXPIRED,
    nodelink_pb2.CANCEL_CAUSE_NOT_RESENT: command_pb2.DELIVERY_STATE_REJECTED,
}


class Commands:
    """One agent's commands. The agent's ledger is never lost."""

    def __init__(self, rollouts: Rollouts, node: Node) -> None:
        self._rollouts, self._node, self._world = rollouts, node, rollouts.fleet.world
        #: Whether each command that has run succeeded, by ID.
        self.runs: dict[str, bool] = {}
        #: The start deadline of each command that the hook postpones, by ID.
        self.postponed: dict[str, float] = {}
        #: The IDs of the commands that are restarting their component.
        self.running: set[str] = set()
        self._results: dict[str, nodelink_pb2.CommandResult] = {}
        #: For each unacknowledged result, whether it was sent on the current link.
        self._is_sent: dict[str, bool] = {}

    def receive(self, frame: nodelink_pb2.ConnectResponse) -> None:
        """Handles a command, a cancellation or an acknowledgement."""
        command, cancel = frame.command, frame.cancel
        command_id = command.command_id or cancel.command_id
        if frame.HasField("result_ack"):
            self._is_sent.pop(frame.result_ack.command_id, None)
        elif command_id in self._results:
            self._answer(command_id)
        elif command_id in self.postponed:
            if cancel.cause == nodelink_pb2.CANCEL_CAUSE_REQUESTED:
                self._withdraw(command_id)
        elif command_id in self.running:
            return
        elif frame.HasField("cancel"):
            self._finish(command_id, _STATE_BY_CAUSE[cancel.cause], NOT_STARTED)
        else:
            self.postponed[command_id] = math.inf
            if command.HasField("start_deadline"):
                remaining_ms = command.start_deadline.ToMilliseconds() - command.send_time.ToMilliseconds()
                self.postponed[command_id] = self._world.wall_ms + remaining_ms
            self.resume()
            self._node.inspect()

    def instruct(self, delivered: action_pb2.ResolvedConfig, clock_offset_ms: int) -> None:
        """Follows a desired state's instructions for the postponed commands."""
        for command_id in self.postponed.keys() & delivered.command_deadlines.keys():
            self.postponed[command_id] = delivered.command_deadlines[command_id].ToMilliseconds() + clock_offset_ms
        if delivered.postponed_command.is_withdrawn and delivered.postponed_command.command_id in self.postponed:
            self._withdraw(delivered.postponed_command.command_id)

    def resume(self) -> None:
        """Drops the commands whose deadline has passed, and runs the others unless the hook postpones them."""
        for command_id, deadline_ms in list(self.postponed.items()):
            if self._world.wall_ms >= deadline_ms:
                self._withdraw(command_id)
            elif not self._node.is_busy:
                self._run(command_id)

    def repeat_results(self) -> None:
        """Makes the unacknowledged results due again, for a new link."""
        self._is_sent = dict.fromkeys(self._is_sent, False)

    def take_results(self) -> list[nodelink_pb2.CommandResult]:
        """Returns the results that are due on the current link."""
        results = [self._results[command_id] for command_id, is_sent in self._is_sent.items() if not is_sent]
        self._is_sent = dict.fromkeys(self._is_sent, True)
        return results

    def _run(self, command_id: str) -> None:
        node, rollouts = self._node, self._rollouts
        self._world.trace(f"{node.name} runs command {command_id}")
        rollouts.checks.command_started(node, command_id)
        rollouts.restrictions.command_started(node, command_id)
        rollouts.groups.change_started(node, [JOB_COMPONENT])
        fails = self._world.happens(rollouts.command_failure_rate)
        self.runs[command_id] = not fails
        node.has_failed |= fails
        del self.postponed[command_id]
        self.running.add(command_id)
        state = command_pb2.DELIVERY_STATE_FAILED if fails else command_pb2.DELIVERY_STATE_SUCCEEDED
        rollouts.after(self._world.between(30, 600), self._finish, command_id, state)

    def _withdraw(self, command_id: str) -> None:
        self._world.trace(f"{self._node.name} drops command {command_id}")
        self._finish(command_id, command_pb2.DELIVERY_STATE_CANCELLED, WITHDRAWN)

    def _finish(self, command_id: str, state: command_pb2.DeliveryState, reason: str = "") -> None:
        self.postponed.pop(command_id, None)
        self.running.discard(command_id)
        self._results[command_id] = nodelink_pb2.CommandResult(command_id=command_id, state=state, reason=reason)
        self._answer(command_id)
        self._node.inspect()

    def _answer(self, command_id: str) -> None:
        self._is_sent[command_id] = False
        self._rollouts.notify_controller(self._node)
