"""A value beats a layer if it was written after seeing it, and only then."""

from __future__ import annotations

from typing import Any

from google.protobuf.json_format import MessageToDict
from hypothesis import given
from hypothesis import strategies as st

from controller.features.moves.effects import NodeChanges
from controller.fleet.layers.attempts import attempts_in
from controller.fleet.layers.documents import Keys
from controller.fleet.layers.ranks import MAX_RANKS, VERSION_PATH, next_ranks, ranks_key, ranks_of
from controller.fleet.twin.effective import effective_state
from federation.events.aspects import DESIRED_STATE, EXISTENCE, NODE_ATTEMPTS, PLACEMENT, POLICY
from federation.events.identifiers import Key
from souverix.internal.v1 import facts_pb2
from souverix.internal.v1.moves_pb2 import DomainMove
from souverix.v1 import node_pb2, policy_pb2
from tests.examples import examples
from tests.federation_fixture import ROOT, root_controller

NODE = "nodes/n1"
OWN, BASE = Key(ROOT, NODE, DESIRED_STATE), Key(ROOT, "policies/base", POLICY)
MERGE = node_pb2.CONFIGURATION_MODE_MERGE


class Fleet:
    """One node and one policy. Each rollout is seen by all later writes."""

    def __init__(self) -> None:
        self._root = root_controller()
        self.state, self.rank = self._root.state, 0
        self.put(Key(*BASE[:2], EXISTENCE), facts_pb2.Existence(exists=True))

    def put(self, key: Key, body: Any, **claims: Any) -> None:
        self._root.submit(lambda p: p.write(*key, body, principal="user:a", **claims))

    def declare(
        self, key: Key, named: tuple[Keys, ...] = (), now_ms: int = 0, **fields: Any
    ) -> None:
        kind = node_pb2.DesiredState if key == OWN else policy_pb2.PolicySpec
        new, old = kind(configuration_mode=MERGE, **fields), key.read(self.state)
        ranks = next_ranks(self.state, key, old, new, seen=self.rank, now_ms=now_ms, named=named)
        self.put(key, new)
        if ranks is not None:
            self.put(ranks_key(key), ranks)

    def lay(self, owner: str = ROOT, **fields: Any) -> None:
        self.rank += 10
        record = attempts_in(self.state, ROOT, NODE)
        record.attempts.add(
            rollout=f"domains/{owner}/rollouts/r{self.rank}",
            target=f"{self.rank:013}-x",
            layer={"state": {"configuration_mode": MERGE, **fields}},
        )
        self.put(Key(ROOT, NODE, NODE_ATTEMPTS), record)

    @property
    def desired(self) -> node_pb2.DesiredState:
        return effective_state(self.state, ROOT, NODE).desired


def test_only_a_version_that_is_changed_or_named_beats_a_layer() -> None:
    for key in (OWN, BASE):
        fleet = Fleet()
        fleet.declare(key, target_version="1")
        fleet.lay(target_version="2")
        fleet.declare(key, target_version="1", configuration={"a": 1})
        assert fleet.desired.target_version == "2"
        fleet.declare(key, (VERSION_PATH,), target_version="1")
        assert fleet.desired.target_version == "1"
        fleet.lay(target_version="3")
        assert fleet.desired.target_version == "3"


def test_a_later_time_counts_only_against_a_layer_of_another_subtree() -> None:
    for owner, version in ((ROOT, "2"), ("elsewhere", "1")):
        fleet = Fleet()
        fleet.declare(BASE, now_ms=11, target_version="1")
        fleet.lay(owner, target_version="2")
        assert fleet.desired.target_version == version


def test_the_move_of_a_site_foresees_that_its_layers_yield_to_later_times() -> None:
    fleet = Fleet()
    fleet.put(Key(ROOT, NODE, EXISTENCE), facts_pb2.Existence(exists=True))
    fleet.put(Key(ROOT, NODE, PLACEMENT), facts_pb2.Placement(domain=ROOT, epoch=1))
    fleet.declare(BASE, now_ms=11, target_version="1")
    fleet.lay(target_version="2")
    changes = NodeChanges(fleet.state, DomainMove(source=ROOT, parent="elsewhere"))
    assert [each.values for each in changes.of(fleet.state, [NODE])] == ["2 -> 1"]


def test_a_concurrent_value_does_not_get_the_ranks_of_the_one_that_it_beats() -> None:
    fleet = Fleet()
    fleet.lay(target_version="2")
    fleet.declare(OWN, target_version="after")
    fleet.put(OWN, node_pb2.DesiredState(target_version="cut-off"), context=())
    assert OWN.read(fleet.state).target_version == "cut-off"  # type: ignore[union-attr]
    assert fleet.desired.target_version == "2"


def test_an_edit_that_a_stronger_policy_hides_does_not_beat_a_layer() -> None:
    fleet, stronger = Fleet(), BASE._replace(subject="policies/stronger")
    fleet.put(Key(*stronger[:2], EXISTENCE), facts_pb2.Existence(exists=True))
    fleet.declare(stronger, priority=1, target_version="1.5", configuration={"a": "strong"})
    fleet.lay(target_version="2.0", configuration={"a": "laid", "b": "laid"})
    fleet.declare(BASE, target_version="1.1", configuration={"a": "weak", "b": "weak"})
    assert fleet.desired.target_version == "2.0"
    assert MessageToDict(fleet.desired.configuration) == {"a": "laid", "b": "weak"}


def test_the_ranks_of_a_declaration_are_bounded() -> None:
    fleet = Fleet()
    fleet.declare(BASE, configuration={})
    fleet.lay(configuration={"0": "laid"})
    fleet.declare(BASE, configuration={str(number): 1 for number in range(MAX_RANKS + 1)})
    assert len(ranks_of(fleet.state, BASE, policy_pb2.PolicySpec())) == 1
    assert fleet.desired.configuration["0"] == 1


@examples(percent=40)
@given(
    st.lists(
        st.tuples(st.sampled_from(["policy", "own", "layer"]), st.sampled_from("ab")), max_size=8
    )
)
def test_each_key_has_the_value_of_the_last_layer_or_of_the_nearest_write_after_it(
    writes: list[tuple[str, str]],
) -> None:
    fleet = Fleet()
    documents: dict[str, dict[str, int]] = {"policy": {}, "own": {}}
    since_layer: dict[str, dict[str, int]] = {}
    for value, (writer, key) in enumerate(writes):
        if writer == "layer":
            fleet.lay(configuration={"in": {key: value}})
            since_layer[key] = {}
        else:
            documents[writer][key] = value
            fleet.declare(OWN if writer == "own" else BASE, configuration={"in": documents[writer]})
        since_layer.setdefault(key, {})[writer] = value
    expected = {
        key: next(values[each] for each in ("own", "policy", "layer") if each in values)
        for key, values in since_layer.items()
    }
    assert MessageToDict(fleet.desired.configuration).get("in", {}) == expected
