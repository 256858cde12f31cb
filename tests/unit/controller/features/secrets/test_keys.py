"""Tests the distribution of secret encryption keys as the domain tree changes."""

import sqlite3
from collections.abc import AsyncIterator
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey

from controller.features.secrets.reconciler import SecretKeyReconciler
from controller.fleet.replacement import write_replacement
from controller.fleet.secret_keys import count_exclusions, get_current_secret_key, published_key, wrapped_key
from controller.pki.domain_keys import DomainKeys
from controller.pki.key_store import KeyStore
from controller.pki.secret_delivery import SecretDelivery
from controller.pki.signing import Ed25519Signer
from controller.replica.journal import RebuildRequired
from federation.events.aspects import STREAM_REVOKED
from federation.events.identifiers import Key
from souverix.agent.v1 import action_pb2
from souverix.internal.v1 import records_pb2
from souverix.trust.errors import CertificateRejected
from souverix.trust.secret_messages import check_domain_key, desired_state_digest
from souverix.trust.secret_values import compute_secret_id, decrypt_secrets, encrypt_secret
from souverix.v1 import secret_pb2, signing_key_pb2
from tests.support.builders.certificates import CertificateTree
from tests.support.builders.components import app
from tests.unit.controller.features.moves.moving_zone import call_rpc, move_zone, rpc_error_text, wait_until_in_sync
from tests.unit.controller.harness import PRINCIPAL, Controller
from tests.unit.controller.linked_federation import ControllerTree, run_controller_tree
from tools.lab.waiting import until

pytestmark = pytest.mark.federation

NODE_KEY, VALUE = X25519PrivateKey.generate(), "correct horse"


@pytest.fixture
async def tree(tmp_path: Path) -> AsyncIterator[ControllerTree]:
    async with run_controller_tree(tmp_path) as tree:
        for domain, parent in (("global", ""), ("a", "global"), ("b", "global"), ("zone", "a")):
            tree.add(domain, parent)
        await tree.start()
        await until(lambda: tree["global"].state.authority.get_path("zone"), "the zone at the root")
        yield tree


async def key_of(controller: Controller, domain: str) -> secret_pb2.SecretKey:
    await controller.stub.RequestSecretKey(secret_pb2.RequestSecretKeyRequest(domain=domain), metadata=PRINCIPAL)
    key: secret_pb2.SecretKey = await until(
        lambda: get_current_secret_key(controller.state, domain), f"the key of {domain}"
    )
    return key


def has(controller: Controller, key: secret_pb2.SecretKey) -> bool:
    keys = DomainKeys(controller.replica.keys.store, controller.state, controller.config.controller)
    return keys.find_private_key(key.name) is not None


def secret_for(key: secret_pb2.SecretKey) -> str:
    return encrypt_secret(VALUE, X25519PublicKey.from_public_bytes(key.key.public_key), ("password",), key.name)


def config_sent_to_node(
    controller: Controller, domain: str, text: str, field: str = "password"
) -> action_pb2.ResolvedConfig:
    apply = action_pb2.ResolvedConfig()
    apply.components["db"].document.update({field: text})
    link: Any = SimpleNamespace(domain=domain, encryption_key=NODE_KEY.public_key().public_bytes_raw())
    SecretDelivery(
        controller.replica.keys.store, controller.replica.state, controller.replica.config.controller
    ).add_to(apply, link)
    return apply


def read_as_node(controller: Controller, domain: str, text: str, field: str = "password") -> Any:
    """Returns what a node of a domain reads, or why it does not."""
    apply = config_sent_to_node(controller, domain, text, field)
    if apply.secrets:
        return decrypt_secrets(text, NODE_KEY, (field,), apply.secrets)
    return apply.withheld_secrets[compute_secret_id(text)]


async def test_key_is_created_on_request_and_distributed_only_downstream(tree: ControllerTree) -> None:
    key = await key_of(tree["a"], "a")
    await until(lambda: has(tree["zone"], key))
    await until(lambda: wrapped_key("zone", key.name).read(tree["global"].state))
    assert not tree["global"].replica.keys.store.shared.version, "nobody has asked there"
    await key_of(tree["global"], "b")
    assert [domain for domain in tree.places if has(tree[domain], key)] == ["a", "zone"]
    text = secret_for(key)
    assert read_as_node(tree["zone"], "zone", text) == VALUE
    assert "for another field" in read_as_node(tree["zone"], "zone", text, "banner")
    first, second = (config_sent_to_node(tree["zone"], "zone", text) for _ in range(2))
    assert first != second
    assert desired_state_digest(first) == desired_state_digest(second)


