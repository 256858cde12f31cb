"""A region's CA key is imported into SoftHSM and rotated there."""

import asyncio
from pathlib import Path

import pytest

from controller.fleet.attention.signals import CaKeySignal
from souverix.pkcs11.keys import Pkcs11Key
from tests.support.processes.softhsm import SoftHsm
from tests.unit.controller.features.rotation.rotation_tree import REGION, ZONE, run_rotation_tree
from tools.lab.rotation import FINISH, SWITCH
from tools.lab.waiting import until


async def test_key_is_imported_and_rotation_waits_for_the_hsm(
    hsm: SoftHsm, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("controller.features.rotation.reconciler.KEY_RETRY_S", 0.5)
    async with run_rotation_tree(tmp_path / "tree", monkeypatch) as tree:
        before, settings = tree.credentials(REGION).ca_chain, tree.federation.config_path(REGION)
        await tree.stop(REGION)
        setting = f'[ca]\nkey = "{hsm.uri("region")}"'
        settings.write_text(settings.read_text().replace("[ca]", setting))
        await tree.start(REGION)
        host = tree.hosts[REGION]
        issuer, store = host.issuer, host.replica.keys.store
        assert issuer is not None

        def signals() -> str:
            return str(list(host.signals.read(CaKeySignal)))

        def stored() -> list[bytes]:
            return [entry for name, entry in store.shared.entries.items() if "authority" in name]

        await until(lambda: "ca-key.pem still contains a CA key" in signals(), "the move")
        assert issuer.uses_pkcs11
        assert issuer.current_ca().certificates == before

        with hsm.removed():
            await asyncio.to_thread(tree.operator.start, REGION)
            await until(lambda: "a CA rotation is blocked" in str(issuer.key_problems), "the problem")
            assert len(stored()) == 1
        for step in (SWITCH, FINISH):
            await asyncio.to_thread(tree.operator.advance, REGION, step)
            assert not any(b"PRIVATE KEY" in entry for entry in stored())

        key: object = issuer.current_ca().key
        assert isinstance(key, Pkcs11Key)
        assert key.uri.label.startswith("region@")
        assert key.public_key() != before[0].public_key()
        assert tree.credentials(ZONE).ca_chain[1].public_key() == key.public_key()
