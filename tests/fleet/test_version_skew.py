"""Controllers with different feature levels never silently ignore or erase each other's data.

All controllers share this process's schema. A test therefore either assigns the next level to an existing part of the
schema, or writes bytes that the schema lacks.
"""

from collections.abc import Callable, Iterator
from typing import Any
from unittest.mock import AsyncMock

import grpc
import pytest
from google.protobuf.empty_pb2 import Empty

from controller.fleet.enrollment import hardware
from controller.fleet.enrollment.tokens import COLLECTION as TOKENS
from controller.replica.directory import ReplicaDirectory
from federation.events import aspects, codec, features
from federation.events.identifiers import Key, Lane
from federation.writes.proposal import Proposal
from souverix.node.main import main as souverix_node
from souverix.trust.certificates import to_der
from souverix.trust.secret_values import REDACTED_PREFIX
from souverix.v1 import command_pb2, controller_pb2, endorsement_pb2, job_pb2, node_pb2, policy_pb2, replica_pb2
from souverix.version import FEATURE_LEVEL, MAX_SKEW_LEVELS, VERSION
from tests.fleet.fleet import RECONNECT_TIME_S, Controller, Fleet
from tests.fleet.levels import restart_at_level
from tests.fleet.node_config import delivered_config
from tests.fleet.replication import open_conflicts
from tests.fleet.runtime import run_command
from tests.fleet.theft import replica_of
from tools.lab.swtpm import Manufacturer

NEXT_LEVEL = FEATURE_LEVEL + 1

#: Field 1999 with the value 1.
FUTURE_FIELD = b"\xf8\x7c\x01"

BIND_AUDITOR = "create role-binding {}/audit --role auditor --member user:bob --member user:eve"


@pytest.fixture
def assign_next_level(monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[str], None]]:
    """Yields a function that gives the next level to the field, enum value or event type with a given name."""

    def clear_caches() -> None:
        features.get_aspect_level.cache_clear()
        features._find_relevant_fields.cache_clear()  # noqa: SLF001 only this fixture changes the schema

    def assign(name: str) -> None:
        monkeypatch.setattr(features, "get_declared_level", lambda element: NEXT_LEVEL if element.name == name else 1)
        clear_caches()

    yield assign
    clear_caches()


def write_unvalidated(fleet: Fleet, key: Key, change: Callable[[Any], object] | None = None) -> None:
    """Rewrites a record at the root without API validation. By default, adds `FUTURE_FIELD` to it."""

    def write(proposal: Proposal) -> None:
        body = key.read(proposal) or Empty()
        if change is None:
            body.MergeFromString(FUTURE_FIELD)
        else:
            change(body)
        proposal.write(*key, body, principal="user:alice")

    async def submit() -> None:
        await replica_of(fleet.root).journal().submit(write)

    fleet.clock.run(submit())
    fleet.advance(seconds=3)


def get_rejection(at: Controller, *command: object, user: str = "") -> str:
    """Runs a command that must fail, and returns its error on one line."""
    result = at.ctl(*command, user=user, code=None)
    assert result.code
    return " ".join(result.err.split())


def list_levels(at: Controller) -> list[int]:
    controllers = at.api.ListControllers(controller_pb2.ListControllersRequest()).controllers
    return [controller.build.feature_level for controller in controllers]


def test_bundles_carry_versions_and_excessive_skew_is_reported(fleet: Fleet) -> None:
    root, island = fleet.root, fleet.add_air_gapped_controller("island")
    root.send_bundle(island)
    island.admin = root.admin
    island.send_bundle(root)
    assert root.ctl("get controllers").out.count(VERSION) == 2
    assert VERSION in root.ctl("describe domain island").out

    too_high = FEATURE_LEVEL + MAX_SKEW_LEVELS + 1
    restart_at_level(fleet, too_high, root)
    root.send_bundle(island)
    fleet.advance(seconds=3)
    for controller in (root, island):
        [item] = controller.attention("VERSION_SKEW")
        assert f"{root.id} (0.{too_high}.0, level {too_high})" in item.cause

    restart_at_level(fleet, too_high - 1, root)
    assert not root.attention("VERSION_SKEW")


