import asyncio
import json
from dataclasses import asdict
from pathlib import Path

import pytest

from souverix.agent.v1 import join_pb2
from souverix.node.errors import StateDirUnusable
from souverix.node.settings import Settings
from souverix.node.updates.declaration import WIPE_FILE
from souverix.node.work.wiping import StoredWipeOrder, has_wipe_order, wipe
from souverix.trust.certificates import to_der
from souverix.trust.identity import Kind
from tests.support.builders.certificates import CertificateTree
from tests.support.fakes.memory_controller import ROOT


@pytest.mark.parametrize("is_confirmed", [True, False])
async def test_wipe_order_is_not_repeated_or_applied_to_a_reenrolled_machine(
    tmp_path: Path, certificate_tree: CertificateTree, is_confirmed: bool
) -> None:
    old = certificate_tree.leaf(ROOT, Kind.NODE, "edge-7").read().leaf
    new = certificate_tree.leaf(ROOT, Kind.NODE, "edge-8")
    confirmation = join_pb2.ConfirmWipeRequest(certificate=to_der(old))
    order = StoredWipeOrder(
        domain=ROOT,
        enrollment=(),
        roots="",
        certificate="/missing" if is_confirmed else str(new.certificate),
        key=str(new.key),
        confirmation=confirmation.SerializeToString().hex(),
        is_confirmed=is_confirmed,
    )
    assert not has_wipe_order(tmp_path)
    (tmp_path / WIPE_FILE).write_text(json.dumps(asdict(order)))
    assert has_wipe_order(tmp_path)
    with pytest.raises(StateDirUnusable, match="received a wipe order"):
        await wipe(Settings(state_dir=str(tmp_path)), asyncio.Event())
    assert new.read().leaf
