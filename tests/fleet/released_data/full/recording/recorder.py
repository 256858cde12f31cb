"""Records a release's full archive with the running build."""

import json
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import pytest

from tests.fleet.released_data.full.answers import Schema, collect_answers
from tests.fleet.released_data.full.archive import ANSWERS_FILE, SCHEMA_FILE, pack, unpack
from tests.fleet.released_data.full.federation import Federation, simulate
from tests.fleet.released_data.full.real_etcd import real_etcd
from tests.fleet.released_data.full.recording import core, etcd_logs, incidents, supply, unfinished
from tools.lab.swtpm import Swtpm


def record(archive: Path) -> None:
    """Records a federation, adds the answers that this build gives after reopening it, and creates `archive`."""
    with tempfile.TemporaryDirectory() as temporary:
        scratch = Path(temporary)
        recorded, reopened, draft = scratch / "federation", scratch / "reopened", scratch / archive.name
        with Swtpm() as tpm, _run(recorded) as (federation, etcd_endpoint):
            for step in list_steps(tpm, etcd_endpoint):
                step(federation)
            federation.save()
        schema = Schema.serialize_current()
        (recorded / SCHEMA_FILE).write_bytes(schema)

        pack(recorded, draft)
        unpack(draft, reopened)
        with _run(reopened) as (federation, etcd_endpoint):
            federation.load(etcd_endpoint)
            hosts = [*federation.list_controllers("sqlite"), *federation.list_controllers("etcd")]
            answers = {host: collect_answers(federation, host, Schema(schema)) for host in hosts}
        (recorded / ANSWERS_FILE).write_text(json.dumps(answers))
        pack(recorded, archive)


@contextmanager
def _run(directory: Path) -> Iterator[tuple[Federation, str]]:
    """Yields a federation without running hosts, and the endpoint of its external etcd."""
    directory.mkdir(exist_ok=True)
    with (
        pytest.MonkeyPatch.context() as patch,
        real_etcd(directory, directory.parent, patch) as etcd,
        simulate(directory, patch) as federation,
    ):
        yield federation, etcd.endpoint


def list_steps(tpm: Swtpm, etcd_endpoint: str) -> list[Callable[[Federation], None]]:
    return [
        core.install,
        core.connect_external_systems,
        core.declare_resources,
        core.report_gauges,
        core.run_commands,
        core.complete_rollouts,
        core.change_keys,
        supply.publish_artifacts,
        supply.download_a_delta,
        supply.attest_a_node,
        partial(supply.enroll_with_a_tpm, tpm=tpm),
        incidents.add_outpost,
        incidents.mistreat_agents,
        incidents.fork_a_log,
        incidents.restore_a_zone,
        incidents.skew_a_clock_and_reuse_a_name,
        incidents.diverge_and_retire,
        incidents.move_a_zone,
        incidents.steal_a_zone,
        incidents.interrupt_an_import,
        incidents.revoke_during_a_recovery,
        partial(etcd_logs.install, etcd_endpoint=etcd_endpoint),
        unfinished.open_a_conflict,
        unfinished.archive_history,
        unfinished.queue_commands,
        unfinished.build_backlogs,
        unfinished.start_rollouts,
        unfinished.write_files_in_transit,
        unfinished.begin_installations,
        unfinished.issue_a_user_offline,
    ]