def test_a_site_that_never_sends_a_bundle_has_the_level_with_which_it_joined(
    fleet: Fleet, assign_next_level: Callable[[str], None]
) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("controller.install.join.FEATURE_LEVEL", NEXT_LEVEL)
        island = fleet.add_air_gapped_controller("island")
    restart_at_level(fleet, NEXT_LEVEL, fleet.root)
    assign_next_level("ROLE_AUDITOR")

    fleet.root.ctl(BIND_AUDITOR.format("global"))

    # The site's own record replaces that of the join, even if it names a lower level.
    fleet.root.send_bundle(island)
    island.send_bundle(fleet.root)
    assert list_levels(fleet.root) == [NEXT_LEVEL, FEATURE_LEVEL]


def test_a_controller_whose_parent_recorded_no_level_lags(
    fleet: Fleet, assign_next_level: Callable[[str], None]
) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("controller.features.enrollment.children.record_joined_build", lambda *_, **__: None)
        island = fleet.add_air_gapped_controller("island")
    restart_at_level(fleet, NEXT_LEVEL, fleet.root)
    assign_next_level("ROLE_AUDITOR")

    assert f"would reach {island.id} (version unknown)" in get_rejection(fleet.root, BIND_AUDITOR.format("global"))


def test_a_controller_publishes_the_level_of_its_oldest_replica(fleet: Fleet) -> None:
    zone = fleet.add_controller("zone")
    restart_at_level(fleet, NEXT_LEVEL, zone)
    assert list_levels(fleet.root) == [FEATURE_LEVEL, NEXT_LEVEL]

    standby = replica_pb2.Replica(id="r2", build={"version": "0.1.0", "feature_level": 1})
    never_started = replica_pb2.Replica(id="r3")
    directory = ReplicaDirectory(replica_of(zone))
    records = [standby.SerializeToString(), never_started.SerializeToString()]
    directory.etcd = AsyncMock(records=AsyncMock(return_value=records))
    fleet.clock.run(directory.read())
    fleet.advance(seconds=3)
    assert list_levels(fleet.root) == [FEATURE_LEVEL, 1]


def test_a_write_is_rejected_while_one_of_its_recipients_lags(
    fleet: Fleet, assign_next_level: Callable[[str], None]
) -> None:
    root, zone, island = fleet.root, fleet.add_controller("zone"), fleet.add_air_gapped_controller("island")
    restart_at_level(fleet, NEXT_LEVEL, root)
    assign_next_level("ROLE_AUDITOR")

    assert (
        f"uses Role.ROLE_AUDITOR, which requires feature level {NEXT_LEVEL}, but would reach "
        f"{island.id} ({VERSION}, level {FEATURE_LEVEL}), {zone.id} ({VERSION}, level {FEATURE_LEVEL})"
    ) in get_rejection(root, BIND_AUDITOR.format("global"))

    restart_at_level(fleet, NEXT_LEVEL, zone)
    root.ctl(BIND_AUDITOR.format("zone"))

    restart_at_level(fleet, FEATURE_LEVEL, zone)
    assert list_levels(root) == [NEXT_LEVEL, FEATURE_LEVEL, FEATURE_LEVEL]
    root.ctl("set role-binding zone/audit --member user:bob")
    root.ctl("delete role-binding zone/audit")
    assert "VERSION_SKEW" in get_rejection(root, BIND_AUDITOR.format("zone"))
    assert "VERSION_SKEW" in get_rejection(root, BIND_AUDITOR.format("zone"), "--dry-run")

    root.ctl(BIND_AUDITOR.format("zone"), "--allow-version-skew")  # The root forwards this write.
    build = f"0.{FEATURE_LEVEL}.0, level {FEATURE_LEVEL}"
    assert f'"lagging_controllers": "{zone.id} ({build})"' in zone.ctl("get audit -o json").out


def test_a_nested_field_needs_an_override_only_when_it_changes(
    fleet: Fleet, assign_next_level: Callable[[str], None]
) -> None:
    root = fleet.root
    assign_next_level("target_version")
    root.ctl("create policy global/base --version app=1 --yes --allow-version-skew")
    root.ctl("set policy global/base --policy-version v2 --yes")
    assert ".target_version, which requires" in get_rejection(root, "set policy global/base --version app=2 --yes")
    root.ctl("delete policy global/base --yes")


