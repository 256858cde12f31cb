"""Accepts commands, runs them in order, and makes sure that each has exactly one result.

It decides which commands are accepted or refused, and what happens to commands that a restart interrupted.

The controller repeats nothing over a link that lives. So a command or a cancel that cannot be recorded waits in memory.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass

from souverix.agent.v1 import nodelink_pb2
from souverix.node.clock import US_PER_S, timestamp, wait_for_any
from souverix.node.errors import (
    CommandRefused,
    DiskUnwritable,
    StateUnavailable,
    StepFailed,
    UpdateFailed,
)
from souverix.node.logs import EventLog
from souverix.node.storage.ledger import INTERRUPTED, MAX_OPEN, Entry, EntryState, Ledger, outcome
from souverix.node.work.actions import Handler, Workers, handler_of
from souverix.node.work.applier import Output
from souverix.node.work.local_events import WARNING
from souverix.telemetry.context import parse
from souverix.telemetry.port import OFF, Telemetry
from souverix.trust.documents import document_to_struct
from souverix.v1 import command_pb2

MAX_COMMAND_ID_BYTES = 200
"""Longest command id accepted. Ids are digests, so they are short; the limit also bounds the size of the ledger."""

LAST_VALID_SECOND = 253_402_300_799
"""The end of the year 9999, the last valid second of a protobuf Timestamp."""

STOP_GRACE_S = 5.0
"""How long the agent waits for the running command when it stops. Updates of components can take minutes. They continue
after the restart, and the command gets its result then."""

STORAGE_RETRY_S = 2.0
"""Pause before the next write to the ledger after the disk refused one."""


@dataclass(frozen=True, slots=True)
class _Arrival:
    """A command as it has arrived. Times are microseconds since 1970 by the agent's clock."""

    frame: nodelink_pb2.CommandFrame
    receive_us: int
    #: None: the frame has no valid times.
    expire_us: int | None


