from __future__ import annotations

import asyncio
import json
import signal
from dataclasses import asdict
from pathlib import Path

import pytest

from souverix.agent.v1 import join_pb2
from souverix.node.errors import StateDirUnusable
from souverix.node.settings import Settings
from souverix.node.updates.declaration import WIPE_FILE, ApplicationSettings, Declared
from souverix.node.updates.installation import Installation, Setups
from souverix.node.work.wiping import Order, is_ordered, wipe
from souverix.trust.certificates import to_der
from souverix.trust.identity import Kind
from tests.certificates import CertificateTree
from tests.federation_fixture import ROOT
from tools.lab.waiting import until


@pytest.mark.parametrize("is_confirmed", [True, False])
async def test_an_order_is_not_carried_out_again_or_on_a_machine_that_was_enrolled_anew(
    tmp_path: Path, certificate_tree: CertificateTree, is_confirmed: bool
) -> None:
    old = certificate_tree.leaf(ROOT, Kind.NODE, "edge-7").read().leaf
    new = certificate_tree.leaf(ROOT, Kind.NODE, "edge-8")
    confirmation = join_pb2.ConfirmWipeRequest(certificate=to_der(old))
    order = Order(
        domain=ROOT,
        enrollment=(),
        roots="",
        certificate="/missing" if is_confirmed else str(new.certificate),
        key=str(new.key),
        confirmation=confirmation.SerializeToString().hex(),
        is_confirmed=is_confirmed,
    )
    assert not is_ordered(tmp_path)
    (tmp_path / WIPE_FILE).write_text(json.dumps(asdict(order)))
    assert is_ordered(tmp_path)
    with pytest.raises(StateDirUnusable, match="was to wipe itself"):
        await wipe(Settings(state_dir=str(tmp_path)), asyncio.Event())
    assert new.read().leaf


@pytest.mark.usefixtures("outside")
async def test_a_wipe_ends_updates_and_deletes_keys_behind_links(
    tmp_path: Path, certificate_tree: CertificateTree
) -> None:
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
    order = Order(
        domain=ROOT,
        enrollment=(),
        roots="",
        certificate=str(link),
        key=str(link),
        confirmation=join_pb2.ConfirmWipeRequest(certificate=to_der(leaf))
        .SerializeToString()
        .hex(),
    )
    (state_dir / WIPE_FILE).write_text(json.dumps(asdict(order)))
    stop = asyncio.Event()
    allowed = ApplicationSettings(updaters=("files",), directory=str(tmp_path / "added"))
    Installation("web", Declared(applications=allowed)).write(Setups())
    wiping = asyncio.create_task(
        wipe(Settings(state_dir=str(state_dir), applications=allowed), stop)
    )
    try:
        await until(lambda: [each.name for each in state_dir.iterdir()] == [WIPE_FILE])
        assert not keys.exists()
        assert await updater.wait() == -signal.SIGKILL
        await until(lambda: not (allowed.added() or (tmp_path / "added/web").exists()))
    finally:
        stop.set()
        await wiping
        if updater.returncode is None:
            updater.kill()
