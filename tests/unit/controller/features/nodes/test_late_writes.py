import asyncio
from functools import partial
from pathlib import Path

from controller.pki.signing import Ed25519Signer
from federation.events.aspects import NODE_SPEC
from federation.events.codec import ASPECTS
from federation.events.identifiers import Key
from federation.state.state import FederationState
from federation.writes.domains import DomainDeclaration, declare_domain
from federation.writes.placement import move_node
from souverix.internal.v1 import records_pb2
from souverix.trust.keys import Ed25519Verifier
from souverix.v1 import authority_pb2, domain_pb2, node_pb2
from tests.support.fakes.memory_controller import ROOT, MemoryController
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import replicate_log, serve_root
from tools.lab.waiting import DEADLINE_S

NODE = "nodes/n1"


async def declare_zone(root: Controller) -> MemoryController:
    """Declares a child zone of the root, with an in-memory controller."""
    zone = MemoryController("edge-a1-control", "edge-a1", Ed25519Signer.generate())
    zone.state = FederationState(zone.name, Ed25519Verifier(), bytes.fromhex(root.config.trust.root_public_key))
    declaration = DomainDeclaration(
        domain="edge-a1",
        spec=domain_pb2.DomainSpec(parent=ROOT),
        master_of_record=zone.name,
        level=authority_pb2.AUTHORITY_LEVEL_LOCAL,
        controller=zone.name,
        public_key=zone.signer.public_key,
    )
    await root.replica.journal().submit(
        lambda p: declare_domain(
            partial(p.write, principal="user:test"), declaration, p.state.authority.get_term(ROOT), p.wall_ms
        )
    )
    for commit in await root.replica.read_commits(0, 1 << 20):
        for batch in commit.batches:
            zone.receive("global-control", batch)
    return zone


async def test_late_write_from_a_disconnected_zone_is_copied_once_and_audited(tmp_path: Path) -> None:
    async with serve_root(tmp_path / "root") as root:
        zone = await declare_zone(root)
        zone.declare("hall", "edge-a1")
        zone.submit(
            lambda p: [
                p.write("edge-a1", NODE, ASPECTS[aspect], body, principal="user:alice")
                for aspect, body in (
                    ("existence", records_pb2.Existence(exists=True)),
                    ("placement", records_pb2.Placement(domain="edge-a1", epoch=1)),
                    ("node_spec", node_pb2.NodeSpec(region="north")),
                )
            ]
        )
        await replicate_log(zone, root)
        await root.replica.journal().submit(lambda p: move_node(p, NODE, "edge-a1", "hall", principal="user:alice"))
        zone.submit(
            lambda p: p.write("edge-a1", NODE, NODE_SPEC, node_pb2.NodeSpec(region="late"), principal="user:bob")
        )

        with root.replica.changes.subscribe() as changes:
            await replicate_log(zone, root)
            async with asyncio.timeout(DEADLINE_S):
                async for applied in changes.commits():
                    if any(key == Key("hall", NODE, NODE_SPEC) for key in applied.keys):
                        break

        [carried] = root.replica.state.siblings(Key("hall", NODE, NODE_SPEC))
        assert carried.body().region == "late"
        assert carried.principal == "user:bob"
        actions = [item.write.body().action for item in root.replica.state.audits]
        assert actions.count("node.late_writes_copied") == 1
