"""Concurrent writes merge by field. `test_field_merge_model.py` checks random histories; these are the edge cases."""

import itertools

import pytest
from google.protobuf.json_format import MessageToDict, ParseDict

from federation.errors import InvalidWrite
from federation.events.aspects import (
    ATTESTATION_POLICY,
    DESIRED_STATE,
    DOMAIN_SPEC,
    EXISTENCE,
    LIFECYCLE,
    NODE_SPEC,
    PLACEMENT,
    POLICY,
    ROLE_BINDING,
    SUPPLY_POLICY,
)
from federation.events.clock import hlc_to_ms
from federation.events.codec import Write, dot_to_message
from federation.events.identifiers import Aspect, Key
from federation.events.invalid_values import MAX_SECONDS
from federation.events.merge import Precedence, Weight
from federation.fields.documents import EVERY_FIELD, digest_path
from federation.fields.join import merge_fields
from federation.fields.stamps import MAX_REMOVALS, MAX_STAMPS
from federation.fields.values import closes_conflict, conflicting_writes
from federation.state.conflicts import build_conflict_record
from federation.writes.placement import move_node
from souverix.internal.v1.event_pb2 import FieldStamps
from souverix.internal.v1.records_pb2 import Existence, Placement
from tests.support.fakes.memory_controller import MemoryController, child_controller, root_controller

ZONE, OTHER, SUBJECT = "zone", "other", "nodes/n1"


class Pair:
    """A root and a zone that edit one key, and exchange events only in `sync`."""

    def __init__(self, aspect: Aspect, initial: dict) -> None:
        self.root = root_controller()
        self.zone = child_controller(self.root, "zone-control", ZONE)
        self.root.may_stamp = self.zone.may_stamp = True
        self.key = Key(ZONE, "domains/zone" if aspect == DOMAIN_SPEC else SUBJECT, aspect)
        self.sync()
        self.write(self.root, initial)
        self.sync()

    def write(self, writer: MemoryController, value: dict, **options) -> Write:
        """Writes a whole value, later than all previous writes."""
        self.root.now_ms = self.zone.now_ms = self.root.now_ms + 1000
        body = ParseDict(value, self.key.aspect.message())
        is_autonomous = writer is self.root
        return writer.submit(lambda p: p.write(*self.key, body, principal="u", unconfirmed=is_autonomous, **options))

    def sync(self) -> None:
        self.root.receive_from(self.zone)
        self.zone.receive_from(self.root)

    def read(self) -> tuple[dict, list[str]]:
        """Syncs, and returns the value and the contested fields on which all controllers agree."""
        self.sync()
        outcomes = []
        for state in (self.root.state, self.zone.state, self.zone.replayed()):
            merge = merge_fields(self.key, state.siblings(self.key), state.rank)
            paths = [".".join(path) for path in merge.paths] if merge else []
            assert (self.key in state.conflicts.open_keys) == bool(paths) or not merge
            outcomes.append((MessageToDict(self.key.read(state), preserving_proto_field_name=True), paths))
        assert outcomes[0] == outcomes[1] == outcomes[2]
        return outcomes[0]

    def list_sides(self) -> list[dict]:
        state = self.zone.state
        sides = conflicting_writes(self.key, state.siblings(self.key), state.rank)
        return [MessageToDict(side.body(), preserving_proto_field_name=True) for side in sides]

    def list_records(self) -> list:
        state = self.zone.state
        return [build_conflict_record(due, state.rank, resolved=False) for due in state.conflicts.ready_to_record()]


def edit(aspect: Aspect, initial: dict, earlier: dict, later: dict) -> Pair:
    """Lets the zone and then the root replace the initial value, without seeing each other's write."""
    pair = Pair(aspect, initial)
    pair.write(pair.zone, earlier)
    pair.write(pair.root, later)
    pair.sync()
    return pair


def sip(**configuration) -> dict:
    return {"components": {"sip": {"configuration": configuration}}}


def labels(**values) -> dict:
    return {"labels": values}


