"""A change that was lost to a concurrent deletion is a conflict like any other."""

import importlib
import pkgutil
from typing import Any
from unittest import mock

import pytest

import souverix.v1
from controller.fleet.state_view import exists as is_there
from federation.events import aspects
from federation.events.aspects import JOB, LIFECYCLE, ROLE_BINDING
from federation.events.codec import ASPECTS
from federation.events.identifiers import Dot, Key
from federation.state.deletions import VALUE_ASPECTS
from federation.writes.lost_changes import write_deletion_conflicts
from federation.writes.pending_records import write_confirmations
from federation.writes.stream_revocation import last_valid_position
from federation.writes.transfers import authority_key, plan_transfer
from souverix.internal.v1 import event_pb2, records_pb2
from souverix.v1 import domain_pb2
from tests.support.fakes.memory_controller import MemoryController, child_controller, root_controller

ZONE = "edge-a1"
EXISTENCE = Key(ZONE, "policies/p1", aspects.EXISTENCE)

MASTER_WINS = domain_pb2.CONFLICT_STRATEGY_MASTER_WINS
LAST_WRITE_WINS = domain_pb2.CONFLICT_STRATEGY_LAST_WRITE_WINS

#: Each method that deletes a resource of the log, with a subject and the values that users can change.
DELETABLE = {
    "DeleteArtifact": ("artifacts/a", ("artifact",)),
    "DeleteDomain": (f"domains/{ZONE}", ("domain_spec", "supply_policy", "attestation_policy")),
    "DeleteEndorsementKey": ("endorsement-keys/e", ("endorsement_key",)),
    "DeleteTpmManufacturer": ("tpm-manufacturers/m", ("tpm_manufacturer",)),
    "DeleteExemption": ("exemptions/e", ("exemption",)),
    "DeleteVexDocument": ("vex-documents/v", ("vex_document",)),
    "DeleteNode": ("nodes/n", ("node_spec", "desired_state", "drift_waiver", "lifecycle", "attestation_baseline")),
    "DeletePolicy": ("policies/p", ("policy",)),
    "DeleteRelationship": ("relationships/r", ("relationship",)),
    "DeleteRoleBinding": ("bindings/b", ("role_binding",)),
    "DeleteJob": ("jobs/r", ("job",)),
}
KEYS = [Key(ZONE, subject, ASPECTS[aspect]) for subject, aspects in DELETABLE.values() for aspect in aspects]
each_value = pytest.mark.parametrize("key", KEYS, ids=lambda key: key.aspect)

Pair = tuple[MemoryController, MemoryController]


@pytest.fixture
def pair() -> Pair:
    """The root's controller, and that of a zone, which is master-of-record of a policy that both know."""
    root = root_controller()
    zone = child_controller(root, "edge-a1-control", ZONE)
    zone.set_strategy(ZONE, MASTER_WINS)
    put(zone, exists=True)
    zone.write_policy(ZONE, "v1")
    root.receive_from(zone)
    return root, zone


def put(controller: MemoryController, *, exists: bool) -> None:
    """Creates or deletes the policy, under autonomy unless the controller is the zone's."""
    body, in_place = records_pb2.Existence(exists=exists), controller.identity.domain != ZONE
    controller.submit(lambda p: p.write(*EXISTENCE, body, principal="user:a", unconfirmed=in_place))


def meet(root: MemoryController, zone: MemoryController) -> None:
    """Syncs both controllers. In between, the master-of-record records lost changes."""
    zone.receive_from(root)
    zone.submit(write_deletion_conflicts)
    root.receive_from(zone)


@pytest.mark.parametrize("deleted_by", ["master", "other"])
def test_masters_write_wins_and_the_other_can_be_restored(pair: Pair, deleted_by: str) -> None:
    root, zone = pair
    deleting, changing = (zone, root) if deleted_by == "master" else (root, zone)
    put(deleting, exists=False)
    changing.write_policy(ZONE, "v2", unconfirmed=changing is root)
    meet(root, zone)
    for controller in pair:
        winner = controller.state.winner(EXISTENCE)
        assert winner is not None
        assert winner.body().exists == (deleted_by == "other")
        assert EXISTENCE in controller.state.conflicts.open_keys

    put(zone, exists=deleted_by == "master")
    meet(root, zone)
    assert not root.state.conflicts.open_keys
    winner = root.state.winner(EXISTENCE)
    assert winner is not None
    assert winner.body().exists == (deleted_by == "master")


