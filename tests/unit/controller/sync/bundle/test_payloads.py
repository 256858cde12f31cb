"""Tests that an export contains the payloads that the recipient's nodes need, plus any that are requested."""

from pathlib import Path
from typing import Any

import pytest

from controller.sync.bundle.payloads import collect_payload_digests, select_payloads
from controller.sync.bundle.required_content import find_required_content
from federation.errors import NotFound
from federation.events.codec import ASPECTS
from federation.events.identifiers import Key
from souverix.internal.v1 import records_pb2
from souverix.payloads.files import PayloadStore
from souverix.payloads.transfers import Payloads
from souverix.v1 import artifact_pb2, node_pb2, policy_pb2
from tests.support.builders.components import app
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.harness import Controller
from tests.unit.controller.unlinked_federation import run_unlinked_federation
from tools.lab.policies import write_policy

pytestmark = pytest.mark.federation

ZONE = "edge-a1"
EXISTS = records_pb2.Existence(exists=True)


def digest(number: int) -> str:
    return f"sha256:{number:064x}"


async def write(controller: Controller, domain: str, subject: str, **aspects: Any) -> None:
    for aspect, body in {"existence": EXISTS, **aspects}.items():
        await controller.write(Key(domain, subject, ASPECTS[aspect]), body)


async def test_versions_of_policies_and_of_nodes_in_the_subtree_are_needed(tmp_path: Path) -> None:
    async with run_unlinked_federation(tmp_path) as federation:
        root = await federation.start_root()
        await federation.start_below(root, "edge-a1-control", ZONE)
        for number, component in enumerate(("gateway", "gateway", "app", "app")):
            spec = artifact_pb2.ArtifactSpec(component=component, version=f"{number}.0", digest=digest(number))
            await write(root, ROOT, f"artifacts/{number}", artifact=spec)
        for_all = policy_pb2.PolicySpec(components={"gateway": node_pb2.ComponentSpec(target_version="0.0")})
        await root.submit(lambda p: write_policy(p, ROOT, "all", for_all, principal="user:a"))
        for domain, version in ((ZONE, "2.0"), (ROOT, "3.0")):
            await write(
                root,
                domain,
                f"nodes/pump-{domain}",
                placement=records_pb2.Placement(domain=domain, epoch=1),
                desired_state=node_pb2.DesiredState(components=app(version)),
            )
        assert collect_payload_digests(await find_required_content(root.replica.state, ZONE)) == {digest(0), digest(2)}


async def test_selection_handles_requested_excluded_and_missing_payloads(tmp_path: Path) -> None:
    payloads = Payloads(PayloadStore(tmp_path, 2**40), None)
    (tmp_path / "kept").mkdir()
    for number in range(3):
        (tmp_path / "kept" / digest(number)[7:]).write_bytes(b"content")
    found = await select_payloads(payloads, {digest(0), digest(1), digest(9)}, [digest(2)], [digest(1)])
    assert [payload.digest for payload in found.included] == [digest(0), digest(2)]
    assert found.size_bytes == 14
    assert [payload.digest for payload in found.missing] == [digest(9)]
    with pytest.raises(NotFound):
        await select_payloads(payloads, (), [digest(9)], ())
