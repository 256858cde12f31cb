import itertools

import pytest

from federation.errors import AuthorityError, DomainOutOfScope, WrongState
from federation.events.aspects import POLICY
from federation.events.codec import Write
from federation.events.identifiers import Origin
from federation.rules.authority import AuthorityTable, WriteRoute, next_authority_record
from souverix.v1 import authority_pb2

#: domain -> (parent, controller)
TREE = {
    "global": ("", "global-control"),
    "region-a": ("global", "region-a-control"),
    "edge-a1": ("region-a", "edge-a1-control"),
    "region-b": ("global", "region-b-control"),
}


def record(domain: str, **fields: object) -> authority_pb2.AuthorityRecord:
    parent, controller = TREE[domain]
    record = authority_pb2.AuthorityRecord(
        domain=domain, parent=parent, master_of_record=controller, controller=controller, term=1
    )
    for name, value in fields.items():
        if name == "since":
            record.since.extend(value)
        elif name == "autonomy":
            record.autonomy.CopyFrom(value)
        else:
            setattr(record, name, value)
    return record


def table(*changed: authority_pb2.AuthorityRecord) -> AuthorityTable:
    table = AuthorityTable()
    for domain in TREE:
        table.put(record(domain))
    for other in changed:
        table.put(other)
    return table


def write(controller: str, term: tuple[int, ...]) -> Write:
    return Write(Origin(controller, "1"), 1, 1, "policies/p1", POLICY, (), term, "", "", False, (), b"")


# The tree.


def test_path_leads_from_the_root_to_the_domain() -> None:
    assert table().get_path("edge-a1") == ("global", "region-a", "edge-a1")


def test_path_is_unknown_while_a_record_is_missing() -> None:
    table = AuthorityTable()
    table.put(record("edge-a1"))
    table.put(record("global"))
    assert table.get_path("edge-a1") is None
    assert table.get_term("edge-a1") == ()
    table.put(record("region-a"))
    assert table.get_path("edge-a1") == ("global", "region-a", "edge-a1")
    assert table.get_term("edge-a1") == (1, 1, 1)


def test_parent_cycle_has_no_path() -> None:
    table = AuthorityTable()
    table.put(record("region-a", parent="edge-a1"))
    table.put(record("edge-a1"))
    assert table.get_path("edge-a1") is None


def test_subtree_lists_parents_before_children() -> None:
    assert table().list_subtree("global") == ["global", "region-a", "region-b", "edge-a1"]
    assert table().list_subtree("region-b") == ["region-b"]


def test_domain_is_within_itself_and_its_ancestors() -> None:
    made = table()
    assert all(made.is_within("edge-a1", above) for above in ("edge-a1", "region-a", "global"))
    assert not made.is_within("region-a", "edge-a1")
    assert not made.is_within("edge-a1", "region-b")


def test_controller_serves_the_domain_whose_record_lists_it() -> None:
    assert table().find_domain_served_by("region-a-control") == "region-a"
    assert table().find_domain_served_by("nobody") is None


# Terms.


def test_term_has_one_counter_per_path_element() -> None:
    assert table(record("region-a", term=4)).get_term("edge-a1") == (1, 4, 1)


def test_event_of_an_unbroken_tenure_ranks_at_the_current_term() -> None:
    made = table(record("region-a", term=2), record("edge-a1", since=[1, 1, 1]))
    assert made.rank_term("edge-a1", write("edge-a1-control", (1, 1, 1))) == (1, 2, 1)


def test_event_from_before_the_current_tenure_keeps_its_term() -> None:
    made = table(record("edge-a1", term=3, since=[1, 1, 3]))
    assert made.rank_term("edge-a1", write("edge-a1-control", (1, 1, 1))) == (1, 1, 1)


def test_event_from_before_the_tenure_keeps_its_term_even_if_newer_upstream() -> None:
    """The transfer was written by a controller that did not yet know term 2 of the region."""
    made = table(record("region-a", term=2), record("edge-a1", term=2, since=[1, 1, 2]))
    assert made.rank_term("edge-a1", write("edge-a1-control", (1, 2, 1))) == (1, 2, 1)
    assert made.rank_term("edge-a1", write("edge-a1-control", (1, 1, 2))) == (1, 2, 2)


def test_autonomous_write_keeps_its_term_when_its_writer_becomes_master() -> None:
    """It was written under a concurrent record with the same term, which named another master."""
    made = table(record("region-a", term=2), record("edge-a1", term=2, since=[1, 1, 2]))
    earlier = write("edge-a1-control", (1, 1, 2))._replace(unconfirmed=True)
    assert made.rank_term("edge-a1", earlier) == (1, 1, 2)