@pytest.mark.parametrize("deleted_by", ["former master", "new master"])
def test_after_a_forced_transfer_writes_of_the_former_master_hide_nothing(pair: Pair, deleted_by: str) -> None:
    root, zone = pair
    record = plan_transfer(root.state, root.name, ZONE, root.name, force=True, reason="it is lost")
    root.submit(lambda p: p.write(*authority_key(ZONE), record, principal="user:a"))
    root.write_policy(ZONE, "v2")
    if deleted_by == "new master":
        zone.write_policy(ZONE, "v3")
        root.submit(lambda p: p.write(*EXISTENCE, records_pb2.Existence(), principal="user:a"))
    else:
        put(zone, exists=False)
    root.submit(write_confirmations)
    root.receive_from(zone)
    assert root.state.lost_changes == {EXISTENCE[:2]}
    root.submit(write_deletion_conflicts)
    assert not root.state.lost_changes
    assert EXISTENCE in root.state.conflicts.open_keys


def test_voiding_a_forged_deletion_restores_the_update_that_it_hid(pair: Pair) -> None:
    root, zone = pair
    positions = {
        stream: last_valid_position(progress)
        for stream, progress in root.state.streams.items()
        if stream.origin == zone.identity.origin
    }
    update = root.write_policy(ZONE, "v2", unconfirmed=True)
    claim = (Dot(root.identity.origin, 10**9),)
    with mock.patch("federation.writes.proposal.deletion_context", return_value=claim):
        put(zone, exists=False)
    meet(root, zone)
    assert [sibling.body().exists for sibling in root.state.siblings(EXISTENCE)] == [False]

    root.revoke_controller(zone.name, positions)

    assert [sibling.body().exists for sibling in root.state.siblings(EXISTENCE)] == [True]
    assert root.state.siblings(Key(ZONE, update.subject, update.aspect)) == (update,)


def test_deleting_an_observed_change_causes_no_conflict(pair: Pair) -> None:
    root, zone = pair
    root.write_policy(ZONE, "v2", unconfirmed=True)
    put(root, exists=False)
    meet(root, zone)
    assert not zone.state.conflicts.open_keys
    winner = zone.state.winner(EXISTENCE)
    assert winner is not None
    assert not winner.body().exists


def test_several_lost_changes_of_a_subject_are_one_conflict(pair: Pair) -> None:
    root, zone = pair
    put(zone, exists=False)
    for version in ("v2", "v3"):
        root.write_policy(ZONE, version, unconfirmed=True)
        meet(root, zone)
    assert len(zone.state.siblings(EXISTENCE)) == 2


def change(controller: MemoryController, key: Key, principal: str = "user:a") -> None:
    """Writes a value one second after all earlier writes."""
    body = getattr(event_pb2.Event(), key.aspect)
    if key.aspect == "domain_spec":
        body = controller.state.siblings(key)[0].body()
    write(controller, key, body, principal)


def write(controller: MemoryController, key: Key, body: Any, principal: str = "user:a") -> None:
    controller.now_ms += 1000
    in_place = controller.identity.domain != ZONE
    controller.submit(lambda p: p.write(*key, body, principal=principal, unconfirmed=in_place))


def create_shared_resource(pair: Pair, key: Key) -> Key:
    """Creates a resource that both know, and returns the key of its existence."""
    root, zone = pair
    existence = Key(*key[:2], aspects.EXISTENCE)
    write(zone, existence, records_pb2.Existence(exists=True))
    change(zone, key)
    meet(root, zone)
    root.now_ms = zone.now_ms
    return existence


