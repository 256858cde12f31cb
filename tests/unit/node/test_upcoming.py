"""A node prefetches one upcoming version, and only while no active update needs the link."""

import asyncio
from pathlib import Path

from souverix.agent.v1 import action_pb2
from souverix.node.updates.declaration import ComponentSettings
from souverix.node.updates.records import Target
from souverix.node.work.components import Components
from souverix.node.work.prefetch import Prefetcher
from souverix.payloads.files import payload_file_name
from tools.lab.waiting import until


def digest(version: int) -> str:
    return f"sha256:{version:064x}"


def frame(version: int) -> action_pb2.ResolvedConfig:
    part = action_pb2.ResolvedComponent(target_version=str(version), payload_digest=digest(version))
    return action_pb2.ResolvedConfig(components={"app": part})


async def test_update_preempts_prefetch_and_only_one_upcoming_version_is_retained(tmp_path: Path) -> None:
    components = Components(tmp_path, {"app": ComponentSettings(updater="files")})
    directory, stop, arrived = components.payload_directory("app"), asyncio.Event(), asyncio.Event()
    directory.mkdir(parents=True)
    running: list[str] = []

    async def fetch(wanted: str, into: Path) -> None:
        assert not running
        running.append(wanted)
        try:
            await arrived.wait()
            (into / payload_file_name(wanted)).touch()
        finally:
            running.clear()

    def held() -> set[int]:
        return {int(file.name, 16) for file in directory.iterdir()}

    change: asyncio.Task[object] | None = None
    upcoming = Prefetcher(components, fetch, lambda: bool(change and not change.done()))
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(upcoming.run(stop))
        upcoming.receive(frame(2))
        await until(lambda: running == [digest(2)])
        change = tasks.create_task(upcoming.fetch_now(digest(1), directory))
        await until(lambda: running == [digest(1)])
        components.set_target("app", Target(version="1", payload=digest(1)))
        arrived.set()
        await until(lambda: held() == {1, 2})
        components.remove_old_payloads("app", components.target("app"))
        assert held() == {1, 2}
        upcoming.receive(frame(3))
        await until(lambda: held() == {1, 3})
        stop.set()