def test_event_of_a_superseded_master_keeps_its_own_term() -> None:
    made = table(record("edge-a1", term=2, since=[1, 1, 2], master_of_record="region-a-control"))
    assert made.rank_term("edge-a1", write("edge-a1-control", (1, 1, 1))) == (1, 1, 1)
    assert made.rank_term("edge-a1", write("region-a-control", (1, 1, 2))) == (1, 1, 2)


# Write routing.


def decide(made: AuthorityTable, controller: str, domain: str, *, link_up: bool) -> WriteRoute:
    own = made.find_domain_served_by(controller) or ""
    return made.decide_write(controller, own, domain, link_up=link_up).route


@pytest.mark.parametrize("link_up", [True, False])
def test_master_of_record_writes_locally(link_up: bool) -> None:
    assert decide(table(), "edge-a1-control", "edge-a1", link_up=link_up) is WriteRoute.LOCAL


@pytest.mark.parametrize(
    ("controller", "domain"),
    [("region-a-control", "edge-a1"), ("edge-a1-control", "global"), ("region-b-control", "edge-a1")],
)
def test_other_controllers_forward_writes_while_the_link_is_up(controller: str, domain: str) -> None:
    autonomous = record(table().find_domain_served_by(controller) or "", autonomy=autonomy(True))
    made = table(autonomous)
    assert decide(made, controller, domain, link_up=True) is WriteRoute.FORWARD
    assert made.decide_write(controller, "x", domain, link_up=True).master_of_record == TREE[domain][1]


def autonomy(granted: bool) -> authority_pb2.Autonomy:
    return authority_pb2.Autonomy(
        can_operate_isolated=granted, can_modify_policies=granted, can_deploy_versions=granted
    )


@pytest.mark.parametrize("domain", ["global", "region-b"])
def test_autonomy_is_limited_to_the_local_subtree(domain: str) -> None:
    made = table(record("region-a", autonomy=autonomy(True)))
    with pytest.raises(DomainOutOfScope, match=TREE[domain][1]):
        decide(made, "region-a-control", domain, link_up=False)


def test_domain_without_a_record_rejects_writes() -> None:
    for link_up in (True, False):
        with pytest.raises(AuthorityError, match="no authority record"):
            table().decide_write("edge-a1-control", "edge-a1", "nowhere", link_up=link_up)


def test_master_stops_writing_during_a_transfer() -> None:
    made = table(record("edge-a1", next_master="region-a-control"))
    for link_up in (True, False):
        with pytest.raises(WrongState, match="transferred to region-a-control"):
            decide(made, "edge-a1-control", "edge-a1", link_up=link_up)


def test_next_master_writes_as_master_only_once_its_record_is_active() -> None:
    made = table(record("edge-a1", next_master="region-a-control"))
    assert decide(made, "region-a-control", "edge-a1", link_up=True) is WriteRoute.FORWARD
    assert decide(made, "region-a-control", "edge-a1", link_up=False) is WriteRoute.LOCAL_UNCONFIRMED


# The next record.


def test_planned_transfer_first_records_the_next_master() -> None:
    current = record("edge-a1", since=[1, 1, 1])
    made = next_authority_record(current, "region-a-control", force=False, reason="works", parent_term=(1, 1))
    assert (made.master_of_record, made.next_master) == ("edge-a1-control", "region-a-control")
    assert (made.term, list(made.since)) == (1, [1, 1, 1])


def test_forced_transfer_increments_the_term_and_starts_a_new_tenure() -> None:
    current = record("edge-a1", since=[1, 1, 1], next_master="region-a-control")
    made = next_authority_record(current, "region-a-control", force=True, reason="fire", parent_term=(1, 4))
    assert (made.master_of_record, made.next_master, made.forced) == ("region-a-control", "", True)
    assert (made.term, list(made.since)) == (2, [1, 4, 2])
    assert current.master_of_record == "edge-a1-control"


@pytest.mark.parametrize("force", [True, False])
def test_transfer_to_the_current_master_cancels_a_pending_transfer(force: bool) -> None:
    current = record("edge-a1", since=[1, 1, 1], next_master="region-a-control")
    made = next_authority_record(current, "edge-a1-control", force=force, reason="no", parent_term=(1, 1))
    assert (made.master_of_record, made.next_master) == ("edge-a1-control", "")
    assert list(made.since) == [1, 1, 1]


def test_terms_of_successive_masters_increase() -> None:
    current = record("edge-a1", since=[1, 1, 1])
    terms = []
    for controller in itertools.islice(itertools.cycle(("region-a-control", "edge-a1-control")), 5):
        current = next_authority_record(current, controller, force=True, reason="x", parent_term=(1, 1))
        terms.append(tuple(current.since))
    assert terms == sorted(set(terms))