@pytest.mark.parametrize(
    ("initial", "earlier", "later", "merged", "contested"),
    [
        (sip(a=1, b=1), sip(a=2, b=1), sip(a=1, b=2), sip(a=2, b=2), []),
        (sip(a=1, b=1), sip(b=1), sip(a=1, b=2), sip(b=2), []),
        (sip(a={"x": 1}), sip(a={"x": 1, "y": 1}), sip(a={"x": 2}), sip(a={"x": 2, "y": 1}), []),
        ({}, sip(a=1), sip(b=1), sip(a=1, b=1), []),
        (sip(a=1), sip(a=2), sip(a=2), sip(a=2), []),
        (sip(a=1), sip(a=2), sip(a=1), sip(a=2), []),
        (sip(a=1, b=1), sip(a=True, b=1), sip(a=1, b=2), sip(a=True, b=2), []),
        (sip(a=1), sip(a=None), sip(a=1, b=2), sip(a=None, b=2), []),
        (sip(a=[1]), sip(a=[1, 2]), sip(a=[0, 1]), sip(a=[0, 1]), ["components.sip.configuration.a"]),
        (sip(a={"x": 1}), sip(a={"x": 2}), sip(a=5), sip(a=5), ["components.sip.configuration.a"]),
        (sip(a=1, b=1), sip(a=2, b=1), {}, {}, ["components.sip"]),
        (sip(a=1, b=1), {}, sip(a=2, b=1), sip(a=2, b=1), ["components.sip"]),
        ({"tags": ["a", "b"]}, {"tags": ["b"]}, {"tags": ["a", "b", "c"]}, {"tags": ["b", "c"]}, []),
        (
            {"constraints": {"requires_online": True}},
            {"constraints": {"requires_online": True, "min_battery_pct": 20}},
            {},
            {"constraints": {"min_battery_pct": 20}},
            [],
        ),
    ],
)
def test_only_changes_to_the_same_field_conflict(initial, earlier, later, merged, contested) -> None:
    assert edit(POLICY, initial, earlier, later).read() == (merged, contested)


def phase(name: str) -> dict:
    return {"phase": f"LIFECYCLE_PHASE_{name}"}


def signer(key: str) -> dict:
    return {"signers": [{"name": "ci", "public_key_pem": key}]}


def freeze(**options) -> dict:
    return {"freezes": [{"end_time": "2040-01-01T00:00:00Z", "reason": "storm", **options}]}


@pytest.mark.parametrize(
    ("aspect", "initial", "protective", "other"),
    [
        (SUPPLY_POLICY, {}, {"enforcement": "ENFORCEMENT_MODE_ENFORCE"}, {"enforcement": "ENFORCEMENT_MODE_WARN"}),
        (SUPPLY_POLICY, signer("stolen"), {}, signer("other")),
        (
            SUPPLY_POLICY,
            {"severity_limit": "VULNERABILITY_SEVERITY_HIGH"},
            {"severity_limit": "VULNERABILITY_SEVERITY_LOW"},
            {},
        ),
        (ATTESTATION_POLICY, {}, {"on_failure": "FAILURE_ACTION_QUARANTINE"}, {"on_failure": "FAILURE_ACTION_NOTHING"}),
        (ATTESTATION_POLICY, {"on_failure": "FAILURE_ACTION_QUARANTINE"}, {}, {"on_failure": "FAILURE_ACTION_NOTHING"}),
        (DOMAIN_SPEC, {}, freeze(), freeze(allows_local_emergencies=True)),
        (POLICY, {"strategy": {}}, {"strategy": {"max_failures": 2}}, {}),
        (LIFECYCLE, phase("ACTIVE"), phase("QUARANTINED"), phase("UPDATING")),
        (LIFECYCLE, phase("ACTIVE"), phase("DECOMMISSIONING"), phase("QUARANTINED")),
    ],
)
@pytest.mark.parametrize("is_earlier", [True, False])
def test_protection_wins_until_a_later_write_lifts_it(aspect, initial, protective, other, is_earlier) -> None:
    pair = edit(aspect, initial, *((protective, other) if is_earlier else (other, protective)))
    assert pair.read()[0] == protective
    assert pair.list_sides() == [protective, other]
    assert [record.protected for record in pair.list_records()] == [True]
    pair.write(pair.zone, other)
    assert pair.read() == (other, [])


