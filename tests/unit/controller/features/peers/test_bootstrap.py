"""What a controller writes by itself at its start: once, and no more after a restart."""

from __future__ import annotations

import dataclasses
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from controller.app import running
from controller.config.file import load_config
from controller.config.upstream import SyncSection
from controller.pki.signing import Ed25519Signer
from controller.replica.children import children_of
from federation.events.aspects import DOMAIN_SPEC
from federation.events.identifiers import Key, Lane
from federation.writes.domains import DomainDeclaration, declare_domain
from souverix.trust.certificates import fingerprint, parse_pem
from souverix.v1 import audit_pb2, authority_pb2, domain_pb2
from tests.unit.controller.linked_federation import tree_in
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan, Setup
from tools.lab.waiting import until


def records(place: Any, action: str) -> list[Any]:
    every = [item.write.body() for item in place.replica.state.audits]
    return [record for record in every if record.action == action]


def is_told(place: Any, action: str, times: int) -> bool:
    return len(records(place, action)) >= times


async def test_the_genesis_and_the_childrens_domains_are_written_once(tmp_path: Path) -> None:
    async with tree_in(tmp_path) as tree:
        top = tree.add("global")
        tree.add("zone", "global")
        await top.start()
        state = top.replica.state
        await until(lambda: "zone" in state.authority.records, "the child's domain")
        assert state.authority.path_of("global") == ("global",)
        record = state.authority.records["zone"]
        assert (record.parent, record.master_of_record) == ("global", "zone-control")
        assert record.level == authority_pb2.AUTHORITY_LEVEL_LOCAL
        assert record.autonomy.can_operate_isolated
        assert len(records(top, "domain.declared")) == 1
        control = {s: h.received for s, h in state.streams.items() if s.lane is Lane.CONTROL}

        await top.stop()
        await top.start()
        await top.create_policy("global", "p")
        state = top.replica.state
        again = {s: h.received for s, h in state.streams.items() if s.lane is Lane.CONTROL}
        [written] = [s for s in again if s.domain == "global"]
        # A new policy is two facts: that it exists, and what it says.
        assert again == {**control, written: control[written] + 2}
        assert not records(top, "superseded.write")
        assert len(records(top, "domain.declared")) == 1


async def test_a_childs_new_key_is_granted_and_audited(tmp_path: Path) -> None:
    async with tree_in(tmp_path) as tree:
        top = tree.add("global")
        tree.add("zone", "global")
        await top.start()
        await until(lambda: "zone" in top.replica.state.authority.records, "the child's domain")
        await top.stop()

        fresh = Ed25519Signer.generate()
        [child] = top.config.children
        child = dataclasses.replace(child, public_key=fresh.public_key.hex())
        top.config = dataclasses.replace(top.config, children=(child,))
        await top.start()
        keys = top.replica.state.keys
        await until(lambda: keys.knows("zone-control", fresh.key_id), "the new key")
        [granted] = records(top, "key.granted")
        assert granted.details["key_id"] == fresh.key_id
        assert granted.source == "configuration"


