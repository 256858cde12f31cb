"""A wipe stops the updater service and deletes keys behind symbolic links."""

from __future__ import annotations

import asyncio
import json
import signal
from dataclasses import asdict
from pathlib import Path

from souverix.agent.v1 import join_pb2
from souverix.node.settings import Settings
from souverix.node.updates.declaration import WIPE_FILE, ApplicationSettings, UpdaterServiceSettings
from souverix.node.updates.installation import Installation, ReleaseSetups
from souverix.node.work.wiping import StoredWipeOrder, wipe
from souverix.trust.certificates import to_der
from souverix.trust.identity import Kind
from tests.support.builders.certificates import CertificateTree
from tests.support.fakes.memory_controller import ROOT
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