def binding(role: str, *members: str, **options) -> dict:
    return {"role": f"ROLE_{role}", "members": [f"user:{member}" for member in members], **options}


def test_new_member_does_not_get_a_concurrently_raised_role() -> None:
    promoted, extended = binding("DOMAIN_ADMIN", "bob"), binding("VIEWER", "bob", "dave")
    for sides in itertools.permutations([promoted, extended]):
        pair = edit(ROLE_BINDING, binding("VIEWER", "bob"), *sides)
        assert pair.read() == (binding("VIEWER", "bob"), ["role", "members.user:dave"])
        assert sorted(pair.list_sides(), key=str) == [promoted, extended]
        pair.write(pair.zone, binding("VIEWER", "bob", reason="edited"))
        assert pair.read() == (binding("VIEWER", "bob", reason="edited"), ["role", "members.user:dave"])


def test_independent_roles_grant_nothing() -> None:
    pair = edit(ROLE_BINDING, binding("VIEWER", "bob"), binding("LOG_READER", "bob"), binding("OPERATOR", "bob"))
    assert pair.read() == ({"members": ["user:bob"]}, ["role"])


def test_role_change_survives_an_edit_that_leaves_the_members_alone() -> None:
    viewer = binding("VIEWER", "bob")
    pair = edit(ROLE_BINDING, viewer, binding("OPERATOR", "bob"), viewer | {"reason": "r"})
    assert pair.read() == (binding("OPERATOR", "bob", reason="r"), [])


def test_conflict_keeps_its_id_and_values_until_its_field_is_decided() -> None:
    pair = edit(POLICY, sip(a=1, b=1, c=1), sip(a=2, b=2, c=1), sip(a=3, b=1, c=1))
    open_keys = dict(pair.zone.state.conflicts.open_keys)
    for count, writer in enumerate((pair.zone, pair.root, pair.root), 2):
        assert not pair.write(writer, sip(a=3, b=2, c=count)).resolves
        assert pair.read() == (sip(a=3, b=2, c=count), ["components.sip.configuration.a"])
        assert pair.zone.state.conflicts.open_keys == pair.root.state.conflicts.open_keys == open_keys
        assert pair.list_sides() == [sip(a=3, b=2, c=count), sip(a=2, b=2, c=count)]
    decision = pair.write(pair.zone, sip(a=3, b=2, c=4), decides=[("components", "sip")])
    assert closes_conflict(decision)
    assert pair.read() == (sip(a=3, b=2, c=4), [])
    assert not pair.root.state.conflicts.open_keys


def test_component_that_lost_to_its_removal_can_be_restored_after_other_edits() -> None:
    pair = edit(POLICY, sip(a=1, b=1), sip(a=2, b=1), {})
    pair.write(pair.zone, labels(k="v"))
    assert pair.read() == (labels(k="v"), ["components.sip"])
    assert pair.list_sides() == [labels(k="v"), labels(k="v") | sip(a=2, b=1)]


def test_recreated_resource_has_no_conflict() -> None:
    pair = edit(NODE_SPEC, labels(a="1"), labels(a="2"), labels(a="3"))
    pair.zone.submit(lambda p: p.write(ZONE, SUBJECT, EXISTENCE, Existence(exists=False), principal="u"))
    pair.write(pair.zone, labels(a="3"))
    assert pair.read() == (labels(a="3"), [])


def test_merge_is_recorded_but_not_open() -> None:
    pair = edit(NODE_SPEC, {}, labels(a="1"), labels(b="1"))
    assert [record.merged for record in pair.list_records()] == [True]
    assert not pair.zone.state.conflicts.open_keys
    assert not closes_conflict(pair.write(pair.zone, labels(a="1", b="1", c="1")))