def test_a_core_event_type_has_no_override_but_a_revocation_is_never_held_back(
    fleet: Fleet, assign_next_level: Callable[[str], None]
) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    assign_next_level("authority")
    transfer = "federation transfer-authority zone --reason drill --allow-version-skew --to"
    assert "cannot be overridden" in get_rejection(root, transfer, root.id)

    assign_next_level("retirement")
    root.ctl("federation retire", zone.name, "--reason=closed", "--force", "--yes")


@pytest.mark.parametrize("change", [None, lambda spec: setattr(spec, "role", 99)], ids=["field", "role"])
def test_a_binding_with_unknown_data_grants_nothing_and_can_be_deleted(fleet: Fleet, change: Any) -> None:
    root, bob = fleet.root, fleet.add_user("bob")
    root.ctl("create role-binding global/next --role viewer --member user:bob")
    root.ctl("get domain global", user=bob)
    write_unvalidated(fleet, Key("global", "bindings/next", aspects.ROLE_BINDING), change)

    assert get_rejection(root, "get domain global", user=bob)
    listing = root.ctl("get role-bindings")
    assert "next" in listing.out
    assert "newer release" in listing.err
    assert root.attention("UNSUPPORTED_DATA")

    root.ctl("delete role-binding global/next")
    fleet.advance(seconds=3)
    assert not root.attention("UNSUPPORTED_DATA")


def test_a_revision_with_unknown_data_is_reported_only_until_it_is_superseded(fleet: Fleet) -> None:
    root = fleet.root
    root.ctl("create policy global/base --version app=1 --yes")
    policy = root.api.GetPolicy(policy_pb2.GetPolicyRequest(name="domains/global/policies/base")).policy
    key = Key("global", f"revisions/base.{policy.latest_revision}", aspects.POLICY_REVISION)
    write_unvalidated(fleet, key, lambda record: record.spec.components["app"].MergeFromString(FUTURE_FIELD))
    assert root.attention("UNSUPPORTED_DATA")

    root.ctl("delete policy global/base --yes")
    fleet.advance(seconds=3)
    assert not root.attention("UNSUPPORTED_DATA")


