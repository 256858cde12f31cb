"""Spans of a command after its call: sent to a node, answered by the node, and final outcome at the issuing controller.

All belong to the trace that is named in the command's event.
"""

from __future__ import annotations

from controller.fleet.command.delivery import TERMINAL, Target
from controller.fleet.command.messages import subject_of_command
from federation.events.aspects import COMMAND, DELIVERY
from federation.events.identifiers import Key
from federation.state.state import Applied, State
from souverix.agent.v1 import nodelink_pb2
from souverix.telemetry.context import parse
from souverix.telemetry.port import Attributes, Kind, Telemetry
from souverix.v1 import command_pb2

_FINISHED = {int(state): state.name for state in TERMINAL}


class CommandTraces:
    """Records the spans of the commands that one replica handles."""

    def __init__(self, telemetry: Telemetry, state: State, controller: str) -> None:
        self._telemetry = telemetry
        self._state = state
        self._controller = controller

    def sent(self, target: Target, traceparent: str, attempt: int) -> str:
        """Records that a command is being sent to a node. Returns the trace context to send with it."""
        detail = {"souverix.command.attempt": attempt}
        return self._record("command.send", "PRODUCER", target, traceparent, detail)

    def answered(self, target: Target, result: nodelink_pb2.CommandResult) -> None:
        """Records a node's answer."""
        detail = {"souverix.delivery.state": _FINISHED.get(result.state, str(result.state))}
        self._record("command.answer", "CONSUMER", target, result.traceparent, detail)

    def note(self, applied: Applied) -> None:
        """Records the outcomes, found in a commit, of commands that this controller issued."""
        for key in applied.of(DELIVERY):
            self._note_delivery(key)

    def _note_delivery(self, key: Key[command_pb2.Delivery]) -> None:
        _, command_id, node = key.subject.split("/", 2)
        written = self._state.winner(key)
        fact = self._state.winner(Key(key.domain, subject_of_command(command_id), COMMAND))
        if written is None or fact is None:
            return
        state, command = written.body().state, fact.body()
        if state in _FINISHED and command.issuing_controller == self._controller:
            target = Target(key.domain, command_id, node)
            detail = {"souverix.delivery.state": _FINISHED[state]}
            self._record("command.outcome", "INTERNAL", target, command.traceparent, detail)

    def _record(
        self, name: str, kind: Kind, target: Target, traceparent: str, detail: Attributes
    ) -> str:
        """Records a step of a command in its trace, if it has one. Returns the trace context for the next step."""
        parent = parse(traceparent)
        if not parent:
            return ""
        attributes: Attributes = {
            "souverix.command.id": target.command_id,
            "souverix.node": target.node,
            "souverix.domain": target.domain,
            **detail,
        }
        with self._telemetry.span(name, kind=kind, parent=parent, attributes=attributes) as span:
            return span.context