def test_merge_beside_an_open_conflict_is_recorded_too() -> None:
    pair = edit(NODE_SPEC, {}, labels(a="1"), labels(a="2"))
    pair.write(pair.zone, labels(a="2", b="1"))
    pair.write(pair.root, labels(a="2", c="1"))
    assert pair.read() == (labels(a="2", b="1", c="1"), ["labels.a"])
    assert [(record.merged, record.fields) for record in pair.list_records()] == [(False, ["labels.a"]), (True, [])]


def test_write_after_a_merge_identifies_it_for_controllers_that_never_had_both_writes() -> None:
    pair = edit(NODE_SPEC, {}, labels(a="1"), labels(b="1"))
    [due] = pair.root.state.conflicts.ready_to_record()
    assert pair.write(pair.root, labels(a="1", b="1", c="1")).resolves == due.dots


def test_invalid_merged_value_is_a_conflict_that_either_side_repairs() -> None:
    first, second = ({f"{prefix}{number}": "v" for number in range(40)} for prefix in "ab")
    pair = edit(NODE_SPEC, {}, {"labels": first, "zone": "z"}, {"labels": second})
    value, contested = pair.read()
    assert value["labels"] == first | second
    assert len(contested) == 80
    assert pair.list_sides() == [{"labels": second, "zone": "z"}, {"labels": first, "zone": "z"}]


def test_one_unstamped_sibling_makes_a_whole_value_win() -> None:
    pair = Pair(NODE_SPEC, {})
    pair.zone.may_stamp = False
    pair.write(pair.zone, labels(a="1"))
    pair.write(pair.root, labels(b="1"))
    assert pair.read() == (labels(b="1"), [])
    assert pair.list_sides() == [labels(b="1"), labels(a="1")]


def test_first_stamped_writes_merge_over_an_unstamped_value() -> None:
    pair = Pair(NODE_SPEC, {})
    pair.root.may_stamp = False
    pair.write(pair.root, labels(a="1", b="1", c="1"))
    pair.root.may_stamp = True
    pair.sync()
    pair.write(pair.zone, labels(a="2", c="1"))
    pair.write(pair.root, labels(a="1", b="1", c="2"))
    assert pair.read() == (labels(a="2", c="2"), [])


def test_removal_still_counts_after_its_stamp_is_forgotten() -> None:
    pair = Pair(POLICY, sip(old=1, kept=1))
    for number in range(MAX_REMOVALS + 5):
        write = pair.write(pair.zone, sip(kept=1, **{f"k{number}": 1}))
    removed = [digest for stamp in write.event().stamps.stamps for digest in stamp.removed_fields]
    assert len(removed) == MAX_REMOVALS + 1
    assert digest_path(("components", "sip", "configuration", "old")) not in removed
    pair.write(pair.root, sip(old=1, kept=2))
    assert pair.read() == (sip(kept=2, **{f"k{number}": 1}), [])


@pytest.mark.parametrize("syncs_at", [0, 10, MAX_STAMPS + 15])
def test_changes_still_count_after_their_stamps_are_folded(syncs_at: int) -> None:
    pair, values, known = Pair(POLICY, sip(ttl=1)), {"ttl": 1}, {"ttl": 1}
    for number in range(1, MAX_STAMPS + 20):
        values[f"k{number}"] = number
        write = pair.write(pair.zone, sip(**values))
        if number == syncs_at:
            pair.sync()
            known = dict(values)
    assert len(write.event().stamps.stamps) <= MAX_STAMPS + 2
    pair.write(pair.root, sip(**known | {"ttl": 2}))
    assert pair.read()[0] == sip(**values | {"ttl": 2})


def test_deciding_every_field_overrules_a_later_concurrent_repetition() -> None:
    pair = edit(NODE_SPEC, labels(a="1"), labels(a="2"), labels(a="3"))
    pair.write(pair.zone, labels(a="2"), decides=EVERY_FIELD)
    pair.write(pair.root, labels(a="3", b="1"))
    assert pair.read() == (labels(a="2", b="1"), [])


def test_field_digest_follows_the_specification() -> None:
    assert digest_path(("labels", "rack")) == 0xDBD65CC2B5D1D99B


