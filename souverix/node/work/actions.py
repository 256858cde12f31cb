"""The actions that a controller can request from a node, with their validation and output.

An interrupted command may run again. `ledger` and `commands` handle delivery.
"""

import asyncio
from collections.abc import Callable, Coroutine
from dataclasses import dataclass

from souverix.agent.v1 import action_pb2
from souverix.node.clock import timestamp
from souverix.node.errors import CommandRejected
from souverix.node.scripts.runner import Scripts
from souverix.node.work.applier import Applier, Output
from souverix.node.work.collected_logs import CollectedLogs
from souverix.node.work.decommissioning import DecommissionHooks
from souverix.node.work.targets import check_supported
from souverix.v1 import lifecycle_pb2, script_pb2

MAX_PING_BYTES = 1024
"""The protocol's size limit for a ping payload."""


@dataclass(frozen=True, slots=True)
class Workers:
    """The parts of the agent that perform actions."""

    applier: Applier
    decommission_hooks: DecommissionHooks
    scripts: Scripts
    logs: CollectedLogs
    #: Restarts the agent after the current command's result is recorded. Raises CommandRejected.
    restart: Callable[[], None]


@dataclass(frozen=True, slots=True)
class Invocation:
    """One run of an action."""

    action: action_pb2.ResolvedAction
    #: When the command was first received, in microseconds since the Unix epoch. A repeated run has the same value.
    receive_us: int
    #: Maximum size of a script's result.
    max_result_bytes: int
    #: Set when a user cancels the command.
    cancelled: asyncio.Event
    #: Releases the applier's lock, which a component restart holds.
    unlock: Callable[[], None] = lambda: None


@dataclass(frozen=True, slots=True)
class ActionHandler:
    """Implements one action type. `check` raises CommandRejected for invalid input, and `run` raises AgentError."""

    run: Callable[[Workers, Invocation], Coroutine[None, None, Output | script_pb2.ScriptResult]]
    check: Callable[[action_pb2.ResolvedAction], None] = lambda action: None


def get_handler(action: action_pb2.ResolvedAction) -> ActionHandler:
    """Returns the handler for an action. Raises CommandRejected if this agent does not support it."""
    handler = HANDLERS.get(action.WhichOneof("action") or "")
    if handler is None:
        raise CommandRejected(f"this agent does not support the action (supported: {', '.join(sorted(HANDLERS))})")
    check_supported(action, "the command")
    return handler


def _check_ping(action: action_pb2.ResolvedAction) -> None:
    if len(action.ping.payload.encode()) > MAX_PING_BYTES:
        raise CommandRejected(f"the ping payload must not exceed {MAX_PING_BYTES} bytes")


async def _ping(workers: Workers, invocation: Invocation) -> Output:
    reporter = workers.applier.reporter
    return {
        "node": reporter.identity.node,
        "payload": invocation.action.ping.payload,
        "receive_time": timestamp(invocation.receive_us).ToJsonString(),
        "answer_time": timestamp(reporter.clock.wall_us()).ToJsonString(),
    }


async def _refresh_inventory(workers: Workers, invocation: Invocation) -> Output:
    reporter = workers.applier.reporter
    observation = await reporter.report_inventory(force=True)
    reporter.report_actual_state(force=True)
    inventory = observation.inventory
    return {
        "hostname": inventory.hostname,
        "os": f"{inventory.os.name} {inventory.os.version}".strip(),
        "kernel": inventory.kernel,
        "architecture": inventory.architecture,
        "cpu": inventory.cpu.model,
        "logical_processors": inventory.cpu.logical_processors,
        "memory_bytes": inventory.memory_bytes,
        "storage_bytes": sum(filesystem.capacity_bytes for filesystem in inventory.filesystems),
        "gpus": len(inventory.gpus),
        "packages": f"unknown: {inventory.packages_error}" if inventory.packages_error else observation.package_count,
        "observe_time": inventory.observe_time.ToJsonString(),
    }


def _check_complete_step(action: action_pb2.ResolvedAction) -> None:
    # Commands are not signed, so a relay between the node and its controller could forge one.
    if action.complete_step.step == lifecycle_pb2.DECOMMISSION_STEP_WIPED:
        raise CommandRejected("a node cannot be wiped by a command")


async def _complete_step(workers: Workers, invocation: Invocation) -> Output:
    return await workers.decommission_hooks.complete(invocation.action.complete_step.step)


async def _restart(workers: Workers, invocation: Invocation) -> Output:
    component = invocation.action.restart.component
    if component:
        await workers.applier.restart(component, str(invocation.receive_us), invocation.unlock)
    else:
        workers.restart()
    return {"restarted": component or "the agent"}


async def _collect_logs(workers: Workers, invocation: Invocation) -> Output:
    collected_logs = await asyncio.to_thread(workers.logs.collect)
    await workers.applier.reporter.report_inventory()
    reference = collected_logs.reference
    return {"value": reference.name, "digest": reference.digest, "size_bytes": reference.size_bytes}


async def _run_script(workers: Workers, invocation: Invocation) -> script_pb2.ScriptResult:
    return await workers.scripts.run(invocation.action.run_script, invocation.max_result_bytes, invocation.cancelled)


def _check_repair(action: action_pb2.ResolvedAction) -> None:
    if held_names := action.apply_desired_state.held_components:
        raise CommandRejected(
            f"{' and '.join(held_names)} {'is' if len(held_names) == 1 else 'are'} held after a restore or an "
            "incomplete sync; let the controller catch up, or add --lift-hold to apply the assigned state even if it "
            "is outdated"
        )
    if not (action.apply_desired_state.components or action.apply_desired_state.is_complete):
        raise CommandRejected(
            "this node has no desired state: no component is assigned to it, or its controller withholds all of them"
        )


async def _repair(workers: Workers, invocation: Invocation) -> Output:
    if invocation.action.apply_desired_state.is_complete:
        return {"components": []}
    return await workers.applier.repair(invocation.action.apply_desired_state.components, str(invocation.receive_us))


HANDLERS = {
    "ping": ActionHandler(_ping, _check_ping),
    "refresh_inventory": ActionHandler(_refresh_inventory),
    "apply_desired_state": ActionHandler(_repair, _check_repair),
    "complete_step": ActionHandler(_complete_step, _check_complete_step),
    "restart": ActionHandler(_restart),
    "collect_logs": ActionHandler(_collect_logs),
    "run_script": ActionHandler(_run_script),
}
"""Action handlers, keyed by the name of the oneof field in `Action`."""
