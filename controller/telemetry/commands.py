"""Trace spans for command delivery: the send, the node's result, and the final outcome at the issuing controller.

All spans belong to the trace recorded in the command's event.
"""

from functools import cache

from controller.fleet.commands.delivery import TERMINAL_STATES, DeliveryTarget
from controller.fleet.commands.messages import get_command_subject
from federation.events.aspects import COMMAND, DELIVERY
from federation.state.applied import AppliedCommit, listens_to
from federation.state.state import FederationState
from souverix.agent.v1 import nodelink_pb2
from souverix.telemetry.context import parse
from souverix.telemetry.port import Attributes, SpanKind, Telemetry

_TERMINAL_STATE_NAMES = {int(state): state.name for state in TERMINAL_STATES}


class CommandTraces:
    """Records the spans of the commands that one replica handles."""

    def __init__(self, telemetry: Telemetry, state: FederationState, controller: str) -> None:
        self._telemetry = telemetry
        self._state = state
        self._controller = controller

    def record_send(self, target: DeliveryTarget, traceparent: str, attempt: int) -> str:
        """Records that a command is being sent to a node. Returns the trace context to send with it."""
        extra_attributes = {"souverix.command.attempt": attempt}
        return self._record("command.send", "PRODUCER", target, traceparent, extra_attributes)

    def record_result(self, target: DeliveryTarget, result: nodelink_pb2.CommandResult) -> None:
        """Records the result returned by a node."""
        extra_attributes = {"souverix.delivery.state": _TERMINAL_STATE_NAMES.get(result.state, str(result.state))}
        self._record("command.answer", "CONSUMER", target, result.traceparent, extra_attributes)

    @listens_to(DELIVERY)
    def on_commit(self, applied_commit: AppliedCommit) -> None:
        """Records a commit's final delivery states for commands that this controller issued."""
        # A command lists all its nodes and can be large, so decode it only once per commit.
        get_traceparent = cache(self._get_own_traceparent)
        for key in applied_commit.select_keys(DELIVERY):
            _, command_id, node = key.subject.split("/", 2)
            traceparent = get_traceparent(key.domain, command_id)
            delivery = key.read(self._state) if traceparent else None
            if delivery is not None and delivery.state in _TERMINAL_STATE_NAMES:
                target = DeliveryTarget(key.domain, command_id, node)
                extra_attributes = {"souverix.delivery.state": _TERMINAL_STATE_NAMES[delivery.state]}
                self._record("command.outcome", "INTERNAL", target, traceparent, extra_attributes)

    def _get_own_traceparent(self, domain: str, command_id: str) -> str:
        """Returns a command's trace context, or "" unless this controller issued the command."""
        command = COMMAND.read(self._state, domain, get_command_subject(command_id))
        if command is None or command.issuing_controller != self._controller:
            return ""
        return command.traceparent

    def _record(
        self, name: str, kind: SpanKind, target: DeliveryTarget, traceparent: str, extra_attributes: Attributes
    ) -> str:
        """Records a span in the command's trace, if there is one, and returns the context for the next span."""
        parent = parse(traceparent)
        if not parent:
            return ""
        attributes: Attributes = {
            "souverix.command.id": target.command_id,
            "souverix.node": target.node,
            "souverix.domain": target.domain,
            **extra_attributes,
        }
        with self._telemetry.span(name, kind=kind, parent=parent, attributes=attributes) as span:
            return span.context
