"""Starts the commands that the controller sends, and ensures that each has one truthful result, even across restarts.

Invariant: a command starts only on the connection that delivered it, and within its lifetime.

The controller is the queue, and sends a command only when it may start. A command waits here only if the disk is
failing, if its lane is occupied by a command of which the controller has lost track, or if it is a restart during an
update. It then waits in memory, and is forgotten when the connection closes. A window can close in the meantime, so a
change that has waited never starts: when its turn comes, the agent asks the controller to send it again.

The agent reports that a command never ran only if it knows that; see `Commands._decline`.
"""

import asyncio
from collections.abc import Callable, Mapping
from contextlib import AsyncExitStack, ExitStack, suppress
from dataclasses import dataclass, field, replace
from typing import Final, NoReturn

from souverix.agent.v1 import action_pb2, nodelink_pb2
from souverix.command_lanes import LANE_LIMITS, Lane, get_lane
from souverix.command_reasons import INTERRUPTED, NO_RECORD, NOT_STARTED, RUNNING, WITHDRAWN
from souverix.node.clock import US_PER_S, timestamp, wait_for_any
from souverix.node.errors import (
    ChangeWithdrawn,
    CommandRejected,
    DiskUnwritable,
    ScriptInterrupted,
    StateUnavailable,
    StepFailed,
    UpdateFailed,
)
from souverix.node.logs import EventLog
from souverix.node.storage.ledger import EntryState, Ledger, LedgerEntry
from souverix.node.updates.deadline import Deadline
from souverix.node.work.actions import ActionHandler, Invocation, Workers, get_handler
from souverix.node.work.applier import Output
from souverix.node.work.components import POLL_S
from souverix.node.work.local_events import WARNING
from souverix.tasks import first_done
from souverix.telemetry.context import parse
from souverix.telemetry.port import NOOP_TELEMETRY, Telemetry
from souverix.trust.documents import document_to_struct
from souverix.v1 import command_pb2, script_pb2

Result = nodelink_pb2.CommandResult

MAX_COMMAND_ID_BYTES = 200
"""Maximum length of a command ID. Real IDs are short digests; the limit caps the size of the ledger."""

MAX_ACTIVE_COMMANDS = 128
"""Maximum number of commands in memory. This is more than twice what a controller sends at a time."""

LAST_VALID_SECOND = 253_402_300_799
"""The end of the year 9999, the last valid second of a protobuf Timestamp."""

STOP_GRACE_S = 5.0
"""How long a stopping agent waits for running commands before it interrupts them."""

STORAGE_RETRY_S = 2.0
"""Delay before retrying a failed ledger write."""

MAX_START_DELAY_S = 10.0
"""How long after its arrival a change may start without the controller checking it again."""

MAX_POSTPONED_S = 600.0
"""How long a hook can postpone a command. A job's command waits longer, but only while it blocks no other work."""

_EXPIRED: Final = Result(state=command_pb2.DELIVERY_STATE_EXPIRED, reason=NOT_STARTED)
_CANCELLED: Final = Result(state=command_pb2.DELIVERY_STATE_CANCELLED, reason=NOT_STARTED)

_NOT_RESENT: Final = Result(
    state=command_pb2.DELIVERY_STATE_REJECTED,
    reason=NOT_STARTED,
    error_message="the command was lost or could not start at once, and may not be sent again",
)
_NO_RECORD: Final = Result(
    state=command_pb2.DELIVERY_STATE_INDETERMINATE,
    reason=NO_RECORD,
    error_message="the agent has no record of the command, but may have lost it in a restart or a restore",
)
_AGENT_STOPPED: Final = Result(
    state=command_pb2.DELIVERY_STATE_FAILED,
    reason=INTERRUPTED,
    error_message="interrupted: the agent stopped while the command was running",
)
_STOPPED_BEFORE_CHANGE: Final = Result(
    state=command_pb2.DELIVERY_STATE_CANCELLED,
    reason=WITHDRAWN,
    error_message="the agent stopped before the change started",
)

_RESULTS_BY_CAUSE: Final = {
    nodelink_pb2.CANCEL_CAUSE_EXPIRED: _EXPIRED,
    nodelink_pb2.CANCEL_CAUSE_NOT_RESENT: _NOT_RESENT,
}


class _StartDelayed(Exception):
    """A change has waited for longer than `MAX_START_DELAY_S`."""


