"""Archives and prunes a log. The product would wait for thousands of commits and for weeks."""

import sys
from unittest import mock

from controller.eventlog.archive.archived_log import ArchivedLog
from controller.eventlog.port import Leadership
from controller.replica.pruning_worker import PruningJob, run_job
from controller.replica.retention import ArchivePruner
from tests.fleet import theft
from tests.fleet.fleet import Controller
from tests.fleet.released_data.full.federation import Federation


def archive_log(federation: Federation, controller: Controller, *, prunes: bool) -> None:
    """Moves the commits in a controller's store to one segment, and optionally prunes it as if it had expired."""
    replica = theft.replica_of(controller)
    log = replica.log
    assert isinstance(log, ArchivedLog)

    async def run_worker(_module: str, stdin: bytes) -> int:
        return run_job(PruningJob.from_json(stdin))

    async def archive() -> None:
        segment = await log.archive_next()
        assert segment is not None
        await log.trim(Leadership(replica.journal().fencing_token), segment)
        pruner = ArchivePruner(replica, log, replica.config.history)
        while prunes and await pruner.prune_next(sys.maxsize):
            pass

    commit_count = replica.state.next_offset - log.archived_to - 1
    with (
        mock.patch("controller.eventlog.archive.archived_log.SEGMENT_COMMITS", commit_count),
        mock.patch.multiple("controller.replica.retention", SEGMENTS_PER_JOB=1, run_module=run_worker),
    ):
        federation.fleet.clock.run(archive())
