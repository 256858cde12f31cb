"""The conditions under which an existing domain gets a controller, including writes in the same commit."""

from collections.abc import Sequence
from functools import partial
from typing import Any

import pytest

from controller.fleet.awaiting_domains import require_joined
from controller.fleet.node_flags import compute_flags
from controller.replica.children import build_child_declaration
from controller.replica.declared_children import check_can_attach, is_declared_child, write_attachment
from federation.errors import WrongState
from federation.events import aspects
from federation.events.identifiers import Key
from federation.state.table import Aspects, ColdSubjects
from federation.writes.domains import DomainDeclaration, declare_domain, retire_domain
from federation.writes.proposal import FULL_BYTES, Proposal
from souverix.v1 import authority_pb2, domain_pb2
from tests.support.fakes.memory_controller import ROOT, MemoryController, root_controller

LEVEL = authority_pb2.AUTHORITY_LEVEL_LOCAL

#: Records that put the zone to use.
USES: dict[str, tuple[Key, dict[str, Any]]] = {
    "secret": (Key("rack", "secrets/app.1", aspects.SECRETS_ADDED), {"subject": "policies/app"}),
    "secret in an ancestor": (
        Key(ROOT, "secrets/app.1", aspects.SECRETS_ADDED),
        {"subject": "policies/app", "values": [{"key": "rack/1"}]},
    ),
    "certificate": (Key(ROOT, "enrollments/n1", aspects.ENROLLMENT), {"certificate": b"issued"}),
    "agent key": (Key("rack", "nodes/n1", aspects.AGENT_KEY), {"public_key": b"key"}),
    "tpm": (Key("rack", "nodes/n1", aspects.TPM_BINDING), {"endorsement_key": "key"}),
}


class EvictedNodes(ColdSubjects):
    """Evicts the rack's nodes, and records which of them are loaded again."""

    def __init__(self, root: MemoryController) -> None:
        table = root.state.table
        self.loaded: list[str] = []
        self._nodes = {node: table.peek("rack", node) for node in root.state.iter_subjects("rack", "nodes")}
        table.attach(self)
        for node, values in self._nodes.items():
            assert table.evict("rack", node, compute_flags("rack", values))

    def load(self, domain: str, subject: str) -> Aspects:
        self.loaded.append(subject)
        return self._nodes[subject]

    def peek(self, domain: str, subjects: Sequence[str]) -> dict[str, Aspects]:
        return {subject: self.load(domain, subject) for subject in subjects}


@pytest.fixture
def root() -> MemoryController:
    """A root with the domains zone and rack, which have no controller. The rack has three declared nodes."""
    root = root_controller()
    root.declare("zone", ROOT)
    root.declare("rack", "zone")

    def declare_nodes(proposal: Proposal) -> None:
        for number in range(3):
            placement = aspects.PLACEMENT.message(domain="rack", epoch=1)
            proposal.write("rack", f"nodes/n{number}", aspects.PLACEMENT, placement, principal="user:test")

    root.submit(declare_nodes)
    return root


def write_use(use: str, proposal: Proposal) -> None:
    key, fields = USES[use]
    proposal.write(*key, key.aspect.message(**fields), principal="user:test")


def attach(proposal: Proposal) -> None:
    child = build_child_declaration("zone", proposal.state.authority.records[ROOT], bytes(32), LEVEL, "joined")
    write_attachment(partial(proposal.write, principal="user:test"), proposal, child, ())


@pytest.mark.parametrize("use", USES)
def test_a_use_is_found_among_evicted_nodes(root: MemoryController, use: str) -> None:
    root.submit(partial(write_use, use))
    store = EvictedNodes(root)

    with pytest.raises(WrongState, match="cannot get its own controller"):
        root.submit(attach)

    assert set(store.loaded) <= {"nodes/n1"}


def test_nodes_that_were_only_declared_are_not_read(root: MemoryController) -> None:
    store = EvictedNodes(root)

    check_can_attach(root.state, "zone", "zone-control", LEVEL)

    assert not store.loaded


@pytest.mark.parametrize("use", USES)
def test_a_use_earlier_in_the_same_commit_is_found(root: MemoryController, use: str) -> None:
    EvictedNodes(root)

    def use_and_attach(proposal: Proposal) -> None:
        write_use(use, proposal)
        attach(proposal)

    with pytest.raises(WrongState, match="cannot get its own controller"):
        root.submit(use_and_attach)


def test_a_deletion_earlier_in_the_same_commit_is_found(root: MemoryController) -> None:
    def delete(proposal: Proposal) -> None:
        proposal.write("rack", "domains/rack", aspects.EXISTENCE, aspects.EXISTENCE.message(), principal="user:test")
        assert not is_declared_child(proposal, "rack", "zone")

    root.submit(delete)


def test_subdomains_are_transferred_in_a_commit_that_is_almost_full(root: MemoryController) -> None:
    def fill_and_attach(proposal: Proposal) -> None:
        proposal.size = FULL_BYTES - 1
        attach(proposal)

    root.submit(fill_and_attach)

    assert root.state.authority.records["rack"].master_of_record == "zone-control"


def test_a_retired_domain_no_longer_awaits_its_controller(root: MemoryController) -> None:
    site = DomainDeclaration("site", domain_pb2.DomainSpec(parent=ROOT), root.name, LEVEL, awaits_controller=True)
    root.submit(lambda p: declare_domain(partial(p.write, principal="user:test"), site, (1,), p.wall_ms))
    retirement = authority_pb2.Retirement(domain="site")
    root.submit(lambda p: retire_domain(partial(p.write, principal="user:test"), p.state, retirement))

    require_joined(root.state.authority, "site", "set a secret")