def test_a_supply_policy_with_an_unknown_field_is_reported_and_admits_nothing(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    root.ctl("set supply-policy global --severity-limit high --allow-incomplete-scan")
    key = Key("global", "domains/global", aspects.SUPPLY_POLICY)
    write_unvalidated(fleet, key)

    [item] = zone.attention("UNSUPPORTED_DATA", domain="zone")
    assert "field 1999 of SupplyPolicySpec" in item.cause
    register = f"create artifact zone/app --kind package --component app --component-version 1 --digest sha256:{0:064}"
    for command in (register, "create policy zone/base --version app=1 --yes"):
        assert "too old to enforce" in get_rejection(zone, command, "--allow-version-skew")

    write_unvalidated(fleet, key, lambda spec: spec.DiscardUnknownFields())
    zone.ctl(register)
    assert not zone.attention("UNSUPPORTED_DATA")


def test_an_update_does_not_erase_an_unknown_field(fleet: Fleet) -> None:
    root = fleet.root
    root.ctl("create policy global/base --policy-version v1 --yes")
    write_unvalidated(fleet, Key("global", "policies/base", aspects.POLICY))
    update = policy_pb2.Policy(name="domains/global/policies/base", spec={"version": "v2"})
    policy = root.api.UpdatePolicy(policy_pb2.UpdatePolicyRequest(policy=update)).policy
    assert policy.spec.SerializeToString().count(FUTURE_FIELD) == 1

    policy.DiscardUnknownFields()
    with pytest.raises(grpc.RpcError) as rejection:
        root.api.UpdatePolicy(policy_pb2.UpdatePolicyRequest(policy=policy, update_mask={"paths": ["spec"]}))
    assert "would erase" in str(rejection.value.details())


def test_a_command_with_an_unknown_option_is_not_sent(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    # Accept the command, as a newer parent would.
    monkeypatch.setattr("controller.rpc.calls.reject_unknown_fields", lambda request: None)
    fleet.add_node("edge-7")
    request = command_pb2.IssueCommandRequest(targets={"nodes": ["edge-7"]})
    request.action.ping.MergeFromString(FUTURE_FIELD)
    command = fleet.root.api.IssueCommand(request, metadata=[("souverix-allow-version-skew", "true")]).command
    fleet.advance(seconds=5)

    assert "CONTROLLER_TOO_OLD" in fleet.root.ctl("get command", command.name).out


def test_an_unknown_event_type_is_replicated_and_still_reported_after_a_restart(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    root.ctl("create node edge-7")
    monkeypatch.setitem(codec.BODY_TAGS, "unknown_state", b"\xfa\x3f")  # Field 1023.
    write_unvalidated(fleet, Key("global", "nodes/edge-7", codec.UNKNOWN_ASPECTS[Lane.STATE]))
    restart_at_level(fleet, FEATURE_LEVEL, zone)

    for controller in (root, zone):
        [item] = controller.attention("UNSUPPORTED_DATA")
        assert "an unknown event type" in item.cause
        assert not controller.attention("STATE_MISMATCH")
    assert "cannot copy" in get_rejection(root, "set placement edge-7 --domain zone")
    root.ctl("set placement edge-7 --domain zone --allow-version-skew")
    assert '"erased_data": "events of unknown types"' in root.ctl("get audit -o json").out


def test_each_new_use_of_a_feature_needs_an_override(fleet: Fleet, assign_next_level: Callable[[str], None]) -> None:
    fleet.root.ctl("create policy global/base --version app=1 --yes")
    assign_next_level("target_version")
    assert "VERSION_SKEW" in get_rejection(fleet.root, "set policy global/base --version sip=1 --yes")


def test_the_items_of_a_batch_are_checked_separately(fleet: Fleet, assign_next_level: Callable[[str], None]) -> None:
    fleet.root.ctl("create node tagged --tag edge")
    fleet.root.ctl("create node untagged")
    assign_next_level("tags")
    request = node_pb2.BatchUpdateNodesRequest()
    for name in ("nodes/tagged", "nodes/untagged"):
        request.items.add(node={"name": name, "spec": {"tags": ["edge"], "labels": {"rack": "a"}}})

    results = fleet.root.api.BatchUpdateNodes(request).results
    assert [result.status.reason for result in results] == ["", "VERSION_SKEW"]


def test_a_rejected_item_does_not_exempt_the_next_from_admission(
    fleet: Fleet, assign_next_level: Callable[[str], None]
) -> None:
    fleet.root.ctl("create node first")
    fleet.root.ctl("create node second")
    assign_next_level("tags")
    request = node_pb2.BatchUpdateNodesRequest()
    request.items.add(node={"name": "nodes/first", "spec": {"tags": ["edge"]}})
    desired_state = {"components": {"app": {"configuration": {"password": f"{REDACTED_PREFIX}0"}}}}
    request.items.add(node={"name": "nodes/second", "desired_state": desired_state})

    first, second = fleet.root.api.BatchUpdateNodes(request).results
    assert first.status.reason == "VERSION_SKEW"
    assert "is a placeholder from a watch" in second.status.message


def import_key(fleet: Fleet, fingerprint: str, *tags: str) -> None:
    request = endorsement_pb2.ImportEndorsementKeysRequest(domain="global", replace=True)
    request.entries.add(fingerprint=fingerprint, node="edge-7", tags=tags)
    fleet.root.api.ImportEndorsementKeys(request)


def test_a_replacement_is_not_exempt_as_a_deletion(fleet: Fleet, assign_next_level: Callable[[str], None]) -> None:
    import_key(fleet, "a" * 64)
    assign_next_level("tags")
    with pytest.raises(grpc.RpcError) as rejection:
        import_key(fleet, "b" * 64, "edge")
    assert f"requires feature level {NEXT_LEVEL}" in str(rejection.value.details())


def test_an_endorsement_key_with_an_unknown_field_admits_no_tpm(fleet: Fleet) -> None:
    state, fingerprint = replica_of(fleet.root).state, "a" * 64
    import_key(fleet, fingerprint)
    assert hardware.find_listing(state, "global", fingerprint)

    write_unvalidated(fleet, Key("global", hardware.get_entry_subject(fingerprint), aspects.ENDORSEMENT_KEY))
    assert not hardware.find_listing(state, "global", fingerprint)
    assert hardware.find_listing(state, "global", fingerprint, include_unsupported=True)
    assert not hardware.listing_domain(state, "global", "edge-7", fingerprint)


def test_a_job_with_an_unknown_field_waits(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("controller.rpc.calls.reject_unknown_fields", lambda request: None)  # Like a newer parent.
    root = fleet.root
    fleet.add_node("edge-7")
    request = job_pb2.CreateJobRequest(domain="global", job_id="probe", spec={"action": {"ping": {}}})
    request.spec.MergeFromString(FUTURE_FIELD)
    root.api.CreateJob(request, metadata=[("souverix-allow-version-skew", "true")])
    fleet.advance(seconds=10)

    assert not list(replica_of(root).state.iter_subjects("global", "commands"))
    assert root.attention("UNSUPPORTED_DATA")


def test_a_node_in_an_unknown_phase_can_be_wiped(fleet: Fleet) -> None:
    fleet.add_node("edge-7")
    write_unvalidated(
        fleet, Key("global", "nodes/edge-7", aspects.LIFECYCLE), lambda state: setattr(state, "phase", 99)
    )
    fleet.root.ctl("set lifecycle edge-7 start-emergency-decommission --reason stolen")


def test_aborting_and_deleting_a_staged_policy_need_no_override(
    fleet: Fleet, assign_next_level: Callable[[str], None]
) -> None:
    root = fleet.root
    fleet.add_node("edge-7")
    root.ctl("create policy global/base --config app:port=1 --soak-time 1h --yes")
    assign_next_level("soak_time")
    fleet.advance(seconds=3)
    root.ctl("rollout abort global/base --reason test")
    root.ctl("delete policy global/base --yes")


def test_the_event_log_says_that_it_withholds_unknown_fields(fleet: Fleet) -> None:
    fleet.root.ctl("create policy global/base --policy-version v1 --yes")
    write_unvalidated(fleet, Key("global", "policies/base", aspects.POLICY))

    events = fleet.root.api.ListLogEvents(controller_pb2.ListLogEventsRequest()).events
    assert [list(event.withheld_fields) for event in events if event.type == "policy"] == [["unknown_fields"], []]


def test_a_site_cannot_block_its_move_by_claiming_a_level_that_no_release_has(fleet: Fleet) -> None:
    zone, _ = fleet.add_controller("zone"), fleet.add_controller("region", level="regional")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("controller.replica.replica.FEATURE_LEVEL", 0)
        zone.restart()
    fleet.advance(seconds=10)

    assert "zone moved under region" in fleet.root.ctl("federation move zone --new-parent region --as moved --yes").out


def test_a_site_move_checks_feature_levels_and_unknown_event_types(
    fleet: Fleet, assign_next_level: Callable[[str], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    root, zone, region = fleet.root, fleet.add_controller("zone"), fleet.add_controller("region", level="regional")
    move = "federation move zone --new-parent region --as moved --yes"
    for domain, recipient in (("region", zone), ("zone", region)):
        assign_next_level("ROLE_AUDITOR")
        root.ctl(BIND_AUDITOR.format(domain), "--allow-version-skew")
        assert f"level {NEXT_LEVEL}, but the move would send it to {recipient.id}" in get_rejection(root, move)
        root.ctl(move, "--dry-run", "--allow-version-skew")
        root.ctl(f"delete role-binding {domain}/audit")
    root.ctl(move, "--dry-run")

    assign_next_level("authority")
    rejection = get_rejection(root, move, "--allow-version-skew")
    assert "the data of region" in rejection
    assert "cannot be overridden" in rejection

    assign_next_level("")
    monkeypatch.setitem(codec.BODY_TAGS, "unknown_state", b"\xfa\x3f")  # Field 1023.
    write_unvalidated(fleet, Key("zone", "policies/planted", codec.UNKNOWN_ASPECTS[Lane.STATE]))
    assert "cannot copy" in get_rejection(root, move)
    assert "zone moved under region" in root.ctl(move, "--allow-version-skew").out
    assert '"erased_data": "events of unknown types"' in root.ctl("get audit -o json").out


@pytest.mark.parametrize(
    ("key", "select"),
    [
        (Key("global", "domains/global", aspects.DOMAIN_SPEC), lambda spec: spec.freezes.add()),
        (Key("global", "nodes/n1", aspects.DESIRED_STATE), lambda spec: spec.constraints),
        (Key("global", "policies/base", aspects.POLICY), lambda spec: spec.strategy),
    ],
    ids=["freeze", "node constraints", "strategy"],
)
def test_an_unknown_restriction_holds_back_updates_but_not_rollbacks(fleet: Fleet, key: Key, select: Any) -> None:
    root, node = fleet.root, fleet.add_node("n1")

    def get_port_after(command: str) -> Any:
        root.ctl(command)
        fleet.advance(seconds=30)
        return delivered_config(node)["port"]

    fleet.add_node("n2")  # Is still soaking at the abort, when n1 has finished and its rollback is not urgent.
    root.ctl("set desired-state n1 --config app:site=depot")
    assert get_port_after("create policy global/base --config app:port=1 --yes") == 1
    assert get_port_after("set policy global/base --config app:port=2 --soak-time 20s --wave id=n1 --yes") == 2
    write_unvalidated(fleet, key, lambda spec: select(spec).MergeFromString(FUTURE_FIELD))

    assert get_port_after("rollout abort global/base --reason test") == 1
    assert get_port_after("set policy global/base --config app:port=3 --yes") == 1
    assert "a newer controller" in root.ctl("rollout status global/base -o json").out
    assert get_port_after("rollout override global/base --reason urgent") == 3


def test_an_unknown_constraint_holds_back_an_unstaged_change(fleet: Fleet) -> None:
    node, key = fleet.add_node("n1"), Key("global", "domains/global", aspects.DOMAIN_SPEC)
    fleet.root.ctl("set desired-state n1 --config app:port=1")
    fleet.advance(seconds=5)
    write_unvalidated(fleet, key, lambda spec: spec.constraints.MergeFromString(FUTURE_FIELD))
    fleet.root.ctl("set desired-state n1 --config app:port=2")
    fleet.advance(seconds=5)
    assert delivered_config(node)["port"] == 1

    write_unvalidated(fleet, key, lambda spec: spec.DiscardUnknownFields())
    assert delivered_config(node)["port"] == 2


def test_a_conflict_shows_unknown_fields_and_its_resolution_keeps_them(fleet: Fleet) -> None:
    root, zone, key = fleet.root, fleet.add_controller("zone"), Key("zone", "nodes/n1", aspects.NODE_SPEC)
    root.ctl("create node n1 --domain zone")
    fleet.partition(zone)
    zone.ctl("label node n1 rack=a")
    fleet.advance(seconds=1)
    write_unvalidated(fleet, key)
    fleet.heal(zone)
    fleet.advance(seconds=RECONNECT_TIME_S)
    [conflict] = open_conflicts(zone)

    assert "#1999" in zone.ctl("describe conflict", conflict.name).out
    assert "does not support" in get_rejection(zone, "set conflict", conflict.name, "--keep-both")
    assert "would erase" in get_rejection(zone, "set conflict", conflict.name, "--winner", zone.id)
    zone.ctl("set conflict", conflict.name, "--winner", root.id)
    assert FUTURE_FIELD in key.require(replica_of(zone).state).SerializeToString()


def test_a_join_token_with_an_unknown_field_enrolls_nothing(fleet: Fleet) -> None:
    root = fleet.root
    token = root.create_token("--node", "n1")
    *_, subject = replica_of(root).state.iter_subjects("global", TOKENS)
    key = Key("global", subject, aspects.JOIN_TOKEN)
    write_unvalidated(fleet, key, lambda record: record.spec.MergeFromString(FUTURE_FIELD))

    files = ("--config", fleet.directory / "n1.toml", "--state-dir", fleet.directory / "n1")
    result = run_command(souverix_node, ("join", token, *files, "--controller", root.address), code=None)
    assert result.code
    assert "too old to enforce" in result.err


def test_a_tpm_manufacturer_with_an_unknown_field_is_not_trusted(fleet: Fleet) -> None:
    state, certificate = replica_of(fleet.root).state, fleet.directory / "acme.der"
    certificate.write_bytes(to_der(Manufacturer().root))
    fleet.root.ctl("create tpm-manufacturer global/acme --certificates", certificate)
    subject = f"{aspects.TPM_MANUFACTURER.options.write.collection}/acme"
    assert hardware.read_manufacturer_cas(state, "global", subject) is not None

    write_unvalidated(fleet, Key("global", subject, aspects.TPM_MANUFACTURER))
    assert hardware.read_manufacturer_cas(state, "global", subject) is None
    fleet.root.ctl("delete tpm-manufacturer global/acme")
