"""DryRunService: receives a sequence of writes, and limits the memory that their dry run may use."""

import asyncio
from collections.abc import AsyncIterator, Iterator, Sequence
from typing import Final
from weakref import WeakValueDictionary

from controller.auth.caller import Caller
from controller.features.dry_runs.dry_run import DryRun
from controller.rpc.calls import validate_request
from controller.rpc.host import Host
from controller.rpc.services import ServicePart
from federation.errors import InvalidWrite
from souverix.v1.dry_run_pb2 import PlannedOutcome, PlannedWrite, PlanWritesRequest, PlanWritesResponse

#: Maximum memory for the requests, events and outcomes of one dry run. It suffices for about 70,000 new nodes.
MAX_DRY_RUN_BYTES: Final = 256 * 1024 * 1024

#: The approximate memory that a request, event or outcome needs besides its content.
ITEM_OVERHEAD_BYTES: Final = 512

#: A user's further dry runs wait. The limit is per user, so that a viewer cannot hold up a pipeline.
MAX_DRY_RUNS_PER_USER: Final = 2

#: A response is sent once it has this size. With one more outcome, it stays below the message size limit.
RESPONSE_BYTES: Final = 512 * 1024


class DryRunService(ServicePart):
    """Implements PlanWrites."""

    def __init__(self, host: Host) -> None:
        super().__init__(host.replica)
        self._host = host
        self._slots: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()

    async def plan_writes(
        self, requests: AsyncIterator[PlanWritesRequest], caller: Caller
    ) -> AsyncIterator[PlanWritesResponse]:
        """Yields the outcome of each write. Raises `InvalidWrite` if the dry run is too large."""
        async with self._slots.setdefault(caller.principal, asyncio.Semaphore(MAX_DRY_RUNS_PER_USER)):
            # The dry run keeps the permissions that it starts with, so the client must not set its pace.
            for response in _group_outcomes(await self._run(requests, caller)):
                yield response

    async def _run(self, requests: AsyncIterator[PlanWritesRequest], caller: Caller) -> list[PlannedOutcome]:
        writes: list[PlannedWrite] = []
        size_bytes = 0
        async for request in requests:
            validate_request(request)
            size_bytes += request.ByteSize() + len(request.writes) * ITEM_OVERHEAD_BYTES
            _check_size(size_bytes)
            writes += request.writes
        dry_run, outcomes = DryRun(self._host, caller), []
        for write in writes:
            await asyncio.sleep(0)
            outcome, events = await dry_run.run(write)
            outcomes.append(outcome)
            size_bytes += outcome.ByteSize() + sum(len(event.raw) + ITEM_OVERHEAD_BYTES for event in events)
            _check_size(size_bytes)
        return outcomes


def _check_size(size_bytes: int) -> None:
    if size_bytes > MAX_DRY_RUN_BYTES:
        raise InvalidWrite(
            f"the dry run needs more than {MAX_DRY_RUN_BYTES // 1024**2} MiB",
            next_step="apply the changes in several parts",
        )


def _group_outcomes(outcomes: Sequence[PlannedOutcome]) -> Iterator[PlanWritesResponse]:
    response, size_bytes = PlanWritesResponse(), 0
    for outcome in outcomes:
        if size_bytes >= RESPONSE_BYTES:
            yield response
            response, size_bytes = PlanWritesResponse(), 0
        response.outcomes.append(outcome)
        size_bytes += outcome.ByteSize() + ITEM_OVERHEAD_BYTES
    yield response