@dataclass(eq=False)
class _Command:
    """A command that is waiting, running or being declined."""

    frame: nodelink_pb2.CommandFrame
    #: In microseconds since the Unix epoch.
    receive_us: int
    #: The command may start for this long after `receive_s`, which is a monotonic time.
    lifetime_s: float = 0.0
    receive_s: float = 0.0
    #: The result, if the command is declined instead of started.
    refusal: Result | None = None
    has_started: bool = False
    #: The result of the interrupted first run, if this is the second.
    earlier_result: Result | None = None
    #: Tells the controller the timeout of a running script.
    notice: Result | None = None
    blocks_others: bool = False
    #: When a restart that has not begun is withdrawn, because its window ends or a freeze begins.
    deadline: Deadline | None = None
    cancelled: asyncio.Event = field(default_factory=asyncio.Event)
    task: asyncio.Task[None] | None = None

    @property
    def is_waiting(self) -> bool:
        """Whether the command has yet to be started or declined."""
        return not self.has_started and self.refusal is None


@dataclass(eq=False)
class Commands:
    """Runs one node's commands. `notify` is called with the ID of each command for which `get_result` has news."""

    ledger: Ledger
    workers: Workers
    notify: Callable[[str], None]
    telemetry: Telemetry = NOOP_TELEMETRY

    def __post_init__(self) -> None:
        #: By ID, in arrival order.
        self._commands: dict[str, _Command] = {}
        #: The IDs of the changes that have waited too long on this connection, and must be resent.
        self._returned_ids: set[str] = set()
        self._lanes = {lane: asyncio.Semaphore(limit) for lane, limit in LANE_LIMITS.items()}
        #: The controller's latest instructions for a postponed command.
        self._postponed_command = action_pb2.PostponedCommand()
        self._reporter = self.workers.applier.reporter
        self._components = self._reporter.components
        self._clock = self._reporter.clock
        self._node = self._reporter.identity.node
        self._log = EventLog(self._node)
        self._wake = asyncio.Event()

    @property
    def is_working(self) -> bool:
        """Whether a command is waiting, running or being declined."""
        return bool(self._commands)

    async def recover(self) -> None:
        """Records the commands that were running when the agent last stopped as interrupted. Starts nothing.

        Call once, before `run`. Raises StateUnavailable.
        """
        for entry in self.ledger.list_entries(EntryState.RUNNING):
            result = _AGENT_STOPPED
            if entry.component:
                # The updater service may have started the restart just before the agent stopped.
                self._components.withdraw_command(_STOPPED_BEFORE_CHANGE.error_message)
                if await self._components.confirm_restart_withdrawn(entry.component, str(entry.receive_us)):
                    result = _STOPPED_BEFORE_CHANGE
            self.ledger.interrupt(entry, self._complete(entry.command_id, result))
            self._log.warning("command_interrupted", command=entry.command_id, is_repeatable=entry.is_repeatable)

    def list_unreported(self) -> list[str]:
        """Returns the IDs of the commands whose result or notice a new connection needs. Raises StateUnavailable."""
        interrupted = [entry.command_id for entry in self.ledger.list_entries(EntryState.INTERRUPTED)]
        scripts = [command_id for command_id, command in self._commands.items() if command.notice]
        return [*self.ledger.unacknowledged(), *interrupted, *scripts]

    def list_running_changes(self) -> list[str]:
        """Returns the IDs of the commands that have started, have not ended, and may change the node."""
        return [
            command_id
            for command_id, command in self._commands.items()
            if command.has_started and get_lane(command.frame.action).changes_node
        ]

    def get_result(self, command_id: str) -> Result | None:
        """Returns a command's result or notice, or None if there is nothing to tell. Raises StateUnavailable."""
        if command := self._commands.get(command_id):
            return command.notice
        if command_id in self._returned_ids:
            return Result(command_id=command_id, state=command_pb2.DELIVERY_STATE_DISPATCHED, reason=NOT_STARTED)
        entry = self.ledger.find(command_id)
        if entry is not None and entry.state is EntryState.INTERRUPTED:
            return Result(command_id=command_id, state=command_pb2.DELIVERY_STATE_DISPATCHED, reason=INTERRUPTED)
        return None if entry is None else entry.result

    # Frames from the controller.

    def receive(self, frame: nodelink_pb2.CommandFrame, delay_s: float = 0.0) -> None:
        """Accepts a new or interrupted command, or answers a duplicate.

        `delay_s` is the frame's transit time. It is deducted from the command's lifetime, so that a relay cannot extend
        the lifetime by delaying the frame. Raises StateUnavailable; the agent must then close the stream.
        """
        command = _Command(frame, self._clock.wall_us(), receive_s=self._clock.monotonic_s())
        times = (frame.send_time.seconds, frame.expire_time.seconds)
        if 0 < min(times) <= max(times) <= LAST_VALID_SECOND:
            lifetime_us = frame.expire_time.ToMicroseconds() - frame.send_time.ToMicroseconds()
            command.lifetime_s = lifetime_us / US_PER_S - delay_s
            if frame.HasField("start_deadline"):
                command.deadline = Deadline.after(frame.start_deadline.seconds - frame.send_time.seconds - delay_s)
        else:
            command.refusal = _build_rejection("a command requires a valid send_time and expire_time")
        self._admit(command)

    def cancel(self, frame: nodelink_pb2.CancelFrame) -> None:
        """Declines a command unless it is running or finished. If a user asked, also stops a script or a drain.

        Raises StateUnavailable; the agent must then close the stream.
        """
        command_id, command = frame.command_id, self._commands.get(frame.command_id)
        refusal = _RESULTS_BY_CAUSE.get(frame.cause, _CANCELLED)
        if frame.cause == nodelink_pb2.CANCEL_CAUSE_OTHERS_WAITING:
            if command is not None:
                command.blocks_others = True
        elif command is None or command.is_waiting:
            if command is not None:
                self._drop(command)
            unsent_frame = nodelink_pb2.CommandFrame(command_id=command_id, may_have_started=frame.may_have_started)
            self._admit(_Command(unsent_frame, self._clock.wall_us(), refusal=refusal))
        elif command.has_started and refusal is _CANCELLED:
            self._log.info("cancel_requested", command=command_id)
            command.cancelled.set()
            try:
                self.ledger.forbid_repeat(command_id)
            except DiskUnwritable as error:  # The controller does not resend a cancelled command either.
                self._log.error("disk_write_failed", cause=error)

    def receive_postponed(self, instructions: action_pb2.PostponedCommand) -> None:
        """Sets the controller's instructions for a postponed command. An empty message clears them."""
        self._postponed_command.CopyFrom(instructions)

    def receive_deadlines(self, deadlines: Mapping[str, Deadline]) -> None:
        """Replaces the deadlines of postponed commands, by command ID."""
        for command_id in deadlines.keys() & self._commands.keys():
            self._commands[command_id].deadline = deadlines[command_id]

    def drop_waiting(self) -> None:
        """Forgets the commands that have not started. Call this when their connection closes."""
        for command in [command for command in self._commands.values() if command.is_waiting]:
            self._drop(command)
        self._returned_ids.clear()

    def _drop(self, command: _Command) -> None:
        del self._commands[command.frame.command_id]
        if command.task is not None:
            command.task.cancel()

    def _admit(self, command: _Command) -> None:
        """Hands a command to `run`, unless it is active or finished."""
        command_id = command.frame.command_id
        if not command_id or len(command_id.encode()) > MAX_COMMAND_ID_BYTES:
            self._log.warning("command_id_invalid", length=len(command_id))
            return
        entry = self.ledger.find(command_id)
        if command_id in self._commands or (entry is not None and entry.state is not EntryState.INTERRUPTED):
            self._log.info("command_duplicate", command=command_id, attempt=command.frame.attempt)
            self.notify(command_id)
            return
        if len(self._commands) >= MAX_ACTIVE_COMMANDS:
            raise StateUnavailable(f"too many unfinished commands on the node (limit {MAX_ACTIVE_COMMANDS})")
        self._returned_ids.discard(command_id)
        self._commands[command_id] = command
        self._wake.set()

    # Execution.

    async def run(self, stop: asyncio.Event) -> None:
        """Processes commands until `stop` is set. Running commands then get a grace period to finish."""
        async with asyncio.TaskGroup() as tasks:
            while not stop.is_set():
                self._wake.clear()
                for command in self._commands.values():
                    command.task = command.task or tasks.create_task(self._process(command))
                await wait_for_any(stop, self._wake, timeout_s=None)
            self.drop_waiting()
            if running := [command.task for command in self._commands.values() if command.task]:
                await asyncio.wait(running, timeout=STOP_GRACE_S)
            for task in running:
                task.cancel()

    async def _process(self, command: _Command) -> None:
        """Runs or declines a command, and records the result before the next command in its lane starts."""
        command_id = command.frame.command_id
        async with AsyncExitStack() as place:
            try:
                if command.refusal is None:
                    await self._execute(command, place)
            except _StartDelayed:
                self._log.info("command_returned", command=command_id)
                self._returned_ids.add(command_id)
            except CommandRejected as error:
                command.refusal = _build_rejection(str(error))
            if (refusal := command.refusal) is not None:
                await self._retry(command_id, lambda: self._decline(command, refusal))
        del self._commands[command_id]
        self.notify(command_id)

    async def _execute(self, command: _Command, place: AsyncExitStack) -> None:
        """Runs a command, or sets its refusal if it expires first. `place` keeps its place in the lane.

        Raises CommandRejected or _StartDelayed.
        """
        command_id, action = command.frame.command_id, command.frame.action
        handler, lane = get_handler(action), get_lane(action)
        handler.check(action)
        script = entry = None
        held_lock = place.enter_context(ExitStack())
        with suppress(TimeoutError):
            async with asyncio.timeout(self._get_remaining_s(command)):
                await place.enter_async_context(self._lanes[lane])
                if lane is Lane.BACKGROUND_CHANGE:
                    await self._lanes[Lane.CHANGE].acquire()
                    self._lanes[Lane.CHANGE].release()
                if action.restart.component:
                    await self.workers.applier.lock.acquire()
                    held_lock.callback(self.workers.applier.lock.release)
                if action.HasField("run_script"):
                    script = await self.workers.scripts.find(action.run_script)
                entry = await self._retry(command_id, lambda: self._start(command))
        if entry is None:
            command.refusal = _EXPIRED
            return
        if script is not None:
            state = command_pb2.DELIVERY_STATE_DISPATCHED
            command.notice = Result(command_id=command_id, state=state, reason=RUNNING, timeout=script.timeout)
            self.notify(command_id)
        await self._perform(command, handler, entry, held_lock.close)

    def _get_remaining_s(self, command: _Command) -> float:
        return command.receive_s + command.lifetime_s - self._clock.monotonic_s()

    def _start(self, command: _Command) -> LedgerEntry | None:
        """Records a command's start and returns its entry, or None if it has expired.

        Raises StateUnavailable or _StartDelayed.
        """
        # The event loop's timers do not count the time for which the host was suspended.
        if self._get_remaining_s(command) <= 0:
            return None
        frame = command.frame
        if self._clock.monotonic_s() - command.receive_s > MAX_START_DELAY_S and get_lane(frame.action).changes_node:
            raise _StartDelayed
        if entry := self.ledger.find(frame.command_id):
            self.ledger.repeat(entry)
            command.earlier_result = entry.result
            entry = replace(entry, state=EntryState.RUNNING, is_repeatable=False, result=None)
        else:
            self.ledger.add(entry := _build_entry(command, EntryState.RUNNING))
        command.has_started = True
        self._log.info("command_accepted", command=frame.command_id, attempt=frame.attempt)
        return entry

    async def _perform(
        self, command: _Command, handler: ActionHandler, entry: LedgerEntry, unlock: Callable[[], None]
    ) -> None:
        """Runs a command whose start is recorded, and records its result. Raises CommandRejected."""
        frame = command.frame
        invocation = Invocation(frame.action, entry.receive_us, frame.max_result_bytes, command.cancelled, unlock)
        attributes = {"souverix.command.id": frame.command_id, "souverix.node": self._node}
        parent = parse(frame.traceparent)
        with self.telemetry.span("command.run", kind="CONSUMER", parent=parent, attributes=attributes) as span:
            try:
                work = handler.run(self.workers, invocation)
                if frame.action.restart.component:
                    work = first_done(work, self._watch_postponement(command))
                result = _build_result(await work, is_cancelled=command.cancelled.is_set())
            except ChangeWithdrawn as withdrawal:
                state = command_pb2.DELIVERY_STATE_CANCELLED
                result = Result(state=state, reason=WITHDRAWN, error_message=str(withdrawal))
            except (ScriptInterrupted, StateUnavailable, StepFailed, UpdateFailed) as failure:
                span.set_error(type(failure).__name__)
                reason = INTERRUPTED if isinstance(failure, ScriptInterrupted) else ""
                result = Result(state=command_pb2.DELIVERY_STATE_FAILED, reason=reason, error_message=str(failure))
            result = self._complete(frame.command_id, result, span.context or parent)
            await self._retry(frame.command_id, lambda: self._store(entry, result))

    async def _watch_postponement(self, command: _Command) -> NoReturn:
        """Withdraws a running command if a hook postpones it and it may not wait. Runs until cancelled."""
        waited_s = 0.0
        while True:
            await asyncio.sleep(POLL_S)
            instructions = self._postponed_command
            has_instructions = instructions.command_id == command.frame.command_id
            if has_instructions and instructions.is_withdrawn:
                # After a restart of the agent, the hook may not have been called again yet.
                self._withdraw("the controller withdrew the command before the change started")
                continue
            if command.deadline is not None and command.deadline.has_passed():
                self._withdraw("a maintenance window ended or a freeze began before the change started")
                continue
            if not (hook_reason := self._components.find_postponed_command()):
                continue
            waited_s += POLL_S
            is_in_the_way = command.blocks_others or self.workers.applier.has_new_state
            if command.cancelled.is_set():
                self._withdraw(f"{hook_reason}; cancelled before the change started")
            elif waited_s > MAX_POSTPONED_S and (not has_instructions or is_in_the_way or self._has_waiting_change()):
                self._withdraw(f"{hook_reason}; timed out before the change started")

    def _has_waiting_change(self) -> bool:
        return any(other.is_waiting and get_lane(other.frame.action).changes_node for other in self._commands.values())

    def _withdraw(self, reason: str) -> None:
        try:
            self._components.withdraw_command(reason)
        except DiskUnwritable as error:
            self._log.error("disk_write_failed", cause=error)

    # Results.

    def _store(self, entry: LedgerEntry, result: Result) -> None:
        """Records the result of a run. Raises StateUnavailable."""
        if result.reason == INTERRUPTED and (current_entry := self.ledger.find(entry.command_id)):
            self.ledger.interrupt(current_entry, result)
            self._log.warning(
                "command_interrupted", command=entry.command_id, is_repeatable=current_entry.is_repeatable
            )
        else:
            self.ledger.finish(entry, result)
            self._log_finished(result)

    def _decline(self, command: _Command, refusal: Result) -> None:
        """Records that a command will not run. Raises StateUnavailable.

        `refusal` claims that the command never ran, so it becomes the result only if no earlier attempt can have run.
        """
        frame = command.frame
        entry = self.ledger.find(frame.command_id)
        if earlier_result := command.earlier_result or (entry and entry.result):
            result = earlier_result
        elif frame.may_have_started:
            result = self._complete(frame.command_id, _NO_RECORD)
        else:
            result = self._complete(frame.command_id, refusal, parse(frame.traceparent))
        if entry is None:
            self.ledger.add(replace(_build_entry(command, EntryState.FINISHED), result=result))
        else:
            self.ledger.finish(entry, result)
        self._log_finished(result)
        if refusal.state == command_pb2.DELIVERY_STATE_REJECTED and not refusal.reason:
            self._reporter.events.emit("command_refused", refusal.error_message, {"command": frame.command_id}, WARNING)

    def _complete(self, command_id: str, partial_result: Result, traceparent: str = "") -> Result:
        """Returns a copy of a result with the command's ID, the current time and the trace context."""
        result = Result(command_id=command_id, time=timestamp(self._clock.wall_us()), traceparent=traceparent)
        result.MergeFrom(partial_result)
        return result

    def _log_finished(self, result: Result) -> None:
        state = command_pb2.DeliveryState.Name(result.state).removeprefix("DELIVERY_STATE_")
        self._log.info("command_finished", command=result.command_id, state=state, error=result.error_message)

    async def _retry[T](self, command_id: str, write: Callable[[], T]) -> T:
        """Repeats a ledger write until it succeeds, because the controller sends a frame only once per connection."""
        while True:
            try:
                return write()
            except StateUnavailable as error:
                self._log.error("command_write_failed", command=command_id, cause=error)
            await asyncio.sleep(STORAGE_RETRY_S)


