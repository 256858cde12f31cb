"""The actions that a controller can request from a node.

For each action: which parameters are accepted, what it does, and what it returns. Every action is idempotent, because
an interrupted command may run again. Delivery is in `ledger` and `commands`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from dataclasses import dataclass

from souverix.agent.v1 import action_pb2
from souverix.node.clock import timestamp
from souverix.node.errors import CommandRefused
from souverix.node.work.applier import Applier, Output
from souverix.node.work.collected_logs import CollectedLogs
from souverix.node.work.decommissioning import DecommissionHooks
from souverix.node.work.scripts import Scripts
from souverix.node.work.targets import check_apply_config
from souverix.v1 import lifecycle_pb2

MAX_PING_BYTES = 1024
"""Longest payload of a ping, in bytes, by the protocol."""


@dataclass(frozen=True, slots=True)
class Workers:
    """The parts of the agent that perform actions."""

    applier: Applier
    programs: DecommissionHooks
    scripts: Scripts
    logs: CollectedLogs
    #: Restarts the agent once the present command has its result. Raises CommandRefused.
    restart: Callable[[], None]


@dataclass(frozen=True, slots=True)
class Handler:
    """One kind of action. `check` raises CommandRefused, `run` performs the action, or raises an AgentError."""

    run: Callable[[Workers, action_pb2.ResolvedAction, int], Coroutine[None, None, Output]]
    check: Callable[[action_pb2.ResolvedAction], None] = lambda action: None
    #: Whether it can take days. Then other commands run meanwhile.
    is_long: bool = False


def handler_of(action: action_pb2.ResolvedAction) -> Handler:
    """The handler of an action. Raises CommandRefused if this agent does not know the action."""
    handler = HANDLERS.get(action.WhichOneof("action") or "")
    if handler is None:
        raise CommandRefused(
            f"this agent does not know the action; it knows {', '.join(sorted(HANDLERS))}"
        )
    return handler


def _check_ping(action: action_pb2.ResolvedAction) -> None:
    if len(action.ping.payload.encode()) > MAX_PING_BYTES:
        raise CommandRefused(f"the payload of a ping has at most {MAX_PING_BYTES} bytes")


async def _ping(workers: Workers, action: action_pb2.ResolvedAction, receive_us: int) -> Output:
    reporter = workers.applier.reporter
    return {
        "node": reporter.identity.node,
        "payload": action.ping.payload,
        "receive_time": timestamp(receive_us).ToJsonString(),
        "answer_time": timestamp(reporter.clock.wall_us()).ToJsonString(),
    }


async def _refresh_inventory(
    workers: Workers, action: action_pb2.ResolvedAction, receive_us: int
) -> Output:
    reporter = workers.applier.reporter
    observed = await reporter.report_inventory(always=True)
    reporter.report_actual_state(always=True)
    inventory = observed.inventory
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
        "packages": observed.package_count,
        "observe_time": inventory.observe_time.ToJsonString(),
    }


async def _apply_config(
    workers: Workers, action: action_pb2.ResolvedAction, receive_us: int
) -> Output:
    return await workers.applier.apply(action.apply_config, str(receive_us))


def _check_complete_step(action: action_pb2.ResolvedAction) -> None:
    # Commands are not signed, so whoever is between node and controller could send one.
    if action.complete_step.step == lifecycle_pb2.DECOMMISSION_STEP_WIPED:
        raise CommandRefused("a node does not wipe itself by command")


async def _complete_step(
    workers: Workers, action: action_pb2.ResolvedAction, receive_us: int
) -> Output:
    return await workers.programs.complete(action.complete_step.step)


async def _restart(workers: Workers, action: action_pb2.ResolvedAction, receive_us: int) -> Output:
    component = action.restart.component
    if component:
        await workers.applier.restart(component, str(receive_us))
    else:
        workers.restart()
    return {"restarted": component or "the agent"}


async def _collect_logs(
    workers: Workers, action: action_pb2.ResolvedAction, receive_us: int
) -> Output:
    collected = await asyncio.to_thread(workers.logs.collect)
    await workers.applier.reporter.report_inventory()
    reference = collected.reference
    return {
        "value": reference.name,
        "digest": reference.digest,
        "size_bytes": reference.size_bytes,
    }


async def _run_script(
    workers: Workers, action: action_pb2.ResolvedAction, receive_us: int
) -> Output:
    return await workers.scripts.run(action.run_script.script)


def _check_apply_desired_state(action: action_pb2.ResolvedAction) -> None:
    raise CommandRefused(
        "nothing is declared for this node: neither a configuration nor a policy governs it"
    )


HANDLERS = {
    "ping": Handler(_ping, _check_ping),
    "refresh_inventory": Handler(_refresh_inventory),
    "apply_config": Handler(_apply_config, lambda action: check_apply_config(action.apply_config)),
    # If a configuration or policy applies to the node, the controller sends it as apply_config. Otherwise it sends this
    # action.
    "apply_desired_state": Handler(_apply_config, _check_apply_desired_state),
    "complete_step": Handler(_complete_step, _check_complete_step, is_long=True),
    "restart": Handler(_restart),
    "collect_logs": Handler(_collect_logs),
    "run_script": Handler(_run_script),
}
"""Handlers by the name of the field that is set in Action."""