@pytest.mark.parametrize("is_cleared_first", [True, False])
def test_cleared_constraints_stay_unset_so_that_inherited_ones_apply(is_cleared_first: bool) -> None:
    initial = {"constraints": {"requires_online": True}}
    sides = ({}, initial | {"priority": 1})
    assert edit(POLICY, initial, *(sides if is_cleared_first else reversed(sides))).read() == ({"priority": 1}, [])


@pytest.mark.parametrize("initial", [{}, {"constraints": {"requires_online": True}}])
def test_empty_constraints_are_a_change(initial: dict) -> None:
    pair = edit(POLICY, initial, {"constraints": {}}, initial | {"priority": 1})
    assert pair.read() == ({"constraints": {}, "priority": 1}, [])


@pytest.mark.parametrize("is_removed_first", [True, False])
def test_removing_the_last_nested_key_merges_with_adding_another(is_removed_first: bool) -> None:
    sides = (sip(ttl=1), sip(ttl=1, log={"level": "debug", "file": "x"}))
    pair = edit(POLICY, sip(ttl=1, log={"level": "debug"}), *(sides if is_removed_first else reversed(sides)))
    assert pair.read() == (sip(ttl=1, log={"file": "x"}), [])


def test_recreating_a_resource_changes_every_field() -> None:
    pair = Pair(ROLE_BINDING, binding("VIEWER", "bob"))
    pair.zone.submit(lambda p: p.write(ZONE, SUBJECT, EXISTENCE, Existence(exists=False), principal="u"))
    pair.sync()
    pair.write(pair.zone, binding("VIEWER", "bob"))
    pair.write(pair.root, binding("DOMAIN_ADMIN", "bob"))
    assert pair.read() == (binding("VIEWER", "bob"), ["role"])


def move(pair: Pair) -> list[dict]:
    """Moves the node, and returns its value in the new domain, followed by the values that conflict with it."""
    root, key = pair.root, pair.key._replace(domain=OTHER)
    pair.sync()
    child_controller(root, "other-control", OTHER)
    root.submit(lambda p: p.write(ZONE, SUBJECT, PLACEMENT, Placement(domain=ZONE, epoch=1), principal="u"))
    root.submit(lambda p: move_node(p, SUBJECT, ZONE, OTHER, principal="u"))
    value = key.read(root.state)
    others = [side.body() for side in conflicting_writes(key, root.state.siblings(key), root.state.rank)]
    return [
        MessageToDict(body, preserving_proto_field_name=True)
        for body in (value, *(other for other in others if other != value))
    ]


def test_move_copies_the_merged_value() -> None:
    assert move(edit(DESIRED_STATE, sip(a=1, b=1), sip(a=1, b=2), sip(a=2, b=1))) == [sip(a=2, b=2)]


@pytest.mark.parametrize("is_carried", [False, True])
def test_move_keeps_an_overruled_change(is_carried: bool) -> None:
    pair = edit(DESIRED_STATE, sip(a=1, b=1), sip(a=3, b=2), sip(a=2, b=1))
    if is_carried:
        pair.write(pair.zone, sip(a=2, b=2))
    assert move(pair) == [sip(a=2, b=2), sip(a=3, b=2)]
    assert len(pair.root.state.siblings(pair.key._replace(domain=OTHER))) == 2


def test_move_keeps_a_protection_and_the_later_change_that_it_overruled() -> None:
    pair = edit(LIFECYCLE, phase("ACTIVE"), phase("QUARANTINED"), phase("UPDATING"))
    assert move(pair) == [phase("QUARANTINED"), phase("UPDATING")]


def test_move_copies_no_invalid_value() -> None:
    first, second = ({"labels": {f"{prefix}{number}": "v" for number in range(40)}} for prefix in "ab")
    assert move(edit(NODE_SPEC, {}, first, second)) == [second, first]


def forge_stamp(pair: Pair, value: dict, monkeypatch: pytest.MonkeyPatch, **stamp_fields) -> None:
    """Lets the zone write twice, and attribute the second value to the first write with the given stamp."""
    first = pair.write(pair.zone, value)
    stamps = FieldStamps(stamps=[FieldStamps.Stamp(dot=dot_to_message(first.dot), term=first.term, **stamp_fields)])
    with monkeypatch.context() as patch:
        patch.setattr("federation.writes.proposal.stamp_write", lambda *_: (stamps, False))
        pair.write(pair.zone, value)