def _build_entry(command: _Command, state: EntryState) -> LedgerEntry:
    frame = command.frame
    return LedgerEntry(
        frame.command_id,
        state,
        frame.action.restart.component,
        frame.semantics != command_pb2.DELIVERY_SEMANTICS_AT_MOST_ONCE,
        command.receive_us,
        command.receive_us + round(max(command.lifetime_s, 0.0) * US_PER_S),
    )


def _build_rejection(message: str) -> Result:
    return Result(state=command_pb2.DELIVERY_STATE_REJECTED, error_message=message)


def _build_result(output: Output | script_pb2.ScriptResult, *, is_cancelled: bool) -> Result:
    """Returns the result of an action that has run to an end. Error messages never contain a script's output."""
    if isinstance(output, dict):
        return Result(state=command_pb2.DELIVERY_STATE_SUCCEEDED, output=document_to_struct(output))
    state, message = command_pb2.DELIVERY_STATE_FAILED, f"the script was killed by {output.signal}"
    if output.timed_out:
        message = "the script timed out"
    elif output.exit_code:
        message = f"the script exited with code {output.exit_code}"
    elif output.HasField("exit_code"):
        state, message = command_pb2.DELIVERY_STATE_SUCCEEDED, ""
    elif is_cancelled:
        state, message = command_pb2.DELIVERY_STATE_CANCELLED, "the script was stopped"
    return Result(state=state, error_message=message, script_result=output)
