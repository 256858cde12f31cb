"""A node keeps both of two concurrent changes, and I46 finds bugs in the merge by field."""

from dataclasses import replace

import pytest

from federation.events.identifiers import Dot, Origin
from souverix.v1 import domain_pb2
from tests.simulation.faults import Faults
from tests.simulation.fields.builds import CURRENT_BUILD
from tests.simulation.fields.edits import RESOURCES
from tests.simulation.fields.ledger import PRESENT, FieldEdit, Path, explain_undone_change
from tests.simulation.fleet import Fleet
from tests.simulation.planted import plant_bug
from tests.simulation.rollouts.at_rest import AtRest
from tests.simulation.rollouts.harness import Rollouts
from tests.simulation.rollouts.model import ROOT, Policy
from tests.simulation.rollouts.users import strategy
from tests.simulation.run import simulate_fleet
from tests.simulation.world import InvariantViolated, World

ZONE = "d1"
SIP = Policy(ZONE, "sip")


class PartitionedZone(Rollouts):
    """A root and a zone that stamp their writes. The zone's node runs a policy, and its link is down."""

    def __init__(self, master: str, *, staged: bool) -> None:
        super().__init__(fleet := Fleet(World(0), parents=[0, 0]))
        for controller in fleet.controllers:
            controller.build, controller.skew_ms = CURRENT_BUILD, 0
        zone = fleet.controller_of_domain[ZONE]
        zone.first_master = fleet.controller_of_domain[master].name
        zone.first_strategy = domain_pb2.CONFLICT_STRATEGY_LAST_WRITE_WINS
        zone.autonomy.can_operate_isolated = zone.autonomy.can_deploy_versions = True
        fleet.start()
        Faults(fleet).heal()
        self.settle()
        self.node = self.users.add_node(ZONE)
        self.users.strategies[SIP.name] = strategy()
        self.settle()
        self.users.edit(SIP, {"sip.version": 1, "sip.trunk": 1, "sip.ttl": 1}, staged=staged)
        self.settle()
        self.partition(ZONE)

    def edit_both_sides(self) -> None:
        """The zone changes the trunk, the root later changes the TTL, and the link returns."""
        self.users.edit(SIP, {"sip.trunk": 2}, at=ZONE)
        self.settle()
        self.users.edit(SIP, {"sip.ttl": 2}, at=ROOT)
        self.settle()
        self.heal()
        AtRest(self).check_finished()


@pytest.mark.parametrize(("master", "staged"), [(ZONE, True), (ZONE, False), (ROOT, False)])
def test_node_gets_both_changes_with_one_restart(master: str, staged: bool) -> None:
    story = PartitionedZone(master, staged=staged)

    story.edit_both_sides()

    assert [(values["trunk"], values["ttl"]) for _, values in story.node.restarts] == [(1, 1), (2, 1), (2, 2)]


def test_invariant_finds_a_node_that_gets_one_sides_revision() -> None:
    story = PartitionedZone(ZONE, staged=False)

    with plant_bug("one-side-delivered"), pytest.raises(InvariantViolated, match=r"I46: m0 changes sip\.trunk to 1"):
        story.edit_both_sides()


@pytest.mark.parametrize("name", ["whole-value-wins", "replaced-changes-return", "protections-ranked"])
def test_invariant_finds_a_bug_in_the_merged_value(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tests.simulation.fleet.WITH_ROLLOUTS", 0.0)
    monkeypatch.setattr("tests.simulation.clients.EDITED_RESOURCES", 1)
    monkeypatch.setattr("tests.simulation.clients.RESOURCES", [e for e in RESOURCES if e.aspect == "supply_policy"])

    def simulate_until_violation() -> None:
        for seed in range(60):
            simulate_fleet(seed, parents=(0, 0), kinds={"partition"})

    with plant_bug(name), pytest.raises(InvariantViolated, match="I46"):
        simulate_until_violation()


@pytest.mark.parametrize(
    ("path", "conflict", "is_carried", "is_allowed"),
    [
        (("pinned_registers", "pcr7"), ("pinned_registers", "pcr7"), True, True),
        (("pinned_registers", "pcr7"), ("pinned_registers", "pcr7"), False, False),
        (("pinned_registers", "pcr7"), ("on_failure",), True, False),
        (("members", "user:bob"), ("members", "user:bob"), True, False),
    ],
)
def test_a_reappended_removal_may_lose_to_its_predecessor_only_in_a_conflict_and_if_it_is_no_protection(
    path: Path, conflict: Path, is_carried: bool, is_allowed: bool
) -> None:
    zone, repaired = Origin("zone", "1"), Origin("zone", "1-1")
    added = FieldEdit(Dot(zone, 1), "added", {path: PRESENT}, frozenset({path}), True, frozenset())
    removed = FieldEdit(Dot(zone, 2), "removed", {}, frozenset({path}), True, frozenset({added}))
    copy = replace(removed, dot=Dot(repaired, 2), past=frozenset({added, removed}), repeats=(added,))
    carrier = replace(added, dot=Dot(Origin("region", "1"), 1), changed=frozenset(), past=frozenset({added}))
    edits = [added, removed, copy, carrier] if is_carried else [added, removed, copy]

    assert (not explain_undone_change(edits, path, PRESENT, conflicts=[conflict])) == is_allowed