@pytest.mark.usefixtures("outside")
@pytest.mark.parametrize("admins", [(), ("user:operator",)])
async def test_what_configuration_says_of_roles_and_authorities_is_on_record(
    tmp_path: Path, admins: tuple[str, ...]
) -> None:
    """With each mastership that nobody is held to a role; once whose certificates are believed, here and below."""
    plans = [
        DomainPlan("global", kind="global", level="global", log="sqlite"),
        DomainPlan("region-a", "global", kind="region", log="sqlite"),
    ]
    federation = LocalFederation(tmp_path, plans, setup=Setup.OFFLINE_CA, admins=admins)
    federation.lay_out()
    for masterships in (1, 2):
        async with running(load_config(federation.config_path("global"))) as replica:
            place, expected = SimpleNamespace(replica=replica), 0 if admins else masterships
            authorities = partial(records, place, "certificate_authority.stated")
            await until(lambda told=authorities: len(told()) >= 2, "both authorities")  # type: ignore[misc]
            told_often = partial(is_told, place, "access.not_enforced", expected)
            await until(told_often, "word of each mastership")
            told, stated = records(place, "access.not_enforced"), authorities()
        assert len(told) == expected
        assert sorted(record.resource for record in stated) == [
            "domains/global",
            "domains/region-a",
        ]
        for domain in ("global", "region-a"):
            [authority] = [each for each in stated if each.resource == f"domains/{domain}"]
            assert (authority.principal, authority.source) == (
                "controller:global-control",
                "configuration",
            )
            known = federation.certificates.authority_file(domain).read_bytes()
            assert authority.details["fingerprints"] == fingerprint(parse_pem(known)[0])
        for record in told:
            assert (record.principal, record.resource) == (
                "controller:global-control",
                "domains/global",
            )
            assert record.source == "configuration"
            assert record.outcome == audit_pb2.AUDIT_OUTCOME_OBSERVED
            assert "no role is asked for" in record.message


async def test_a_child_is_declared_as_it_is_configured(tmp_path: Path) -> None:
    async with tree_in(tmp_path) as tree:
        top = tree.add("global")
        tree.add("zone", "global", master="global-control")
        [child] = top.config.children
        child = dataclasses.replace(
            child,
            kind="air-gap-island",
            level="autonomous",
            display_name="The island",
            conflict_strategy="master-wins",
            sync=SyncSection(mode="periodic", frequency_s=1.5, batch_size=50),
        )
        top.config = dataclasses.replace(top.config, children=(child,))
        await top.start()
        state = top.replica.state
        await until(lambda: "zone" in state.authority.records, "the child's domain")
        record = state.authority.records["zone"]
        assert record.master_of_record == "global-control"
        assert record.level == authority_pb2.AUTHORITY_LEVEL_AUTONOMOUS
        assert record.sync.mode == authority_pb2.SYNC_MODE_PERIODIC
        assert record.sync.frequency.ToMilliseconds() == 1500
        assert record.sync.batch_size == 50
        spec = state.winner(Key("zone", "domains/zone", DOMAIN_SPEC))
        assert spec is not None
        assert spec.body().kind == domain_pb2.DOMAIN_KIND_AIR_GAP_ISLAND
        assert spec.body().display_name == "The island"
        assert spec.body().conflict_strategy == domain_pb2.CONFLICT_STRATEGY_MASTER_WINS
        of_root = state.winner(Key("global", "domains/global", DOMAIN_SPEC))
        assert of_root is not None
        assert of_root.body().conflict_strategy == domain_pb2.CONFLICT_STRATEGY_LAST_WRITE_WINS


async def test_a_configured_child_stays_one_without_its_section(tmp_path: Path) -> None:
    """Also one that an earlier release has declared. One that was removed before the upgrade stays out."""
    async with tree_in(tmp_path) as tree:
        top = tree.add("global")
        for domain in ("new", "kept", "removed"):
            tree.add(domain, "global")
        new, kept, removed = top.config.children
        top.config = dataclasses.replace(top.config, children=())
        await top.start()
        await until(lambda: "global" in top.state.authority.records, "the genesis")
        for child in (kept, removed):
            declaration = DomainDeclaration(
                child.domain,
                domain_pb2.DomainSpec(parent="global"),
                child.controller,
                authority_pb2.AUTHORITY_LEVEL_LOCAL,
                child.controller,
                bytes.fromhex(child.public_key),
            )
            await top.replica.journal().submit(
                lambda p, d=declaration: declare_domain(partial(p.write, principal="x"), d, (1,), 0)  # type: ignore[misc]
            )
        await top.stop()
        without = top.config
        top.config = dataclasses.replace(without, children=(new, kept))
        await top.start()
        expected = {"new-control": "new", "kept-control": "kept"}
        await until(lambda: children_of(without, top.state) == expected, "both children as facts")
