"""A release's full archive has every event type, kind of file and List RPC of that release."""

from pathlib import Path

from controller.config.file import load_config
from controller.eventlog.port import MAX_COMMIT_BYTES
from controller.replica.configured_log import open_log
from souverix.internal.v1 import event_pb2
from tests.fleet.fleet import Controller
from tests.fleet.released_data.full.answers import Schema
from tests.fleet.released_data.full.archive import (
    ANSWERS_FILE,
    MANIFEST_FILE,
    SCHEMA_FILE,
    get_archive_path,
    read_entries,
    read_file,
    read_json,
)
from tests.fleet.released_data.full.federation import Federation
from tests.fleet.released_data.full.stored_kinds import FILES, assert_kinds_match

MAX_ARCHIVE_BYTES = 4_000_000


async def read_event_types(controller: Controller) -> set[str]:
    """Returns the types of the events in a stopped controller's log, including its archive."""
    types: set[str] = set()
    async with open_log(load_config(controller.settings_file)) as log:
        await log.open(bytes(16))
        offset = 0
        while commits := await log.read(offset, MAX_COMMIT_BYTES):
            offset = commits[-1][0] + 1
            batches = (batch for _, commit in commits for batch in event_pb2.Commit.FromString(commit).batches)
            types.update(event_pb2.Event.FromString(event).WhichOneof("body") for b in batches for event in b.events)
    return types


def test_the_logs_have_every_event_type(federation: Federation, archive: Path) -> None:
    types: set[str] = set()
    for host in federation.list_controllers("sqlite"):
        types |= federation.fleet.clock.run(read_event_types(federation[host]))

    assert Schema(read_file(archive, SCHEMA_FILE)).event_types - types == set()


def test_the_archive_was_recorded_by_its_release(archive: Path) -> None:
    assert archive == get_archive_path(read_json(archive, MANIFEST_FILE)["version"])


def test_the_archive_has_every_kind_of_file_and_no_other(archive: Path) -> None:
    files = {name: entry.content for name, entry in read_entries(archive).items() if entry.content is not None}

    assert_kinds_match(FILES, files)
    assert {content[:7] for name, content in files.items() if name.endswith(".segment")} == {b"SVXSEG1", b"SVXSEG2"}
    assert archive.stat().st_size <= MAX_ARCHIVE_BYTES


def test_every_list_rpc_has_returned_something(archive: Path) -> None:
    answered = {
        call.split()[0]
        for answers in read_json(archive, ANSWERS_FILE).values()
        for call, answer in answers.items()
        if "catalog" in answer or any(isinstance(value, list) for value in answer.values())
    }

    # A controller keeps its list of reconnects only in memory.
    assert answered == Schema(read_file(archive, SCHEMA_FILE)).list_methods.keys() - {"ListReconnects"}
