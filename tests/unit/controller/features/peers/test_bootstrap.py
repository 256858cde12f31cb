"""Tests that a controller writes its initial records once, and not again after a restart."""

from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from controller.app import run_replica
from controller.config.file import load_config
from controller.config.sections import AccessSection
from federation.events.aspects import DOMAIN_SPEC
from federation.events.identifiers import Lane
from souverix.trust.certificates import fingerprint, parse_pem
from souverix.v1 import audit_pb2, domain_pb2
from tests.unit.controller.linked_federation import run_controller_tree
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan, Setup
from tools.lab.waiting import until


def records(place: Any, action: str) -> list[Any]:
    every = [item.write.body() for item in place.replica.state.audits]
    return [record for record in every if record.action == action]


def is_reported(place: Any, action: str, times: int) -> bool:
    return len(records(place, action)) >= times


async def test_the_genesis_is_written_once(tmp_path: Path) -> None:
    async with run_controller_tree(tmp_path) as tree:
        root = tree.add("global")
        await root.start()
        state = root.replica.state
        assert state.authority.get_path("global") == ("global",)
        spec = root.body("global", "domains/global", DOMAIN_SPEC)
        assert spec.conflict_strategy == domain_pb2.CONFLICT_STRATEGY_LAST_WRITE_WINS
        control = {s: h.received for s, h in state.streams.items() if s.lane is Lane.CONTROL}

        await root.stop()
        await root.start()
        await root.create_policy("global", "p")
        state = root.replica.state
        again = {s: h.received for s, h in state.streams.items() if s.lane is Lane.CONTROL}
        [written] = [s for s in again if s.domain == "global"]
        # A new policy is four records: existence, spec, revision and history.
        assert again == {**control, written: control[written] + 4}
        assert not records(root, "superseded.write")


@pytest.mark.parametrize("mode", ["off", "enforce"])
async def test_rbac_and_ca_configuration_is_audited(tmp_path: Path, mode: str) -> None:
    """Disabled RBAC is audited in each leadership term, and the trusted CAs are audited once."""
    plans = [DomainPlan("global", kind="global", level="global", log="sqlite")]
    federation = LocalFederation(tmp_path, plans, setup=Setup.OFFLINE_CA)
    federation.lay_out()
    config = replace(load_config(federation.config_path("global")), access=AccessSection(mode))
    for leaderships in (1, 2):
        async with run_replica(config) as replica:
            place, expected = SimpleNamespace(replica=replica), 0 if mode == "enforce" else leaderships
            authorities = partial(records, place, "certificate_authority.published")
            await until(authorities, "the CA")
            is_audited = partial(is_reported, place, "access.not_enforced", expected)
            await until(is_audited, "word of each leadership")
            warnings, stated = records(place, "access.not_enforced"), authorities()
        assert len(warnings) == expected
        [ca] = stated
        assert (ca.resource, ca.principal, ca.source) == (
            "domains/global",
            "controller:global-control",
            "configuration",
        )
        known = federation.certificates.authority_file("global").read_bytes()
        assert ca.details["fingerprints"] == fingerprint(parse_pem(known)[0])
        for record in warnings:
            assert (record.principal, record.resource) == ("controller:global-control", "domains/global")
            assert record.source == "configuration"
            assert record.outcome == audit_pb2.AUDIT_OUTCOME_OBSERVED
            assert "RBAC is disabled" in record.message