async def test_two_domains_of_one_controller_do_not_share_secrets(tree: ControllerTree) -> None:
    zone = tree["zone"]
    for tenant in ("t1", "t2"):
        await call_rpc(zone, "CreateDomain", domain_id=tenant, spec={"parent": "zone", "kind": "DOMAIN_KIND_TENANT"})
    key, other = await key_of(zone, "t1"), await key_of(zone, "t2")
    text = secret_for(key)
    assert read_as_node(zone, "t1", text) == VALUE
    for domain in ("t2", "zone"):
        assert "is encrypted for domain t1" in read_as_node(zone, domain, text)
    assert "does not have key" in read_as_node(zone, "t2", text.replace("t1/", "t2/"))
    assert "is corrupt" in read_as_node(zone, "t2", text.replace(key.name, other.name))


async def test_revoked_controller_gets_no_new_keys_and_a_late_joiner_gets_all(tree: ControllerTree) -> None:
    root = tree["global"]
    await tree["b"].stop()
    old = await key_of(root, "global")
    await until(lambda: has(tree["zone"], old))
    revocation = signing_key_pb2.RevokeControllerRequest(controller="zone-control", reason="stolen")
    await tree["a"].stub.RevokeController(revocation, metadata=PRINCIPAL)
    await until(lambda: published_key("global").require(root.state).name != old.name)
    new = await key_of(root, "global")
    await tree["b"].start()
    await until(lambda: has(tree["b"], old) and has(tree["b"], new) and has(tree["a"], new))
    assert wrapped_key("zone", new.name).read(root.state) is None


async def test_keys_are_never_wrapped_for_an_unauthenticated_key(
    tree: ControllerTree, monkeypatch: pytest.MonkeyPatch
) -> None:
    root, region = tree["global"], tree["a"]
    forged, key = await key_of(root, "zone"), await key_of(root, "a")
    await until(lambda: has(tree["zone"], key))
    await tree["zone"].stop()
    reconciler = region.host.get(SecretKeyReconciler)

    # With TLS, the zone's own claim is not enough.
    with (  # noqa: PT012
        monkeypatch.context() as patch,
        pytest.raises(CertificateRejected, match="no accompanying certificate"),
    ):
        patch.setattr(region.replica, "credentials", SimpleNamespace(current=SimpleNamespace(roots=())))
        patch.setattr("controller.features.secrets.reconciler.wrapped_key", lambda *_: wrapped_key("zone", "absent"))
        await reconciler.reconcile("zone")

    forged.controller_key = (await key_of(root, "global")).controller_key
    await root.write(published_key("zone"), forged)
    await until(lambda: published_key("zone").read(region.state) == forged)
    assert await reconciler.reconcile("zone") is None
    assert wrapped_key("zone", key.name).require(region.state).controller_key != forged.controller_key


async def test_a_moved_site_keeps_its_own_secrets_and_loses_those_of_its_region(tree: ControllerTree) -> None:
    root = tree["global"]
    keys = {domain: await key_of(root, domain) for domain in tree.places}
    await wait_until_in_sync(root, "zone")
    successor = await move_zone(tree)
    await until(lambda: has(successor, keys["global"]) and has(successor, keys["b"]))
    for domain in ("zone", "b", "global"):
        assert read_as_node(successor, "zone-b", secret_for(keys[domain])) == VALUE
    assert "is encrypted for domain a" in read_as_node(successor, "zone-b", secret_for(keys["a"]))
    assert (await key_of(root, "a")).name != keys["a"].name


async def test_keys_survive_an_authority_transfer(tree: ControllerTree) -> None:
    root, zone = tree["global"], tree["zone"]
    await call_rpc(tree["a"], "TransferAuthority", domain="zone", to_controller="a-control")
    await until(lambda: zone.state.authority.is_master_of_record("a-control", "zone"))
    own, above = await key_of(root, "zone"), await key_of(root, "global")
    await until(lambda: has(zone, above))
    assert not has(tree["a"], own)
    await call_rpc(tree["a"], "TransferAuthority", domain="zone", to_controller="zone-control")
    await until(lambda: root.state.authority.is_master_of_record("zone-control", "zone"))
    assert await key_of(root, "zone") == own


