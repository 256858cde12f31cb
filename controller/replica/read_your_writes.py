"""Provides read-your-writes consistency for forwarded writes, by waiting until their events are applied locally."""

import asyncio
from collections.abc import Iterator, Mapping

from google.protobuf import descriptor_pool, message_factory
from google.protobuf.message import Message

from controller.readmodel.changes import Changes
from federation.events.identifiers import LANES, Lane, Origin, StreamId
from federation.state.applied import AppliedCommit
from federation.state.state import FederationState
from souverix.v1 import receipt_pb2

#: Maximum time to wait for the events. They normally arrive within tens of milliseconds of the receipt. A longer delay
#: means that the link has failed or has a large backlog, and the response should not be held up any further.
MAX_WAIT_S = 5.0


class WriteArrivalWaiter:
    """Waits for forwarded writes to replicate back to this replica."""

    def __init__(self, state: FederationState, changes: Changes) -> None:
        self._state = state
        self._changes = changes

    async def wait_for_write(self, method: str, response: bytes, remaining_s: float | None) -> bytes:
        """Waits until a forwarded write's events are applied locally, then returns its serialized response.

        On timeout, the receipts in the response are marked `arrival_pending`. `remaining_s` is the time left until the
        caller's deadline.
        """
        reply = _response_type(method).FromString(response)
        receipts = [receipt for receipt in _iter_receipts(reply) if receipt.positions]
        if not receipts:
            return response
        # Reserve 10% of the remaining time for delivering the response.
        timeout_s = MAX_WAIT_S if remaining_s is None else min(MAX_WAIT_S, remaining_s * 0.9)
        if await self.wait_for_receipts(receipts, timeout_s):
            return response
        for receipt in receipts:
            receipt.arrival_pending = True
        encoded: bytes = reply.SerializeToString()
        return encoded

    async def wait_for_receipts(self, receipts: list[receipt_pb2.WriteReceipt], timeout_s: float) -> bool:
        """Waits until the positions in `receipts` are applied locally. Returns False on timeout."""
        positions = _find_highest_sequences(receipts)
        if self._are_applied(positions):
            return True
        arrival_event = asyncio.Event()

        def on_applied(_: AppliedCommit) -> None:
            if self._are_applied(positions):
                arrival_event.set()

        with self._changes.listen(on_applied):
            try:
                async with asyncio.timeout(timeout_s):
                    await arrival_event.wait()
            except TimeoutError:
                return False
        return True

    def _are_applied(self, positions: Mapping[StreamId, int]) -> bool:
        streams = self._state.streams
        return all(stream in streams and streams[stream].applied >= sequence for stream, sequence in positions.items())


def _response_type(method: str) -> type[Message]:
    service, _, name = method.lstrip("/").rpartition("/")
    descriptor = descriptor_pool.Default().FindServiceByName(service).FindMethodByName(name)
    response_class: type[Message] = message_factory.GetMessageClass(descriptor.output_type)
    return response_class


def _iter_receipts(reply: Message) -> Iterator[receipt_pb2.WriteReceipt]:
    """Yields the receipt of a write, or the receipts of a batch's items."""
    fields = reply.DESCRIPTOR.fields_by_name
    if "receipt" in fields:
        yield reply.receipt  # type: ignore[attr-defined]
    if "results" in fields:
        for result in reply.results:  # type: ignore[attr-defined]
            yield result.receipt


def _find_highest_sequences(receipts: list[receipt_pb2.WriteReceipt]) -> dict[StreamId, int]:
    """Returns the highest sequence number of each stream in `receipts`."""
    highest_sequences: dict[StreamId, int] = {}
    for receipt in receipts:
        origin = Origin(receipt.controller, receipt.incarnation)
        for position in receipt.positions:
            if position.lane in LANES:
                stream = StreamId(position.domain, origin, Lane(position.lane))
                highest_sequences[stream] = max(highest_sequences.get(stream, 0), position.sequence)
    return highest_sequences
