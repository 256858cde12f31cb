"""Tests command target resolution and the records that a command creates."""

import pytest

from controller.fleet.commands.issuing import MAX_COMMAND_BYTES, build_command_records, derive_command_id
from controller.fleet.commands.targets import MAX_TARGETS, delivered_domains, delivering_controller, resolve_targets
from federation.errors import DomainOutOfScope, InvalidWrite, NotFound
from federation.events.aspects import EXISTENCE, PLACEMENT
from souverix.internal.v1 import records_pb2
from souverix.v1 import command_pb2
from tests.support.fakes.memory_controller import ROOT, START_MS, MemoryController, child_controller, root_controller


def create(controller: MemoryController, domain: str, *nodes: str, exists: bool = True) -> None:
    def decide(proposal: object) -> None:
        for node in nodes:
            for aspect, body in (
                (EXISTENCE, records_pb2.Existence(exists=exists)),
                (PLACEMENT, records_pb2.Placement(domain=domain, epoch=1)),
            ):
                proposal.write(domain, f"nodes/{node}", aspect, body, principal="user:test")

    controller.submit(decide)


@pytest.fixture
def root() -> MemoryController:
    """global, with the zone edge-a1 of another controller, and a cluster of that zone without one."""
    root = root_controller()
    child_controller(root, "edge-a1-control", "edge-a1")
    root.declare("cluster-1", "edge-a1")
    create(root, ROOT, "n0")
    create(root, "edge-a1", "n1", "n2")
    create(root, "cluster-1", "n3")
    create(root, "edge-a1", "gone", exists=False)
    return root


def nodes(*ids: str) -> command_pb2.Targets:
    return command_pb2.Targets(nodes=ids)


def within(domain: str, *, subtree: bool = False) -> command_pb2.Targets:
    return command_pb2.Targets(domain=domain, include_subtree=subtree)


def command_request(**fields: object) -> command_pb2.IssueCommandRequest:
    action = command_pb2.Action(ping=command_pb2.Ping())
    return command_pb2.IssueCommandRequest(**{"action": action, **fields})


def test_nearest_upstream_controller_delivers(root: MemoryController) -> None:
    table = root.state.authority
    assert delivering_controller(table, "cluster-1") == "edge-a1-control"
    assert delivering_controller(table, ROOT) == "global-control"
    assert delivering_controller(table, "nowhere") is None
    assert delivered_domains(table, "edge-a1-control") == {"edge-a1", "cluster-1"}
    assert delivered_domains(table, "global-control") == {ROOT}


def test_nodes_are_deduplicated_and_grouped_by_domain(root: MemoryController) -> None:
    placed = resolve_targets(root.state, ROOT, nodes("n3", "n1", "n0", "n1"))
    assert placed == {"cluster-1": ("n3",), "edge-a1": ("n1",), ROOT: ("n0",)}


def test_domain_target_selects_existing_nodes_and_optionally_the_subtree(root: MemoryController) -> None:
    assert resolve_targets(root.state, ROOT, within("edge-a1")) == {"edge-a1": ("n1", "n2")}
    assert resolve_targets(root.state, ROOT, within("edge-a1", subtree=True)) == {
        "edge-a1": ("n1", "n2"),
        "cluster-1": ("n3",),
    }


def test_all_unknown_and_deleted_nodes_are_reported(root: MemoryController) -> None:
    with pytest.raises(NotFound, match="gone, n8, n9"):
        resolve_targets(root.state, ROOT, nodes("n1", "n9", "gone", "n8"))


def test_nodes_outside_the_subtree_are_reported_with_their_domain(root: MemoryController) -> None:
    with pytest.raises(DomainOutOfScope, match=r"n0 \(domain global, controller global-control\)"):
        resolve_targets(root.state, "edge-a1", nodes("n1", "n0"))
    with pytest.raises(DomainOutOfScope, match="issue the command at global-control"):
        resolve_targets(root.state, "edge-a1", within(ROOT))


def test_empty_or_ambiguous_targets_are_rejected(root: MemoryController) -> None:
    for targets in (nodes(), command_pb2.Targets(nodes=["n1"], domain="edge-a1")):
        with pytest.raises(InvalidWrite, match="exactly one"):
            resolve_targets(root.state, ROOT, targets)
    with pytest.raises(NotFound, match="nowhere"):
        resolve_targets(root.state, ROOT, within("nowhere"))


def test_target_count_is_limited(root: MemoryController) -> None:
    root.declare("big", ROOT)
    create(root, "big", *(f"b{i}" for i in range(MAX_TARGETS + 1)))
    with pytest.raises(InvalidWrite, match="limit 10000"):
        resolve_targets(root.state, ROOT, within("big"))


def test_command_id_is_determined_by_request_and_principal() -> None:
    ids = {derive_command_id(*p) for p in (("user:a", "r"), ("user:b", "r"), ("user:a", "s"))}
    assert len(ids) == 3
    assert derive_command_id("user:a", "r") in ids
    assert derive_command_id("user:ar", "") != derive_command_id("user:a", "r")


def test_each_domain_gets_its_own_targets_and_the_total_count() -> None:
    records = build_command_records(command_request(), "c1", {"a": ("n1", "n2"), "b": ("n3",)}, "me", START_MS)
    assert [list(f.nodes) for f in records.values()] == [["n1", "n2"], ["n3"]]
    assert {f.target_count for f in records.values()} == {3}
    assert records["a"].semantics == command_pb2.DELIVERY_SEMANTICS_AT_LEAST_ONCE
    assert records["a"].expire_time.seconds - records["a"].issue_time.seconds == 300


def test_command_too_large_for_a_commit_is_rejected() -> None:
    action = command_pb2.Action(restart={"component": "y" * 60_000})
    many = {f"d{i}": ("n1",) for i in range(MAX_COMMAND_BYTES // 60_000 + 1)}
    with pytest.raises(InvalidWrite, match="split the targets"):
        build_command_records(command_request(action=action), "c1", many, "me", START_MS)
    long_ids = tuple(f"n{i:062d}" for i in range(5_000))
    with pytest.raises(InvalidWrite, match="split the targets"):
        build_command_records(command_request(), "c1", {"a": long_ids}, "me", START_MS)
