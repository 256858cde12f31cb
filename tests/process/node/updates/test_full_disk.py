"""A release fills the disk and dies during its soak. The disk is a real tmpfs, which also holds the temporary files."""

import errno
import shutil
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from souverix.node.storage.agent_files import AgentFiles
from souverix.node.updates.declaration import ComponentSettings
from souverix.node.updates.reserve import RESERVE_BYTES, DiskReserve
from souverix.node.updates.states import UpdateState
from souverix.node.work.components import Components
from souverix.v1 import node_pb2
from tests.support.small_disk import SmallDisk, can_mount
from tests.unit.node.updates.soaking_node import SOAK_S, Node
from tests.unit.node.updates.templated_node import Host, config_json


@pytest.fixture
def disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[SmallDisk]:
    if not can_mount(tmp_path):
        pytest.skip("needs the permission to mount")
    with SmallDisk(tmp_path / "disk", 3 * RESERVE_BYTES) as disk:
        monkeypatch.setattr("tempfile.tempdir", str(disk.path))
        yield disk


@pytest.fixture
def host(disk: SmallDisk) -> Host:
    host = Host(disk.path)
    host.update(host.packed("2"), config=config_json(port=2))
    host.want(replace(host.packed("3"), config=config_json(port=3), attempt="a", soak_s=SOAK_S))
    host.reach(UpdateState.SOAKING, UpdateState.SUCCEEDED)
    return host


@pytest.mark.parametrize(("outcome", "port"), [(UpdateState.ROLLED_BACK, 2), (UpdateState.SUCCEEDED, 3)])
def test_soak_ends_although_a_log_takes_all_free_space(
    host: Host, disk: SmallDisk, outcome: UpdateState, port: int
) -> None:
    DiskReserve(host.path).refill()
    if outcome is UpdateState.ROLLED_BACK:
        host.kill()

    def fill_and_check() -> bool:
        disk.fill()
        return host.states()[0] is outcome

    host.run_until(fill_and_check, within_s=SOAK_S + 5)
    assert host.files() == {"app.conf": f"port {port}\n"}


@pytest.mark.parametrize("full_directory", ["app", "app/config"])
def test_rollback_succeeds_although_another_file_system_is_full(tmp_path: Path, full_directory: str) -> None:
    if not can_mount(tmp_path):
        pytest.skip("needs the permission to mount")
    host, mount_point = Host(tmp_path), tmp_path / full_directory
    mount_point.rename(content := tmp_path / "content")
    with SmallDisk(mount_point, 3 * RESERVE_BYTES) as disk:
        shutil.copytree(content, mount_point, symlinks=True, dirs_exist_ok=True)
        host.update(host.packed("2"), config=config_json(port=2))
        host.want(replace(host.packed("3"), config=config_json(port=3), attempt="a", soak_s=SOAK_S))
        host.reach(UpdateState.SOAKING, UpdateState.SUCCEEDED)
        host.kill()

        def fill_and_check() -> bool:
            disk.fill()
            return host.states()[0] is UpdateState.ROLLED_BACK

        host.run_until(fill_and_check, within_s=SOAK_S + 5)
        disk.free_space()
        host.run_for(1)
        assert host.files() == {"app.conf": "port 2\n"}
        assert shutil.disk_usage(mount_point).used < RESERVE_BYTES // 8


def test_health_that_cannot_be_recorded_is_unknown(
    host: Host, disk: SmallDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Components, "_is_updater_running", lambda self: True)

    def report_health() -> node_pb2.RuntimeHealth:
        state = node_pb2.ActualState()
        Components(host.path, {"app": ComponentSettings(updater="files")}).describe(state)
        return state.components[0].health

    host.kill()
    disk.fill()
    host.run_for(6)
    assert report_health() == node_pb2.RUNTIME_HEALTH_UNKNOWN

    disk.free_space()
    host.reach(UpdateState.ROLLED_BACK, UpdateState.SUCCEEDED)
    assert report_health() == node_pb2.RUNTIME_HEALTH_OK


def test_heartbeat_that_cannot_be_created_does_not_prevent_a_rollback(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Unlike tmpfs, a file system that allocates inodes on demand needs free space for an empty file."""

    def fail(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    node = Node(tmp_path)
    node.want(node.release("2"))
    node.reach(UpdateState.SOAKING)
    monkeypatch.setattr(AgentFiles, "touch", fail)
    node.kill()
    node.reach(UpdateState.ROLLED_BACK)
