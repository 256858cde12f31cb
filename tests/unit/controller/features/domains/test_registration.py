"""Tests that RegisterChild is idempotent, and that a retry never takes over a child or undoes a later change."""

import asyncio
from collections.abc import AsyncIterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from controller.auth.client_identity import published_cas
from controller.config.sections import AccessSection, TlsSection
from controller.features import domains
from controller.fleet.trust import trust_key
from controller.pki.signing import Ed25519Signer
from federation.errors import AlreadyExists, InvalidWrite, NotFound, WrongState
from federation.writes.domains import full_autonomy
from souverix.internal.v1.records_pb2 import CertificateAuthority
from souverix.trust.ca import IssuingCa
from souverix.trust.certificates import to_der
from souverix.v1 import authority_pb2, domain_pb2, signing_key_pb2
from tests.support.builders.certificates import CertificateTree, create_child_ca
from tests.unit.controller.harness import Controller, ScriptedLinks, as_caller, build_controller_config
from tests.unit.controller.linked_federation import ControllerTree, run_controller_tree
from tests.unit.controller.neighbours import run_neighbours
from tools.lab.waiting import until

pytestmark = pytest.mark.federation

KEY, OTHER_KEY = Ed25519Signer.generate(), Ed25519Signer.generate()
ALICE = as_caller()


@pytest.fixture
async def tree(tmp_path: Path) -> AsyncIterator[ControllerTree]:
    """A plaintext root with the regions a and b."""
    async with run_controller_tree(tmp_path) as tree:
        for domain, parent in (("global", ""), ("a", "global"), ("b", "global")):
            tree.add(domain, parent)
        await tree.start()
        yield tree


@pytest.fixture
def pki(tmp_path: Path) -> CertificateTree:
    return CertificateTree(tmp_path / "pki", {"global": "", "zone": "global", "other": "global"})


@pytest.fixture
async def root(tmp_path: Path, pki: CertificateTree) -> AsyncIterator[Controller]:
    """A root with TLS, whose CA is offline."""
    root_key, tls = Ed25519Signer.generate(), TlsSection(str(pki.controller("global").certificate.parent))
    config = build_controller_config(
        "global-control", "global", tmp_path / "root", root_key.public_key, tls=tls, access=AccessSection("off")
    )
    async with Controller(config, Ed25519Signer.generate(), [domains.install], scripted=ScriptedLinks()) as root:
        await root.write_genesis(root_key)
        yield root


async def register(at: Controller, domain: str = "zone", ca: IssuingCa | None = None, **fields: Any) -> Any:
    defaults: dict[str, Any] = {"public_key": KEY.public_key, "ca_certificate": ca and to_der(ca.certificate)}
    request = domain_pb2.RegisterChildRequest(domain_id=domain, **defaults | fields)
    return await at.api.register_child(request, ALICE)


async def replace_ca(at: Controller, domain: str, old: IssuingCa, new: IssuingCa) -> None:
    """Writes the result of a finished CA rotation."""
    record = CertificateAuthority(domain=domain, certificates=[to_der(new.certificate)])
    record.withdrawn.add(certificate=to_der(old.certificate))
    await at.write(trust_key(domain), record)


async def test_concurrent_retries_register_and_audit_once(root: Controller, pki: CertificateTree) -> None:
    ca = pki.authorities["zone"]
    await register(root, ca=ca, validate_only=True)
    assert "zone" not in root.state.authority.records

    first, repeat = await asyncio.gather(register(root, ca=ca), register(root, ca=ca))

    assert first.receipt.positions
    assert not repeat.receipt.positions
    record = repeat.domain.authority.record
    assert (record.parent, record.master_of_record) == ("global", "zone-control")
    assert (record.level, record.autonomy) == (authority_pb2.AUTHORITY_LEVEL_LOCAL, full_autonomy())
    assert root.state.keys.find_domains_of_key("zone-control", KEY.key_id) == {"zone"}
    assert published_cas(root.state, "zone") == [ca.certificate]
    [audit] = root.audited("souverix.v1.DomainService/RegisterChild")
    assert (audit.principal, audit.resource) == ("user:alice", "domains/zone")