def test_every_resource_that_can_be_deleted_is_tested() -> None:
    modules = [module.name for module in pkgutil.iter_modules(souverix.v1.__path__)]
    files = [importlib.import_module(f"souverix.v1.{m}").DESCRIPTOR for m in modules if m.endswith("_pb2")]
    methods = {m.name for file in files for s in file.services_by_name.values() for m in s.methods}
    # A payload is a file of one replica, and nobody can change it.
    assert {m for m in methods if m.startswith("Delete")} == {*DELETABLE, "DeletePayload", "DeleteReplica"}
    assert sorted(key.aspect for key in KEYS) == sorted(VALUE_ASPECTS)
    for _, values in DELETABLE.values():
        assert len({ASPECTS[name].lane for name in values}) == 1


@each_value
@pytest.mark.parametrize("strategy", [MASTER_WINS, LAST_WRITE_WINS], ids=["master", "last"])
@pytest.mark.parametrize("deleted_by", ["master", "other"])
@pytest.mark.parametrize("later", ["deletion", "change"])
def test_a_deletion_and_a_concurrent_change_of_any_resource_are_a_conflict(
    pair: Pair, key: Key, strategy: domain_pb2.ConflictStrategy, deleted_by: str, later: str
) -> None:
    root, zone = pair
    zone.set_strategy(ZONE, strategy)
    existence = create_shared_resource(pair, key)
    deleting, changing = (zone, root) if deleted_by == "master" else (root, zone)
    (deleting if later == "deletion" else changing).now_ms += 100
    write(deleting, existence, records_pb2.Existence(exists=False))
    change(changing, key)
    zone.now_ms += 1000
    meet(root, zone)
    change_wins = later == "change" if strategy == LAST_WRITE_WINS else changing is zone
    for controller in pair:
        assert list(controller.state.conflicts.open_keys) == [existence]
        winner = controller.state.winner(existence)
        assert winner is not None
        assert winner.body().exists == (
            change_wins and key.aspect not in ("role_binding", "endorsement_key", "tpm_manufacturer")
        )


@each_value
def test_deletion_that_observed_all_writes_causes_no_conflict(pair: Pair, key: Key) -> None:
    root, zone = pair
    write(root, create_shared_resource(pair, key), records_pb2.Existence(exists=False))
    meet(root, zone)
    assert not root.state.conflicts.open_keys


def test_records_derived_from_reports_do_not_revive_a_deleted_node(pair: Pair) -> None:
    root, zone = pair
    key = Key(ZONE, "nodes/n", LIFECYCLE)
    write(root, create_shared_resource(pair, key), records_pb2.Existence(exists=False))
    change(zone, key, f"controller:{zone.name}")
    meet(root, zone)
    assert not root.state.conflicts.open_keys


def test_a_later_change_by_a_former_master_does_not_undo_its_successors_deletion(pair: Pair) -> None:
    root, zone = pair
    zone.set_strategy(ZONE, LAST_WRITE_WINS)
    key = Key(ZONE, "jobs/r", JOB)
    existence = create_shared_resource(pair, key)
    record = plan_transfer(root.state, root.name, ZONE, root.name, force=True, reason="it is lost")
    root.submit(lambda p: p.write(*authority_key(ZONE), record, principal="user:a"))
    root.submit(lambda p: p.write(*existence, records_pb2.Existence(), principal="user:a"))
    change(zone, key)
    root.now_ms = zone.now_ms
    root.receive_from(zone)
    root.submit(write_deletion_conflicts)
    assert existence in root.state.conflicts.open_keys
    assert not is_there(root.state, *existence[:2])


def test_a_revoked_binding_stays_revoked_after_a_transfer(pair: Pair) -> None:
    root, zone = pair
    key = Key(ZONE, "bindings/b", ROLE_BINDING)
    existence = create_shared_resource(pair, key)
    write(zone, existence, records_pb2.Existence(exists=False))
    record = plan_transfer(root.state, root.name, ZONE, root.name, force=True, reason="it is lost")
    root.submit(lambda p: p.write(*authority_key(ZONE), record, principal="user:a"))
    change(root, key)
    root.receive_from(zone)
    root.submit(write_deletion_conflicts)
    assert existence in root.state.conflicts.open_keys
    assert not is_there(root.state, *existence[:2])