def test_padded_stamps_are_not_inherited(monkeypatch: pytest.MonkeyPatch) -> None:
    pair = Pair(NODE_SPEC, {})
    padding = {"fields": range(10_000), "removed_fields": range(10_000, 20_000), "principal": "x" * 50_000}
    forge_stamp(pair, labels(a="1"), monkeypatch, **padding)
    pair.sync()
    assert len(pair.write(pair.root, labels(a="1", b="1")).raw) < 10_000


def test_stamp_cannot_have_a_time_that_cannot_be_printed(monkeypatch: pytest.MonkeyPatch) -> None:
    pair = Pair(NODE_SPEC, {})
    forge_stamp(pair, labels(a="1"), monkeypatch, hlc=2**64 - 1)
    pair.write(pair.root, labels(a="2"))
    pair.sync()
    [record] = pair.list_records()
    assert max(hlc_to_ms(value.effective_hlc) for value in record.siblings) <= MAX_SECONDS * 1000


def test_write_that_cannot_carry_a_large_conflict_says_so() -> None:
    initial, first, second = (
        sip(**{f"key-{number}": value for number in range(3300)}) for value in ("a", "b" * 30, "c" * 30)
    )
    pair = edit(POLICY, initial, first, second)
    with pytest.raises(InvalidWrite, match="resolve its open conflict"):
        pair.write(pair.zone, second | {"priority": 1})
    assert closes_conflict(pair.write(pair.zone, first, decides=EVERY_FIELD))


def test_conflict_id_does_not_depend_on_whether_the_winner_is_valid() -> None:
    both = {"components": {"sip": {"target_version": "1", "configuration": {"a": 1}}}}
    pair = Pair(DESIRED_STATE, both)
    pair.write(pair.zone, sip(a=1))
    pair.write(pair.root, {"components": {"sip": {"target_version": "2"}}})
    pair.write(pair.root, {"components": {"sip": {"target_version": "2"}}, "constraints": {"requires_online": True}})
    pair.sync()
    merges = [
        merge_fields(
            pair.key,
            pair.zone.state.siblings(pair.key),
            lambda _, write, sign=sign: Precedence((), Weight.NORMAL, sign * write.hlc),
        )
        for sign in (1, -1)
    ]
    assert [bool(merge.violation) for merge in merges] == [False, True]
    assert {side.dot for side in merges[0].sides} == {side.dot for side in merges[1].sides}


def test_merge_is_recorded_although_a_successor_of_the_next_write_arrives_first() -> None:
    root = root_controller()
    region = child_controller(root, "region-control", "region")
    zone = child_controller(region, "zone-control", ZONE)
    for receiver, sender in itertools.permutations((root, region, zone), 2):
        receiver.may_stamp = True
        receiver.receive_from(sender)

    def write(writer: MemoryController, **values: str) -> None:
        body = NODE_SPEC.message(labels=values)
        writer.submit(lambda p: p.write(ZONE, SUBJECT, NODE_SPEC, body, principal="u", unconfirmed=writer is not zone))

    def deliver(writer: MemoryController, start: int) -> None:
        for commit in writer.commits[start:]:
            for batch in commit.batches:
                if batch.stream.controller == writer.name:
                    root.receive(writer.name, batch)

    region_start, zone_start = len(region.commits), len(zone.commits)
    write(region, a="1")
    write(zone, b="1")
    zone.receive_from(region)
    write(zone, a="1", b="1", c="1")
    region.receive_from(zone)
    write(region, a="1", b="1", c="1", d="1")
    deliver(region, region_start)
    deliver(zone, zone_start)

    [due] = root.state.conflicts.ready_to_record()
    record = build_conflict_record(due, root.state.rank, resolved=True)
    assert record.merged
    assert [value.controller for value in record.siblings] == ["region-control", "zone-control"]