async def test_all_settings_are_accepted_and_a_retry_preserves_later_changes(root: Controller) -> None:
    spec = domain_pb2.DomainSpec(
        parent="global",
        display_name="Island",
        kind="DOMAIN_KIND_CLUSTER",
        conflict_strategy="CONFLICT_STRATEGY_MASTER_WINS",
    )
    settings: dict[str, Any] = {
        "controller": "island",
        "level": authority_pb2.AUTHORITY_LEVEL_AUTONOMOUS,
        "master_of_record": "global-control",
        "autonomy": full_autonomy(),
        "sync": authority_pb2.SyncStrategy(mode="SYNC_MODE_PERIODIC", frequency=timedelta(seconds=1.5), batch_size=50),
    }
    settings["autonomy"].can_deploy_versions = False
    created = (await register(root, spec=spec, **settings)).domain
    assert created.spec == spec
    assert {name: getattr(created.authority.record, name) for name in settings} == settings

    new_spec = domain_pb2.DomainSpec(
        parent="global",
        display_name="Tenant",
        kind="DOMAIN_KIND_TENANT",
        conflict_strategy="CONFLICT_STRATEGY_LAST_WRITE_WINS",
    )
    await root.api.update_domain(domain_pb2.UpdateDomainRequest(domain={"name": created.name, "spec": new_spec}), ALICE)
    await root.api.change_authority(
        domain_pb2.ChangeAuthorityRequest(domain="zone", autonomy=full_autonomy(), sync={"batch_size": 7}), ALICE
    )
    await root.api.transfer_authority(domain_pb2.TransferAuthorityRequest(domain="zone", to_controller="island"), ALICE)

    repeated = (await register(root, spec=spec, **settings)).domain
    record = repeated.authority.record
    assert (repeated.spec, record.autonomy) == (new_spec, full_autonomy())
    assert (record.master_of_record, record.sync.batch_size) == ("island", 7)


async def test_a_registered_child_cannot_be_taken_over(root: Controller, pki: CertificateTree) -> None:
    await register(root, ca=pki.authorities["zone"])
    await register(root, "other")
    await root.api.create_domain(domain_pb2.CreateDomainRequest(domain_id="rack", spec={"parent": "global"}), ALICE)
    await root.api.delete_domain(domain_pb2.DeleteDomainRequest(name="domains/rack"), ALICE)
    attempts: list[tuple[dict[str, Any], str]] = [
        ({"public_key": OTHER_KEY.public_key}, "different public key"),
        ({"ca": create_child_ca(pki.authorities["global"], "zone", pki.made_at)}, "different CA"),
        ({"level": "AUTHORITY_LEVEL_REGIONAL"}, "with level local"),
        ({"controller": "intruder"}, "zone has already been used"),
        ({"spec": {"parent": "other"}}, "zone has already been used"),
        ({"domain": "rack"}, "rack has already been used"),
        ({"domain": "new", "controller": "zone-control"}, "already used by another domain"),
    ]
    for fields, message in attempts:
        with pytest.raises(AlreadyExists, match=message):
            await register(root, **fields)


async def test_concurrent_requests_cannot_share_a_controller_id(root: Controller) -> None:
    calls = (register(root, domain, controller="shared") for domain in ("one", "two"))
    _, second = await asyncio.gather(*calls, return_exceptions=True)
    assert isinstance(second, AlreadyExists)
    assert root.state.keys.list_granted_domains("shared") == {"one"}


async def test_invalid_requests_create_nothing(root: Controller, pki: CertificateTree, tmp_path: Path) -> None:
    await register(root, "other", pki.authorities["other"])
    await root.declare("rack")
    foreign = CertificateTree(tmp_path / "foreign", {"global": "", "zone": "global"})
    attempts: list[tuple[dict[str, Any], str]] = [
        ({"public_key": b"short"}, "public_key"),
        ({"public_key": bytes(32)}, "public_key"),  # A point of small order.
        ({"level": "AUTHORITY_LEVEL_GLOBAL"}, "level"),
        ({"master_of_record": "other-control"}, "master_of_record"),
        ({"spec": {"parent": "rack"}}, "has no controller"),
        ({"ca_certificate": b"garbage"}, "is invalid"),
        ({"ca_certificate": to_der(pki.controller("zone").read().leaf)}, "not a CA certificate"),
        ({"ca": pki.authorities["other"]}, "not a CA certificate of zone"),
        ({"ca": foreign.authorities["zone"]}, "active CA of global"),
        ({"ca": create_child_ca(pki.authorities["other"], "zone", pki.made_at)}, "active CA of global"),
    ]
    for fields, message in attempts:
        with pytest.raises(InvalidWrite, match=message):
            await register(root, **fields)
    with pytest.raises(NotFound):
        await register(root, spec={"parent": "unknown"})
    assert "zone" not in root.state.authority.records


async def test_a_missing_ca_is_added_but_a_rotated_ca_is_not_restored(root: Controller, pki: CertificateTree) -> None:
    old, new = pki.authorities["zone"], create_child_ca(pki.authorities["global"], "zone", pki.made_at)
    await register(root)
    await register(root, ca=old)
    assert published_cas(root.state, "zone") == [old.certificate]
    await replace_ca(root, "zone", old, new)
    await register(root, ca=old)
    assert published_cas(root.state, "zone") == [new.certificate]


async def test_only_the_active_ca_of_the_parent_may_issue_a_child_ca(root: Controller, pki: CertificateTree) -> None:
    new = create_child_ca(pki.root, "global", pki.made_at)
    await replace_ca(root, "global", pki.authorities["global"], new)
    with pytest.raises(InvalidWrite, match="active CA of global"):
        await register(root, ca=pki.authorities["zone"])
    assert (await register(root, ca=create_child_ca(new, "zone", pki.made_at))).receipt.positions


