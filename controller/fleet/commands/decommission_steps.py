"""The steps of a decommissioning that a node does by command."""

from __future__ import annotations

from typing import Final

from google.protobuf.json_format import MessageToDict

from controller.fleet.commands.issuing import MAX_TTL_S, command_id_of
from controller.fleet.facts import timestamp
from souverix.internal.v1 import facts_pb2
from souverix.v1 import command_pb2, lifecycle_pb2

#: Steps that the node does, if its owner named a program for them.
BY_NODE: Final = frozenset({
    lifecycle_pb2.DECOMMISSION_STEP_WORKLOAD_MOVED, lifecycle_pb2.DECOMMISSION_STEP_DATA_EXPORTED,
})  # fmt: skip


def command_for(
    node: str, step: lifecycle_pb2.DecommissionStep, began: int, controller: str, now_ms: int
) -> facts_pb2.CommandFact:
    """Returns the command that asks a node to do a step. Each step of a decommissioning has one command, whichever
    controller issues it.
    """
    return facts_pb2.CommandFact(
        command_id=command_id_of(f"node:{node}", f"decommissioning {began} {step}"),
        action=command_pb2.Action(complete_step=command_pb2.CompleteStep(step=step)),
        semantics=command_pb2.DELIVERY_SEMANTICS_AT_LEAST_ONCE,
        nodes=[node],
        issue_time=timestamp(now_ms),
        expire_time=timestamp(now_ms + MAX_TTL_S * 1000),
        issuing_controller=controller,
        target_count=1,
        reason="the node is decommissioned",
    )


def evidence_in(delivery: command_pb2.Delivery) -> dict[str, str]:
    """Returns the evidence that a node reported for a completed step."""
    reported = MessageToDict(delivery.output)
    return {
        "command": delivery.command_id,
        **{name: str(value) for name, value in reported.items()},
    }
