"""A wipe stops the updater service and deletes keys behind symbolic links."""

import asyncio
import json
import shutil
import signal
from dataclasses import asdict
from pathlib import Path

import pytest

from souverix.agent.v1 import join_pb2
from souverix.node.settings import Settings
from souverix.node.updates.component import Component
from souverix.node.updates.declaration import WIPE_FILE, ApplicationSettings, ComponentSettings, UpdaterServiceSettings
from souverix.node.updates.installation import Installation, ReleaseSetups
from souverix.node.work.wiping import StoredWipeOrder, wipe
from souverix.trust.certificates import to_der
from souverix.trust.identity import Kind
from tests.support.builders.certificates import CertificateTree
from tests.support.fakes.memory_controller import ROOT
from tests.unit.node.updates.templated_node import Host, config_json
from tools.lab.waiting import until


async def test_wipe_stops_updates_and_deletes_symlinked_keys(tmp_path: Path, certificate_tree: CertificateTree) -> None:
    held = certificate_tree.leaf(ROOT, Kind.NODE, "edge-7")
    leaf = held.read().leaf
    keys, state_dir = tmp_path / "keys", tmp_path / "state"
    component = state_dir / "components/gateway"
    component.mkdir(parents=True)
    keys.write_bytes(held.certificate.read_bytes())
    link = tmp_path / "identity.pem"
    link.symlink_to(keys)
    (component / "running").write_text("a-call")
    updater = await asyncio.create_subprocess_exec("sleep", "600", env={"SOUVERIX_RUN": "a-call"})
    order = StoredWipeOrder(
        domain=ROOT,
        enrollment=(),
        roots="",
        certificate=str(link),
        key=str(link),
        confirmation=join_pb2.ConfirmWipeRequest(certificate=to_der(leaf)).SerializeToString().hex(),
    )
    (state_dir / WIPE_FILE).write_text(json.dumps(asdict(order)))
    stop = asyncio.Event()
    allowed = ApplicationSettings(updaters=("files",), directory=str(tmp_path / "added"))
    Installation("web", UpdaterServiceSettings(applications=allowed)).write(ReleaseSetups())
    wiping = asyncio.create_task(wipe(Settings(state_dir=str(state_dir), applications=allowed), stop))
    try:
        await until(lambda: [path.name for path in state_dir.iterdir()] == [WIPE_FILE])
        assert not keys.exists()
        assert await updater.wait() == -signal.SIGKILL
        await until(lambda: not (allowed.list_added() or (tmp_path / "added/web").exists()))
    finally:
        stop.set()
        await wiping
        if updater.returncode is None:
            updater.kill()


@pytest.fixture
def gateway(tmp_path: Path) -> ComponentSettings:
    """A component in `tmp_path/app` with a rendered file, a `config.json`, and an unmanaged file `mime.types`."""
    host = Host(tmp_path)
    host.update(host.packed("2"), config=config_json(port=host.secret("sesame")))
    (host.etc / "mime.types").touch()
    return ComponentSettings(updater="files", environment={"DIRECTORY": str(tmp_path / "app")})


def list_config_files(path: Path) -> set[str]:
    return {file.name for file in (*path.glob("app/config/*"), *path.glob("app/config.json"))}


async def test_agent_wipes_configuration_files(tmp_path: Path, gateway: ComponentSettings) -> None:
    (state_dir := tmp_path / "state").mkdir()
    shutil.move(tmp_path / "components", state_dir)
    identity = str(tmp_path / "identity.pem")
    order = StoredWipeOrder(domain=ROOT, enrollment=(), roots="", certificate=identity, key=identity, confirmation="")
    (state_dir / WIPE_FILE).write_text(json.dumps(asdict(order)))
    stop = asyncio.Event()
    wiping = asyncio.create_task(wipe(Settings(state_dir=str(state_dir), components={"app": gateway}), stop))
    await until(lambda: not (state_dir / "components").exists())
    stop.set()
    await wiping
    assert list_config_files(tmp_path) == {"mime.types"}


@pytest.mark.parametrize("is_wiped", [True, False])
def test_updater_service_deletes_configuration_files_only_in_a_wipe(
    tmp_path: Path, gateway: ComponentSettings, *, is_wiped: bool
) -> None:
    (state_dir := tmp_path / "state").mkdir()
    if is_wiped:
        (state_dir / WIPE_FILE).touch()
    Component("app", gateway, state_dir, tmp_path)
    assert list_config_files(tmp_path) == ({"mime.types"} if is_wiped else {"mime.types", "app.conf", "config.json"})