async def test_controller_that_lost_its_seed_gets_upstream_keys_again(tree: ControllerTree) -> None:
    root, region = tree["global"], tree["a"]
    above, lost = await key_of(root, "global"), await key_of(root, "a")
    await until(lambda: has(region, above) and has(tree["zone"], lost))
    await region.stop()
    (region.directory / "keys/shared.json").unlink()
    with closing(sqlite3.connect(region.log_path)) as log, log:
        log.execute("DELETE FROM records")
        log.execute("UPDATE log SET records_total = 0")
    await region.start()
    await until(lambda: published_key("a").require(root.state).name != lost.name, "a new key")
    await until(lambda: has(region, above), "the root's key")
    assert "does not have key" in read_as_node(region, "a", secret_for(lost))
    assert read_as_node(tree["zone"], "zone", secret_for(lost)) == VALUE


async def test_stolen_seed_cannot_decrypt_keys_created_after_a_new_grant(tree: ControllerTree) -> None:
    root, zone = tree["global"], tree["zone"]
    old = [await key_of(root, domain) for domain in ("global", "zone")]
    await until(lambda: has(zone, old[0]))
    stolen: Any = SimpleNamespace(shared=zone.replica.keys.store.shared)
    await zone.stop()
    granted = Ed25519Signer.generate()
    store = KeyStore(zone.directory)
    store.replace(store.shared.with_changes(granted, {}))
    await tree["a"].submit(
        lambda p: write_replacement(
            partial(p.write, principal="user:alice"),
            p,
            "zone",
            granted.public_key,
            None,
            rotation_id="",
            reason="stolen",
        )
    )
    await until(lambda: count_exclusions(root.state, "global"), "the revocation")
    with suppress(RebuildRequired):  # The revocation can arrive during startup.
        await zone.start()
    await until(zone.host.failure.done, "the news of its revocation")
    await zone.stop()
    await zone.start()
    new = [await key_of(root, domain) for domain in ("global", "zone")]
    await until(lambda: all(has(zone, key) for key in (*old, *new)), "all keys")
    thief = DomainKeys(stolen, zone.state, zone.config.controller)
    assert not any(thief.find_private_key(key.name) for key in new)


async def test_revocation_in_a_region_cannot_block_key_creation_at_the_root(tree: ControllerTree) -> None:
    root = tree["global"]
    stream_revocation = records_pb2.StreamRevocation(controller="zone-control", domain="zone", incarnation="f")
    await tree["a"].write(Key("zone", "controllers/zone-control", STREAM_REVOKED), stream_revocation)
    await until(lambda: count_exclusions(root.state, "global"), "the revocation")
    revocation = signing_key_pb2.RevokeControllerRequest(controller="a-control", reason="stolen")
    await root.stub.RevokeController(revocation, metadata=PRINCIPAL)
    assert (await key_of(root, "global")).generation == 2


async def test_secret_that_no_node_could_decrypt_is_rejected(tree: ControllerTree) -> None:
    root = tree["global"]
    for domain in ("t1", "t2"):
        await call_rpc(root, "CreateDomain", domain_id=domain, spec={"parent": "global"})
    values = {"components": app(configuration={"password": secret_for(await key_of(root, "t1"))})}
    writes: dict[str, Any] = {
        "CreatePolicy": {"policy_id": "p", "spec": values},
        "CreateNode": {"node_id": "n", "desired_state": values},
    }
    for method, fields in writes.items():
        assert "is encrypted for domain t1" in await rpc_error_text(root, method, domain="t2", **fields)
        await call_rpc(root, method, domain="t1", **fields)
    await call_rpc(root, "CreatePolicy", domain="global", **writes["CreatePolicy"])


async def test_new_ca_certifies_the_same_key_again(
    tree: ControllerTree, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    region = tree["b"]
    name = (await key_of(region, "b")).name
    for directory in ("first", "second"):
        authorities = CertificateTree(tmp_path / directory, {"global": "", "b": "global"})
        current = authorities.controller("b").read()
        with monkeypatch.context() as patch:
            patch.setattr(region.replica, "credentials", SimpleNamespace(current=current))
            decide = await region.host.get(SecretKeyReconciler).reconcile("b")
            assert callable(decide)
            await region.submit(decide)
            key = published_key("b").require(region.state)
        assert key.name == name
        check_domain_key(key, "b", ("global", "b"), current.roots)
