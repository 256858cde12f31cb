"""Archive segments are copied to a directory or to S3 before a child process prunes them."""

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import httpx
import obstore
import pytest
from obstore.store import from_url

from controller.config.history import HistorySection
from controller.scheduling.steady_clock import wall_clock_ms
from tests.support.processes.starter import free_port
from tests.unit.controller.replica.archive_steps import DAY_MS, archive_pruner, few_at_once, fill_archive
from tests.unit.controller.replica.compacting_replica import CompactingReplica, leader, small_segments
from tools.lab.waiting import DEADLINE_S

__all__ = ["few_at_once", "leader", "small_segments"]

#: Connection attempts while the service starts. With backoff, they take a minute.
STARTING_TRIES = 8


@pytest.fixture
def s3(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """An S3 service with an empty bucket. Returns a URL within the bucket."""
    port = free_port()
    address = f"http://127.0.0.1:{port}"
    command = [str(Path(sys.executable).with_name("moto_server")), "--port", str(port)]
    with (tmp_path / "s3.log").open("wb") as output:
        process = subprocess.Popen(command, stdout=output, stderr=output)
    try:
        transport = httpx.HTTPTransport(retries=STARTING_TRIES)
        with httpx.Client(transport=transport, timeout=DEADLINE_S) as client:
            assert client.put(f"{address}/archive").is_success
        for name, value in {
            "AWS_ACCESS_KEY_ID": "test",
            "AWS_SECRET_ACCESS_KEY": "test",
            "AWS_REGION": "us-east-1",
            "AWS_ENDPOINT_URL": address,
            "AWS_ALLOW_HTTP": "true",
        }.items():
            monkeypatch.setenv(name, value)
        yield "s3://archive/region-a"
    finally:
        process.terminate()
        process.wait()


@pytest.mark.parametrize("kind", ["directory", "s3"])
async def test_complete_segments_are_copied_before_anything_is_removed(
    leader: CompactingReplica, kind: str, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    before = await fill_archive(leader, 150)
    place = str(tmp_path / "copies") if kind == "directory" else request.getfixturevalue("s3")
    files = {path.name: path.read_bytes() for path in leader.log.directory.path.iterdir()}
    retained = archive_pruner(leader, HistorySection(copies=place))
    await retained.copy_all()
    assert await retained.prune_next(wall_clock_ms() + 31 * DAY_MS)
    await retained.copy_all()

    store = from_url(place if "://" in place else Path(place).as_uri())
    stored = [stored["path"] for batch in obstore.list(store) for stored in batch]
    assert sorted(stored) == sorted(files)
    for name in stored:
        assert bytes(obstore.get(store, name).bytes()) == files[name]
    assert len(before) <= len(files)
