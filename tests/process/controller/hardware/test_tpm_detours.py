"""Attempts to bypass TPM bindings and the hardware key requirement, and TPM nodes during CA rotation."""

import hashlib
from collections.abc import AsyncIterator
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock

import pytest

from controller.features.attention.checks.enrollments import TPM_CLEARED
from controller.features.enrollment import join, tpms
from controller.features.rotation.stragglers import PhaseRequirements, StragglerSearch
from controller.fleet.trust import read_domain_trust
from federation.events.aspects import ATTESTATION, LINK_STATE, NODE_SPEC, TRUST_CHAIN
from souverix.agent.v1 import nodelink_pb2, relay_pb2
from souverix.trust.certificates import compute_certificate_key_hash
from souverix.trust.identity import Kind
from souverix.trust.keys import new_tls_key
from souverix.v1 import attestation_pb2, connectivity_pb2, domain_pb2, node_pb2
from souverix.v1.supply_chain_pb2 import KEY_STORAGE_UNPROVED_TPM
from tests.support.builders.components import running_app
from tests.unit.controller.agent_controllers import agent_signing_key
from tests.unit.controller.enrollment_harness import DOMAIN, RELAY, create_enrollment_files
from tests.unit.controller.features.enrollment.tpm_machines import TpmSite, expect_rpc_status, run_tpm_site
from tests.unit.controller.nodelink.scripted_links import sign_report_batch
from tools.lab.waiting import until


@pytest.fixture
async def site(tmp_path: Path, new_tpm: Any, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[TpmSite]:
    monkeypatch.setattr(join, "FAILURES_BURST", 100)  # All machines have one address.
    async with run_tpm_site(create_enrollment_files(tmp_path, heartbeat_interval_s=60), new_tpm) as running:
        yield running


async def test_reports_buffered_at_a_relay_by_an_earlier_clone_are_rejected(site: TpmSite) -> None:
    node = await site.enroll_without_tpm()
    node.agent_key, copied = agent_signing_key("n1"), node.own
    await site.list(node, "n1")
    assert not await node.enroll()
    assert not await node.link()
    behind = connectivity_pb2.LinkState(relay="relay-1")
    await site.zone.replica.journal().submit(
        lambda p: p.write(DOMAIN, "nodes/n1", LINK_STATE, behind, principal="user:test")
    )
    batch = sign_report_batch(
        "n1", "s1", nodelink_pb2.Report(sequence=1, actual_state={"components": running_app("v1")})
    )
    for own, taken in ((None, 0), (copied, 0), (node.own, 1)):
        if own is not None:
            batch.tls_key_hash = compute_certificate_key_hash(own.leaf)
        await site.relay.send(buffered_reports=relay_pb2.BufferedReports(node="n1", source="s1", batch=batch))
        assert (await site.relay.receive_kind("buffered_reports")).sequence == taken


async def test_known_name_or_relay_token_cannot_bypass_the_hardware_key_requirement(site: TpmSite) -> None:
    old, new, key = await site.enroll_without_tpm(), await site.machine("n1"), new_tls_key()
    assert not await old.link()
    await site.require_hardware_keys()
    await site.stub.ResetAgentKey(node_pb2.ResetAgentKeyRequest(name="nodes/n1", reason="lost"))
    for kind in (Kind.NODE, Kind.RELAY):
        new.own = site.issue_manually(kind, "n1")
        assert "requires hardware keys" in await new.link()
    old.own = await old.recover(new_tls_key())
    assert not await old.link()

    reply = await site.zone.enroll(await site.zone.token(RELAY, node="n2"), "n2", key)
    new.node, new.own = "n2", site.credentials(key, reply.issued)
    assert NODE_SPEC.require(site.state, DOMAIN, "nodes/n2").kind == node_pb2.NODE_KIND_RELAY
    assert not await new.link()


async def test_every_key_change_raises_an_attention_item(site: TpmSite) -> None:
    node = await site.bound()
    before = node.keys
    await node.make_keys()
    node.keys = replace(before, attestation=node.keys.attestation)
    assert not await node.enroll()
    assert node.items() == [TPM_CLEARED]
    node.agent_key = node.agent_key.generate()
    for _ in range(2):
        await node.make_keys()
        assert not await node.enroll()
        assert node.items() == [TPM_CLEARED]


async def test_cloned_tpm_cannot_clear_its_finding_with_new_keys(site: TpmSite) -> None:
    node = await site.bound()
    key = hashlib.sha256(site.binding().attestation_key).digest()
    found = attestation_pb2.NodeAttestation(public_key=key, tpm={"counter_regression": {}})
    await site.zone.replica.journal().submit(
        lambda p: p.write(DOMAIN, "nodes/n1", ATTESTATION, found, principal="user:test")
    )
    twin = (await site.stub.GetNode(node_pb2.GetNodeRequest(name="nodes/n1"))).node
    assert twin.trust.key_storage == KEY_STORAGE_UNPROVED_TPM
    await node.make_keys()
    assert "counters went backwards" in await node.enroll()
    await node.approve()
    assert not await node.enroll()


async def test_manufacturer_trusted_by_a_child_domain_is_not_trusted_outside_it(site: TpmSite) -> None:
    spec = domain_pb2.DomainSpec(parent=DOMAIN, kind="DOMAIN_KIND_EDGE_ZONE")
    await site.stub.CreateDomain(domain_pb2.CreateDomainRequest(domain_id="hall", spec=spec))
    node = await site.enroll_without_tpm()
    assert not await node.link()
    await site.list(node, "n1", domain="hall")
    await site.trust(node, "hall")
    await site.require_hardware_keys()
    assert "requires hardware keys" in await node.enroll(await site.zone.token(node="n1"))


async def test_rotation_identifies_tpm_enrollments_by_node_name(site: TpmSite, monkeypatch: pytest.MonkeyPatch) -> None:
    node, unseen = await site.bound(), await site.machine()
    await site.list(unseen, "n2")
    assert not await unseen.enroll()
    await until(lambda: TRUST_CHAIN.read(site.state, DOMAIN, "nodes/n1"))
    demand = PhaseRequirements(await until(lambda: read_domain_trust(site.state, DOMAIN)))
    monkeypatch.setitem(vars(demand), "outgoing_keys", {compute_certificate_key_hash(node.own.ca_chain[0])})
    others = MagicMock(recovery_window=timedelta(days=1))
    search = StragglerSearch(site.zone.replica, others, others, others, others)
    found = [entry.straggler.principal async for entry in search._check_nodes(demand)]  # noqa: SLF001
    assert found == ["node:n1", "node:n2"]


async def test_closed_enrollment_creates_listed_nodes_at_a_limited_rate_and_none_by_token(
    tmp_path: Path, new_tpm: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tpms, "CHANGES_BURST", 1)
    monkeypatch.setattr(tpms, "ISSUES_PER_S", 1e-5)
    federation = create_enrollment_files(tmp_path, heartbeat_interval_s=60)
    async with run_tpm_site(federation, new_tpm) as site:
        await site.stub.CreateNode(
            node_pb2.CreateNodeRequest(domain=DOMAIN, node_id="relay-1", spec={"kind": "NODE_KIND_RELAY"})
        )
    config = federation.config_path(DOMAIN)
    config.write_text(config.read_text().replace('"open"', '"known"'))
    async with run_tpm_site(federation, new_tpm) as site:
        node, other = await site.bound(), await site.machine("n2")
        assert not await node.enroll()
        await node.make_keys()
        await expect_rpc_status(node.enroll(), "too many enrollments from this TPM")
        assert "is not registered" in await other.enroll(await site.zone.token())
