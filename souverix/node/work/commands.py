"""Accepts commands, runs them in order, and ensures that each has exactly one result, even across restarts.

The controller does not retransmit while a connection is alive, so a command or cancellation that cannot be written to
the ledger is buffered in memory.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass

from souverix.agent.v1 import action_pb2, nodelink_pb2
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
from souverix.node.storage.ledger import (
    INTERRUPTED,
    MAX_UNFINISHED_COMMANDS,
    EntryState,
    Ledger,
    LedgerEntry,
    build_result,
)
from souverix.node.work.actions import ActionHandler, Workers, get_handler
from souverix.node.work.applier import Output
from souverix.node.work.components import POLL_S
from souverix.node.work.local_events import WARNING
from souverix.tasks import first_done
from souverix.telemetry.context import parse
from souverix.telemetry.port import NOOP_TELEMETRY, Telemetry
from souverix.trust.documents import document_to_struct
from souverix.v1 import command_pb2, script_pb2

MAX_COMMAND_ID_BYTES = 200
"""Maximum length of a command ID. Real IDs are short digests; the limit caps the size of the ledger."""

LAST_VALID_SECOND = 253_402_300_799
"""The end of the year 9999, the last valid second of a protobuf Timestamp."""

STOP_GRACE_S = 5.0
"""How long a stopping agent waits for the running command. A longer component update resumes after the restart, and its
command completes then.
"""

STORAGE_RETRY_S = 2.0
"""Delay before retrying a failed ledger write."""

MAX_POSTPONED_S = 600.0
"""How long a hook can postpone a command. A job's command waits longer, but only while it blocks no other work."""


@dataclass(frozen=True, slots=True)
class _ReceivedCommand:
    """A received command. Timestamps are microseconds since the Unix epoch on the agent's clock."""

    frame: nodelink_pb2.CommandFrame
    receive_us: int
    #: None if the frame's timestamps are invalid.
    expire_us: int | None