@dataclass(eq=False)
class Commands:
    """One node's commands. `finished` is called with the id of each command whose result is ready to be sent."""

    ledger: Ledger
    workers: Workers
    finished: Callable[[str], None]
    telemetry: Telemetry = OFF

    def __post_init__(self) -> None:
        #: The traceparent of each waiting command. Lost at a restart; a repeat of the command brings it again.
        self._traces: dict[str, str] = {}
        #: What the ledger has not taken yet: commands in the order of arrival, and the ids of cancelled ones.
        self._unrecorded: dict[str, _Arrival] = {}
        self._cancels: set[str] = set()
        self._reporter = self.workers.applier.reporter
        self._clock = self._reporter.clock
        self._node = self._reporter.identity.node
        self._log = EventLog(self._node)
        self._wake = asyncio.Event()

    def recover(self) -> None:
        """Decide what happens to the commands that the last stop interrupted. Call once, before `run`.

        It is unknown whether such a command took effect. So an at-most-once command has failed, and others run again.
        Raises StateUnavailable.
        """
        for entry in self.ledger.begun():
            if not entry.at_most_once:
                self.ledger.requeue(entry.command_id)
                self._log.info("command_requeued", command=entry.command_id)
                continue
            failed = command_pb2.DELIVERY_STATE_FAILED
            result = outcome(entry.command_id, failed, self._clock.wall_us(), INTERRUPTED)
            self.ledger.finish(EntryState.BEGUN, result)
            self._log.warning("command_interrupted", command=entry.command_id)

    def receive(self, frame: nodelink_pb2.CommandFrame, delay_s: float = 0.0) -> None:
        """Record a new command, or answer a repeated one from the ledger.

        `delay_s` is the time that the frame was under way. It counts, or a relay could outlast the expiry. Raises
        StateUnavailable if the command can be neither recorded nor kept. The agent must then leave the stream.
        """
        command_id = frame.command_id
        if not command_id or len(command_id.encode()) > MAX_COMMAND_ID_BYTES:
            self._log.warning("command_id_invalid", length=len(command_id))
            return
        if self.ledger.knows(command_id):
            self._log.info("command_duplicate", command=command_id, attempt=frame.attempt)
            if self.ledger.result(command_id) is not None:
                self.finished(command_id)
            return
        now_us, expire_us = self._clock.wall_us(), None
        times = (frame.send_time.seconds, frame.expire_time.seconds)
        if 0 < min(times) <= max(times) <= LAST_VALID_SECOND:
            left_us = frame.expire_time.ToMicroseconds() - frame.send_time.ToMicroseconds()
            expire_us = now_us + left_us - round(delay_s * US_PER_S)
        self._unrecorded.setdefault(command_id, _Arrival(frame, now_us, expire_us))
        self._wake.set()
        if cause := self._record_arrivals():
            self._log.error("command_write_failed", command=command_id, cause=cause)
        if len(self._unrecorded) > MAX_OPEN:
            self._unrecorded.popitem()
            raise StateUnavailable(f"{MAX_OPEN} commands cannot be recorded: {cause}")

    def cancel(self, command_id: str) -> None:
        """Cancel a command if it still waits. Otherwise its result tells what happened.

        Raises StateUnavailable. No command begins then before the cancel is recorded.
        """
        if command_id in self._unrecorded or self.ledger.knows(command_id):
            self._cancels.add(command_id)
            self._wake.set()
            self._record_cancels()

    async def run(self, stop: asyncio.Event) -> None:
        """Run commands in the order of arrival until `stop` is set. A running command may finish first.

        They run one at a time, except those that can take days.
        """
        async with asyncio.TaskGroup() as long_running:
            while not stop.is_set():
                self._wake.clear()
                pause_s: float | None = None
                try:
                    if self._record_arrivals():
                        pause_s = STORAGE_RETRY_S
                    self._record_cancels()
                    entry = self.ledger.next_pending()
                    if entry is not None:
                        await self._execute(entry, stop, long_running)
                        continue
                except StateUnavailable as error:
                    self._log.error("ledger_unavailable", cause=error)
                    pause_s = STORAGE_RETRY_S
                await wait_for_any(stop, self._wake, timeout_s=pause_s)

    async def _execute(
        self, entry: Entry, stop: asyncio.Event, long_running: asyncio.TaskGroup
    ) -> None:
        if self._clock.wall_us() >= entry.expire_us:
            self._end(entry.command_id, command_pb2.DELIVERY_STATE_EXPIRED)
            return
        try:
            handler = handler_of(entry.action)
            handler.check(entry.action)
        except CommandRefused as refusal:
            self._end(entry.command_id, command_pb2.DELIVERY_STATE_REJECTED, str(refusal))
            return
        if not self.ledger.begin(entry.command_id):
            return
        if handler.is_long:
            long_running.create_task(self._perform(handler, entry, stop))
        else:
            await self._perform(handler, entry, stop)

    async def _perform(self, handler: Handler, entry: Entry, stop: asyncio.Event) -> None:
        """Runs a command that was recorded as begun, and records its result."""
        attributes = {
            "souverix.command.id": entry.command_id,
            "souverix.node": self._node,
        }
        parent = self._traces.get(entry.command_id, "")
        with self.telemetry.span(
            "command.run", kind="CONSUMER", parent=parent, attributes=attributes
        ) as span:
            result = outcome(entry.command_id, command_pb2.DELIVERY_STATE_SUCCEEDED, 0)
            try:
                output = await self._output_of(handler, entry, stop)
                if output is None:
                    return
                result.output.CopyFrom(document_to_struct(output))
            except CommandRefused as refusal:
                result.state = command_pb2.DELIVERY_STATE_REJECTED
                result.error_message = str(refusal)
            except (StateUnavailable, StepFailed, UpdateFailed) as failure:
                span.failed(type(failure).__name__)
                result.state = command_pb2.DELIVERY_STATE_FAILED
                result.error_message = str(failure)
            result.time.CopyFrom(timestamp(self._clock.wall_us()))
            result.traceparent = span.context
            await self._store_result(result, stop)

    async def _output_of(
        self, handler: Handler, entry: Entry, stop: asyncio.Event
    ) -> Output | None:
        """Runs a command. None: the agent stops, and the command takes too long to wait for its end."""
        work = asyncio.create_task(handler.run(self.workers, entry.action, entry.receive_us))
        stopped = asyncio.create_task(stop.wait())
        try:
            await asyncio.wait((work, stopped), return_when=asyncio.FIRST_COMPLETED)
            await asyncio.wait((work,), timeout=STOP_GRACE_S)
            return await work if work.done() else None
        finally:
            stopped.cancel()
            work.cancel()

    async def _store_result(self, result: nodelink_pb2.CommandResult, stop: asyncio.Event) -> None:
        """Record the result of a command that ran, before any other runs. Retries while the disk refuses."""
        while True:
            try:
                self._finish(EntryState.BEGUN, result)
                return
            except StateUnavailable as error:
                self._log.error("result_write_failed", command=result.command_id, cause=error)
            if stop.is_set():
                return
            await asyncio.sleep(STORAGE_RETRY_S)

    def _record_arrivals(self) -> str:
        """Records the commands that wait in memory, in order. Returns why some are left; empty if none is."""
        now_us = self._clock.wall_us()
        try:
            for command_id, arrival in list(self._unrecorded.items()):
                self._record(arrival, now_us)
                del self._unrecorded[command_id]
        except DiskUnwritable as error:
            self._unrecorded = {
                command_id: arrival
                for command_id, arrival in self._unrecorded.items()
                if (arrival.expire_us or 0) > now_us
            }
            return str(error)
        return ""

    def _record(self, arrival: _Arrival, now_us: int) -> None:
        """Records a command as waiting or as rejected. Raises DiskUnwritable, also if the ledger is full."""
        frame = arrival.frame
        if self.ledger.knows(frame.command_id):
            return
        self.ledger.purge(now_us)
        if not self.ledger.has_room(now_us):
            raise DiskUnwritable("the ledger is full of commands that have not expired")
        if frame.traceparent and len(self._traces) < MAX_OPEN:
            self._traces[frame.command_id] = parse(frame.traceparent)
        if arrival.expire_us is None:
            self._reject(frame, now_us, "a command needs a send_time and an expire_time")
        elif self.ledger.open_commands() >= MAX_OPEN:
            self._reject(frame, now_us, f"{MAX_OPEN} commands wait already; issue it later")
        else:
            self.ledger.record(frame, arrival.receive_us, arrival.expire_us)
            self._log.info("command_accepted", command=frame.command_id, attempt=frame.attempt)

    def _record_cancels(self) -> None:
        """Cancels the recorded commands for which this was asked. Raises StateUnavailable."""
        for command_id in self._cancels - self._unrecorded.keys():
            granted = self._end(command_id, command_pb2.DELIVERY_STATE_CANCELLED)
            self._cancels.remove(command_id)
            self._log.info("cancel_requested", command=command_id, granted=granted)

    def _reject(self, frame: nodelink_pb2.CommandFrame, now_us: int, reason: str) -> None:
        self.ledger.record(frame, now_us, now_us)
        self._end(frame.command_id, command_pb2.DELIVERY_STATE_REJECTED, reason)

    def _end(self, command_id: str, state: command_pb2.DeliveryState, reason: str = "") -> bool:
        """Ends a command that has not run. Returns False if it no longer waits."""
        result = outcome(command_id, state, self._clock.wall_us(), reason)
        ended = self._finish(EntryState.PENDING, result)
        if ended and state == command_pb2.DELIVERY_STATE_REJECTED:
            values = {"command": command_id}
            self._reporter.events.emit("command_refused", reason, values, WARNING)
        return ended

    def _finish(self, before: EntryState, result: nodelink_pb2.CommandResult) -> bool:
        """Records a result and announces it. Returns False if the command is not in the state `before`."""
        result.traceparent = result.traceparent or self._traces.get(result.command_id, "")
        if not self.ledger.finish(before, result):
            return False
        self._traces.pop(result.command_id, None)
        state = command_pb2.DeliveryState.Name(result.state).removeprefix("DELIVERY_STATE_")
        error = result.error_message
        self._log.info("command_finished", command=result.command_id, state=state, error=error)
        self.finished(result.command_id)
        return True