async def test_retry_does_not_undo_a_key_change(tree: ControllerTree) -> None:
    root, child = tree["global"], tree["a"]
    prepared = await child.api.prepare_signing_key(signing_key_pb2.PrepareSigningKeyRequest(), ALICE)
    grant = signing_key_pb2.GrantSigningKeyRequest(controller=child.name, public_key=prepared.public_key)
    await root.api.grant_signing_key(grant, ALICE)
    await until(lambda: root.state.keys.is_retired(child.name, "a", child.signer.key_id), "the key change")
    for key in (child.signer.public_key, prepared.public_key):
        assert not (await register(root, "a", public_key=key)).receipt.positions


async def test_retry_does_not_revive_a_revoked_or_retired_child(tree: ControllerTree) -> None:
    root = tree["global"]
    await register(root)
    await register(root, public_key=OTHER_KEY.public_key, replace=True, reason="stolen")
    for replace in (False, True):
        with pytest.raises(WrongState, match="was revoked"):
            await register(root, replace=replace, reason="retry")
    assert not (await register(root, public_key=OTHER_KEY.public_key)).receipt.positions

    await root.api.retire_domain(domain_pb2.RetireDomainRequest(name="domains/zone", reason="closed"), ALICE)
    with pytest.raises(AlreadyExists, match="is retired"):
        await register(root, public_key=OTHER_KEY.public_key)


async def test_the_root_forwards_to_the_parent_unless_the_id_is_taken_elsewhere(tree: ControllerTree) -> None:
    root = tree["global"]
    assert (await register(root, spec={"parent": "a"})).receipt.controller == "a-control"
    assert not (await register(root, spec={"parent": "a"})).receipt.positions
    for parent in ("b", "global"):
        with pytest.raises(AlreadyExists, match="zone has already been used"):
            await register(root, spec={"parent": parent})


async def test_the_default_parent_survives_forwarding(tmp_path: Path) -> None:
    async with run_controller_tree(tmp_path) as tree:
        tree.add("global")
        region = tree.add("region", "global", master="global-control")
        await tree.start()
        reply = await register(region)
        assert (reply.receipt.controller, reply.domain.parent) == ("global-control", "region")


async def test_only_a_domain_admin_of_the_parent_may_register(tmp_path: Path) -> None:
    async with run_neighbours(tmp_path) as fleet:
        for role_in_zone_a, parent, status in (
            ("operator", "zone-a", "PERMISSION_DENIED"),
            ("admin", "zone-b", "PERMISSION_DENIED"),
            ("admin", "", "PERMISSION_DENIED"),
            ("admin", "zone-a", ""),
        ):
            request = domain_pb2.RegisterChildRequest(
                domain_id="cell", spec={"parent": parent}, public_key=KEY.public_key
            )
            answer = await fleet.call(role_in_zone_a, "region", "RegisterChild", request)
            assert answer.rejection.partition(":")[0] == status


async def test_a_declared_domain_keeps_its_settings_when_its_controller_is_registered(
    root: Controller, pki: CertificateTree
) -> None:
    settings = authority_pb2.ControllerSettings(level=authority_pb2.AUTHORITY_LEVEL_REGIONAL, autonomy={})
    spec = domain_pb2.DomainSpec(parent="global", display_name="Declared")
    await root.api.create_domain(
        domain_pb2.CreateDomainRequest(domain_id="zone", spec=spec, controller=settings), ALICE
    )
    with pytest.raises(WrongState, match="declared with level regional"):
        await register(root, level=authority_pb2.AUTHORITY_LEVEL_LOCAL)
    with pytest.raises(WrongState, match="declared with another autonomy"):
        await register(root, autonomy=full_autonomy())

    domain = (await register(root, ca=pki.authorities["zone"], controller="custom")).domain

    record = domain.authority.record
    assert (record.controller, record.master_of_record, record.term) == ("custom", "custom", 2)
    assert (record.level, record.autonomy, domain.spec.display_name) == (settings.level, settings.autonomy, "Declared")
    assert (await register(root, ca=pki.authorities["zone"], controller="custom")).domain.authority == domain.authority
    with pytest.raises(AlreadyExists, match="different public key"):
        await register(root, controller="custom", public_key=OTHER_KEY.public_key)


async def declare(at: Controller, domain: str, **fields: Any) -> None:
    request = domain_pb2.CreateDomainRequest(domain_id=domain, spec={"parent": "global"}, **fields)
    await at.api.create_domain(request, ALICE)


async def test_a_domain_that_awaits_its_controller_reserves_the_controller_id(root: Controller) -> None:
    await declare(root, "zone", controller={})
    await declare(root, "plain")

    for domain in ("other", "plain"):
        with pytest.raises(AlreadyExists, match="controller ID zone-control"):
            await register(root, domain, controller="zone-control")


async def test_a_domain_cannot_await_a_controller_that_could_never_join(root: Controller) -> None:
    await register(root, "other", controller="zone-control")

    with pytest.raises(AlreadyExists, match="controller ID zone-control"):
        await declare(root, "zone", controller={})
    with pytest.raises(InvalidWrite, match="not a valid ID"):
        await declare(root, "z" * 60, controller={})