@dataclass(eq=False)
class Commands:
    """Runs one node's commands. `finished` is called with the ID of each command whose result is ready to send."""

    ledger: Ledger
    workers: Workers
    finished: Callable[[str], None]
    telemetry: Telemetry = NOOP_TELEMETRY

    def __post_init__(self) -> None:
        #: The traceparent of each pending command. Not persisted across restarts.
        self._traces: dict[str, str] = {}
        #: Commands, in arrival order, and cancellations that have not been written to the ledger yet.
        self._buffered_commands: dict[str, _ReceivedCommand] = {}
        self._pending_cancellations: set[str] = set()
        #: The ID of the command that blocks the queue, and whether its cancellation has been requested.
        self._running_id, self._is_running_cancelled = "", False
        #: The controller's latest instructions for a postponed command.
        self._postponed_command = action_pb2.PostponedCommand()
        self._reporter = self.workers.applier.reporter
        self._components = self._reporter.components
        self._clock = self._reporter.clock
        self._node = self._reporter.identity.node
        self._log = EventLog(self._node)
        self._wake = asyncio.Event()

    def recover(self) -> None:
        """Handles the commands that were interrupted when the agent last stopped. Call once, before `run`.

        An interrupted command may or may not have taken effect, so at-most-once commands fail and all others are
        requeued. Raises StateUnavailable.
        """
        for entry in self.ledger.list_running():
            will_resume = not entry.at_most_once and self._clock.wall_us() < entry.expire_us
            if not will_resume and self._components.find_postponed_command():
                self._withdraw(INTERRUPTED)  # Otherwise, the change would start unobserved.
            if not entry.at_most_once:
                self.ledger.requeue(entry.command_id)
                self._log.info("command_requeued", command=entry.command_id)
                continue
            failed_state = command_pb2.DELIVERY_STATE_FAILED
            result = build_result(entry.command_id, failed_state, self._clock.wall_us(), INTERRUPTED)
            self.ledger.finish(EntryState.RUNNING, result)
            self._log.warning("command_interrupted", command=entry.command_id)

    def receive(self, frame: nodelink_pb2.CommandFrame, delay_s: float = 0.0) -> None:
        """Records a new command, or answers a duplicate from the ledger.

        `delay_s` is the frame's transit time. It is deducted from the command's lifetime, so that a relay cannot extend
        the expiry by delaying the frame. Raises StateUnavailable if the command can be neither recorded nor buffered;
        the agent must then close the stream.
        """
        command_id = frame.command_id
        if not command_id or len(command_id.encode()) > MAX_COMMAND_ID_BYTES:
            self._log.warning("command_id_invalid", length=len(command_id))
            return
        if self.ledger.has_command(command_id):
            self._log.info("command_duplicate", command=command_id, attempt=frame.attempt)
            if self.ledger.result(command_id) is not None:
                self.finished(command_id)
            return
        now_us, expire_us = self._clock.wall_us(), None
        times = (frame.send_time.seconds, frame.expire_time.seconds)
        if 0 < min(times) <= max(times) <= LAST_VALID_SECOND:
            lifetime_us = frame.expire_time.ToMicroseconds() - frame.send_time.ToMicroseconds()
            expire_us = now_us + lifetime_us - round(delay_s * US_PER_S)
        self._buffered_commands.setdefault(command_id, _ReceivedCommand(frame, now_us, expire_us))
        self._wake.set()
        if cause := self._persist_buffered_commands():
            self._log.error("command_write_failed", command=command_id, cause=cause)
        if len(self._buffered_commands) > MAX_UNFINISHED_COMMANDS:
            self._buffered_commands.popitem()
            raise StateUnavailable(
                f"too many commands are waiting to be written to disk (limit {MAX_UNFINISHED_COMMANDS}): {cause}"
            )

    def cancel(self, command_id: str) -> None:
        """Cancels a command if it is still pending, or postponed by a hook. A command that has started is unaffected.

        Raises StateUnavailable if the cancellation cannot be recorded. No command starts until it has been recorded.
        """
        self._is_running_cancelled |= command_id == self._running_id
        if command_id in self._buffered_commands or self.ledger.has_command(command_id):
            self._pending_cancellations.add(command_id)
            self._wake.set()
            self._record_cancels()

    def receive_postponed(self, instructions: action_pb2.PostponedCommand) -> None:
        """Sets the controller's instructions for a postponed command. An empty message clears them."""
        self._postponed_command.CopyFrom(instructions)

    async def run(self, stop: asyncio.Event) -> None:
        """Runs commands in arrival order until `stop` is set. A running command gets a grace period to finish.

        Commands run one at a time, except for long-running actions.
        """
        async with asyncio.TaskGroup() as long_running:
            while not stop.is_set():
                self._wake.clear()
                retry_s: float | None = None
                try:
                    if self._persist_buffered_commands():
                        retry_s = STORAGE_RETRY_S
                    self._record_cancels()
                    entry = self.ledger.next_pending()
                    if entry is not None:
                        await self._execute(entry, stop, long_running)
                        continue
                except StateUnavailable as error:
                    self._log.error("ledger_unavailable", cause=error)
                    retry_s = STORAGE_RETRY_S
                await wait_for_any(stop, self._wake, timeout_s=retry_s)

    async def _execute(self, entry: LedgerEntry, stop: asyncio.Event, long_running: asyncio.TaskGroup) -> None:
        if self._clock.wall_us() >= entry.expire_us:
            self._finish_pending(entry.command_id, command_pb2.DELIVERY_STATE_EXPIRED)
            return
        try:
            handler = get_handler(entry.action)
            handler.check(entry.action)
        except CommandRejected as error:
            self._finish_pending(entry.command_id, command_pb2.DELIVERY_STATE_REJECTED, str(error))
            return
        if not self.ledger.mark_running(entry.command_id):
            return
        if handler.is_long:
            long_running.create_task(self._perform(handler, entry, stop))
        else:
            self._running_id, self._is_running_cancelled = entry.command_id, False
            await first_done(self._perform(handler, entry, stop), self._watch_postponement())

    async def _watch_postponement(self) -> None:
        """Withdraws the running command if a hook postpones it and it may not wait. Runs until cancelled."""
        waited_s = 0.0
        while True:
            await asyncio.sleep(POLL_S)
            instructions = self._postponed_command
            has_instructions = instructions.command_id == self._running_id
            if has_instructions and instructions.is_withdrawn:
                # After a restart of the agent, the hook may not have been called again yet.
                self._withdraw("the controller withdrew the command before the change started")
                continue
            if not (hook_reason := self._components.find_postponed_command()):
                continue
            waited_s += POLL_S
            if self._is_running_cancelled:
                self._withdraw(f"{hook_reason}; cancelled before the change started")
            elif waited_s > MAX_POSTPONED_S and (not has_instructions or self._has_waiting_work()):
                self._withdraw(f"{hook_reason}; timed out before the change started")

    def _has_waiting_work(self) -> bool:
        """Returns whether another command or a new desired state is waiting for the running command."""
        try:
            return self.workers.applier.has_new_state or self.ledger.next_pending() is not None
        except StateUnavailable:
            return False

    def _withdraw(self, reason: str) -> None:
        try:
            self._components.withdraw_command(reason)
        except DiskUnwritable as error:
            self._log.error("disk_write_failed", cause=error)

    async def _perform(self, handler: ActionHandler, entry: LedgerEntry, stop: asyncio.Event) -> None:
        """Runs a command that is marked as started in the ledger, and records its result."""
        attributes = {"souverix.command.id": entry.command_id, "souverix.node": self._node}
        parent = self._traces.get(entry.command_id, "")
        with self.telemetry.span("command.run", kind="CONSUMER", parent=parent, attributes=attributes) as span:
            result = build_result(entry.command_id, command_pb2.DELIVERY_STATE_SUCCEEDED, 0)
            try:
                output = await self._run_handler(handler, entry, stop)
                if output is None:
                    return
                if isinstance(output, dict):
                    result.output.CopyFrom(document_to_struct(output))
                else:
                    result.script_result.CopyFrom(output)
                    if output.exit_code or output.signal:
                        result.state = command_pb2.DELIVERY_STATE_FAILED
                        result.error_message = f"the script ended with {output.signal or output.exit_code}"
            except ChangeWithdrawn as withdrawal:
                result.state = command_pb2.DELIVERY_STATE_CANCELLED
                result.error_message = str(withdrawal)
            except CommandRejected as rejection:
                result.state = command_pb2.DELIVERY_STATE_REJECTED
                result.error_message = str(rejection)
            except (ScriptInterrupted, StateUnavailable, StepFailed, UpdateFailed) as failure:
                span.set_error(type(failure).__name__)
                result.state = command_pb2.DELIVERY_STATE_FAILED
                result.error_message = str(failure)
            result.time.CopyFrom(timestamp(self._clock.wall_us()))
            result.traceparent = span.context
            await self._store_result(result, stop)

    async def _run_handler(
        self, handler: ActionHandler, entry: LedgerEntry, stop: asyncio.Event
    ) -> Output | script_pb2.ScriptResult | None:
        """Runs a command and returns its output, or None if the agent is stopping and the grace period has expired."""
        work = asyncio.create_task(handler.run(self.workers, entry.action, entry.receive_us))
        stop_task = asyncio.create_task(stop.wait())
        try:
            await asyncio.wait((work, stop_task), return_when=asyncio.FIRST_COMPLETED)
            await asyncio.wait((work,), timeout=STOP_GRACE_S)
            return await work if work.done() else None
        finally:
            stop_task.cancel()
            work.cancel()

    async def _store_result(self, result: nodelink_pb2.CommandResult, stop: asyncio.Event) -> None:
        """Records a command's result before the next command starts, retrying on disk errors."""
        while True:
            try:
                self._finish(EntryState.RUNNING, result)
                return
            except StateUnavailable as error:
                self._log.error("result_write_failed", command=result.command_id, cause=error)
            if stop.is_set():
                return
            await asyncio.sleep(STORAGE_RETRY_S)

    def _persist_buffered_commands(self) -> str:
        """Writes buffered commands to the ledger in order. Returns an error message, or an empty string on success."""
        now_us = self._clock.wall_us()
        try:
            for command_id, received_command in list(self._buffered_commands.items()):
                self._record(received_command, now_us)
                del self._buffered_commands[command_id]
        except DiskUnwritable as error:
            self._buffered_commands = {
                command_id: received_command
                for command_id, received_command in self._buffered_commands.items()
                if (received_command.expire_us or 0) > now_us
            }
            return str(error)
        return ""

    def _record(self, received_command: _ReceivedCommand, now_us: int) -> None:
        """Records a command as pending or rejected. Raises DiskUnwritable on a disk error or if the ledger is full."""
        frame = received_command.frame
        if self.ledger.has_command(frame.command_id):
            return
        self.ledger.purge(now_us)
        if not self.ledger.has_capacity(now_us):
            raise DiskUnwritable("the command ledger is full of unexpired commands")
        if frame.traceparent and len(self._traces) < MAX_UNFINISHED_COMMANDS:
            self._traces[frame.command_id] = parse(frame.traceparent)
        if received_command.expire_us is None:
            self._reject(frame, now_us, "a command requires a valid send_time and expire_time")
        elif self.ledger.count_unfinished() >= MAX_UNFINISHED_COMMANDS:
            self._reject(
                frame, now_us, f"too many pending commands on the node (limit {MAX_UNFINISHED_COMMANDS}); retry later"
            )
        else:
            self.ledger.record(frame, received_command.receive_us, received_command.expire_us)
            self._log.info("command_accepted", command=frame.command_id, attempt=frame.attempt)

    def _record_cancels(self) -> None:
        """Applies the buffered cancellations to recorded commands. Raises StateUnavailable."""
        for command_id in self._pending_cancellations - self._buffered_commands.keys():
            was_cancelled = self._finish_pending(command_id, command_pb2.DELIVERY_STATE_CANCELLED)
            self._pending_cancellations.remove(command_id)
            self._log.info("cancel_requested", command=command_id, granted=was_cancelled)

    def _reject(self, frame: nodelink_pb2.CommandFrame, now_us: int, reason: str) -> None:
        self.ledger.record(frame, now_us, now_us)
        self._finish_pending(frame.command_id, command_pb2.DELIVERY_STATE_REJECTED, reason)

    def _finish_pending(self, command_id: str, state: command_pb2.DeliveryState, reason: str = "") -> bool:
        """Finishes a command without running it. Returns False if it is no longer pending."""
        result = build_result(command_id, state, self._clock.wall_us(), reason)
        was_pending = self._finish(EntryState.PENDING, result)
        if was_pending and state == command_pb2.DELIVERY_STATE_REJECTED:
            values = {"command": command_id}
            self._reporter.events.emit("command_refused", reason, values, WARNING)
        return was_pending

    def _finish(self, expected_state: EntryState, result: nodelink_pb2.CommandResult) -> bool:
        """Records a result and calls `finished`. Returns False if the command is not in `expected_state`."""
        result.traceparent = result.traceparent or self._traces.get(result.command_id, "")
        if not self.ledger.finish(expected_state, result):
            return False
        self._traces.pop(result.command_id, None)
        state = command_pb2.DeliveryState.Name(result.state).removeprefix("DELIVERY_STATE_")
        error = result.error_message
        self._log.info("command_finished", command=result.command_id, state=state, error=error)
        self.finished(result.command_id)
        return True
