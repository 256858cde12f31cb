import pytest

from federation.events.identifiers import Lane, Origin, StreamId
from federation.state.state import FederationState
from federation.sync.link_scope import LinkScope
from federation.sync.settings import PeerRole
from souverix.trust.keys import Ed25519Verifier
from souverix.v1 import authority_pb2

PARENTS = {
    "global": "",
    "region-a": "global",
    "edge-a1": "region-a",
    "cell-1": "edge-a1",
    "edge-a2": "region-a",
    "region-b": "global",
}


def state_of(own: str) -> FederationState:
    return FederationState(f"{own}-control", Ed25519Verifier(), bytes(32))


def scope_of(own: str, peer_role: PeerRole, peer: str) -> LinkScope:
    state = state_of(own)
    for domain, parent in PARENTS.items():
        state.authority.put(authority_pb2.AuthorityRecord(domain=domain, parent=parent, term=1))
    scope = LinkScope(state, own, f"{own}-control", peer_role)
    scope.peer, scope.peer_domain = f"{peer}-control", peer
    return scope


def stream(domain: str, lane: Lane = Lane.STATE) -> StreamId:
    return StreamId(domain, Origin("anyone", "1"), lane)


def sent_domains(scope: LinkScope, lane: Lane = Lane.STATE) -> set[str]:
    return {domain for domain in (*PARENTS, "unknown") if scope.is_sent(stream(domain, lane))}


def test_the_local_lane_is_neither_sent_nor_accepted() -> None:
    for scope in (scope_of("edge-a1", PeerRole.PARENT, "region-a"), scope_of("region-a", PeerRole.CHILD, "edge-a1")):
        assert sent_domains(scope, Lane.LOCAL) == set()
        assert scope.is_forbidden(stream("edge-a1", Lane.LOCAL))


@pytest.mark.parametrize("lane", [lane for lane in Lane if lane is not Lane.LOCAL])
def test_all_other_lanes_of_the_subtree_are_sent_upstream(lane: Lane) -> None:
    assert sent_domains(scope_of("edge-a1", PeerRole.PARENT, "region-a"), lane) == {"edge-a1", "cell-1"}


@pytest.mark.parametrize("lane", [Lane.CONTROL, Lane.STATE, Lane.TELEMETRY])
def test_ancestors_own_domain_and_subtree_are_sent_downstream(lane: Lane) -> None:
    scope = scope_of("region-a", PeerRole.CHILD, "edge-a1")
    assert sent_domains(scope, lane) == {"global", "region-a", "edge-a1", "cell-1"}


def test_audit_events_are_never_sent_downstream() -> None:
    assert sent_domains(scope_of("region-a", PeerRole.CHILD, "edge-a1"), Lane.AUDIT) == set()


@pytest.mark.parametrize("domain", [*PARENTS, "unknown"])
def test_both_sides_agree_on_the_shared_streams(domain: str) -> None:
    below = scope_of("edge-a1", PeerRole.PARENT, "region-a")
    above = scope_of("region-a", PeerRole.CHILD, "edge-a1")
    assert below.is_shared(domain) == above.is_shared(domain)


def test_child_may_send_its_subtree_and_unknown_domains() -> None:
    scope = scope_of("region-a", PeerRole.CHILD, "edge-a1")
    brings = {d for d in (*PARENTS, "unknown") if scope.is_accepted(stream(d))}
    assert brings == {"edge-a1", "cell-1", "unknown"}


def test_parent_may_send_any_stream() -> None:
    scope = scope_of("edge-a1", PeerRole.PARENT, "region-a")
    assert all(scope.is_accepted(stream(d)) for d in (*PARENTS, "unknown"))


def test_child_without_a_known_tree_sends_its_own_domain() -> None:
    scope = LinkScope(state_of("edge-a1"), "edge-a1", "edge-a1-control", PeerRole.PARENT)
    assert scope.is_sent(stream("edge-a1"))
    assert scope.is_shared("edge-a1")
    assert not scope.is_sent(stream("cell-1"))


def test_only_writes_from_a_childs_subtree_count_toward_its_limits() -> None:
    scope = scope_of("region-a", PeerRole.CHILD, "edge-a1")
    for controller, domain in [("above", "region-a"), ("child", "edge-a1"), ("below", "cell-1")]:
        record = authority_pb2.AuthorityRecord(domain=domain, parent=PARENTS[domain], term=2, controller=controller)
        scope.table.put(record)
    written = {
        controller: scope.is_from_downstream(StreamId("edge-a1", Origin(controller, "1"), Lane.STATE))
        for controller in ("above", "child", "below", "unknown")
    }
    assert written == {"above": False, "child": True, "below": True, "unknown": True}
