"""Decommissioning steps that the controller asks the node to run."""

from typing import Final

from google.protobuf.json_format import MessageToDict

from controller.fleet.commands.issuing import MAX_TTL_S, derive_command_id
from controller.fleet.state_view import timestamp
from souverix.internal.v1 import records_pb2
from souverix.v1 import command_pb2, lifecycle_pb2

#: Steps that run on the node, if the node's owner has configured a program for them.
NODE_STEPS: Final = frozenset({
    lifecycle_pb2.DECOMMISSION_STEP_WORKLOAD_MOVED, lifecycle_pb2.DECOMMISSION_STEP_DATA_EXPORTED,
})  # fmt: skip


def build_step_command(
    node: str, step: lifecycle_pb2.DecommissionStep, start_ms: int, controller: str, now_ms: int
) -> records_pb2.CommandRecord:
    """Builds the command that asks a node to run a decommissioning step.

    The command ID is deterministic, so controllers that issue the same step create the same command.

    Args:
        node: The ID of the node that is being decommissioned.
        step: The step to run.
        start_ms: When decommissioning started. Distinguishes this attempt from earlier attempts.
        controller: The ID of the issuing controller.
        now_ms: The issue time, in milliseconds since the epoch.
    """
    return records_pb2.CommandRecord(
        command_id=derive_command_id(f"node:{node}", f"decommissioning {start_ms} {step}"),
        action=command_pb2.Action(complete_step=command_pb2.CompleteStep(step=step)),
        semantics=command_pb2.DELIVERY_SEMANTICS_AT_LEAST_ONCE,
        nodes=[node],
        issue_time=timestamp(now_ms),
        expire_time=timestamp(now_ms + MAX_TTL_S * 1000),
        issuing_controller=controller,
        target_count=1,
        reason="the node is being decommissioned",
    )


def extract_evidence(delivery: command_pb2.Delivery) -> dict[str, str]:
    """Returns the evidence that a node reported for a completed step."""
    output = MessageToDict(delivery.output)
    return {"command": delivery.command_id, **{name: str(value) for name, value in output.items()}}
