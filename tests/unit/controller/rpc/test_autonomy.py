"""Tests that autonomy flags restrict a disconnected controller in every RPC that has the restricted effect."""

import contextlib
from collections.abc import AsyncIterator
from datetime import timedelta
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest

from controller.app import FEATURES
from controller.features.peers.site import describe_site
from controller.fleet.state_view import timestamp
from controller.pki.signing import Ed25519Signer
from controller.scheduling.steady_clock import wall_clock_ms
from controller.sync.autonomy import is_autonomy_restricted
from controller.sync.bundle.ledger import BUNDLES_DIRECTORY, BundleLedger
from federation.errors import AuthorityError, InsufficientAutonomy
from federation.events import aspects
from federation.events.identifiers import Key
from souverix.internal.v1 import bundle_pb2
from souverix.v1 import authority_pb2, connectivity_pb2, lifecycle_pb2, node_pb2, policy_pb2
from tests.support.builders.components import app, running_app
from tests.unit.controller.features.rollouts.rbac_steps import assigned_version
from tests.unit.controller.harness import Controller, as_caller
from tests.unit.controller.unlinked_federation import run_unlinked_federation

pytestmark = pytest.mark.federation

OPERATE, POLICIES, VERSIONS = "can_operate_isolated", "can_modify_policies", "can_deploy_versions"
ZONE, PARENT = "zone", "global-control"
ROLLOUT = f"domains/{ZONE}/policies/r"
V2 = {"components": app("2.0")}

#: A call: the module of its request, its method, and the fields of its request.
Call = tuple[str, str, dict[str, Any]]


def desired_state_fields(**fields: Any) -> dict[str, Any]:
    return {"node": {"name": "nodes/n1", "desired_state": fields}}


def command(**action: Any) -> Call:
    return "command", "IssueCommand", {"targets": {"nodes": ["n1"]}, "action": action}


def policy(policy_id: str, **spec: Any) -> Call:
    return "policy", "CreatePolicy", {"domain": ZONE, "policy_id": policy_id, "spec": spec}


def job(**action: Any) -> Call:
    return "job", "CreateJob", {"domain": ZONE, "job_id": "j", "spec": {"action": action}}


def order(action: str) -> Call:
    return "rollout", "ControlRollout", {"name": ROLLOUT, "action": f"ROLLOUT_ACTION_{action}"}


def transition(name: str, **details: str) -> Call:
    fields = {"name": "nodes/n1", "transition": f"LIFECYCLE_TRANSITION_{name}", "reason": "why"}
    return "node", "TransitionNode", fields | details


def create_binding_call(binding_id: str) -> Call:
    spec = {"role": "ROLE_VIEWER", "members": ["user:bob"]}
    return "access", "CreateRoleBinding", {"domain": ZONE, "binding_id": binding_id, "spec": spec}


#: The calls that populate the zone before the partition.
BEFORE: list[Call] = [
    ("domain", "CreateDomain", {"domain_id": "lab", "spec": {"parent": ZONE}}),
    ("policy", "CreatePolicy", {"domain": "lab", "policy_id": "lab", "spec": {"components": app("9")}}),
    ("node", "CreateNode", {"domain": ZONE, "node_id": "n1", "spec": {}}),
    transition("ENROLL"),
    transition("ACTIVATE"),
    policy("weak", components=app("0.9"), priority=1),
    policy("base", components=app("1.0"), priority=2),
    policy("canary", components=app("3.0"), priority=3, tags=["canary"]),
    policy("r", components=app("1.5"), tags=["none"], strategy={}),
    ("policy", "UpdatePolicy", {"policy": {"name": ROLLOUT, "spec": V2}}),
    create_binding_call("bob"),
]

#: Calls, each with the flag that it needs.
NEEDS: list[tuple[str, Call]] = [
    (VERSIONS, policy("p", **V2)),
    (VERSIONS, ("policy", "DeletePolicy", {"name": f"domains/{ZONE}/policies/base"})),
    (VERSIONS, ("node", "UpdateNode", desired_state_fields(**V2))),
    (VERSIONS, ("node", "UpdateNode", {"node": {"name": "nodes/n1", "spec": {"tags": ["canary"]}}})),
    (VERSIONS, ("node", "MoveNode", {"name": "nodes/n1", "domain": "lab"})),
    (VERSIONS, ("node", "CreateNode", {"domain": ZONE, "node_id": "n2", "desired_state": V2})),
    (VERSIONS, order("UNDO")),
    (VERSIONS, order("RETRY")),
    (VERSIONS, order("RESUME")),
    (POLICIES, policy("p", components=app(configuration={"level": "debug"}))),
    (POLICIES, ("node", "UpdateNode", desired_state_fields(components=app(configuration={"level": "debug"})))),
    (POLICIES, create_binding_call("more")),
    (OPERATE, ("node", "CreateNode", {"domain": ZONE, "node_id": "n2"})),
    (OPERATE, ("node", "DeleteNode", {"name": "nodes/n1"})),
    (OPERATE, transition("DEGRADE")),
    (OPERATE, ("domain", "CreateDomain", {"domain_id": "d", "spec": {"parent": ZONE}})),
    (OPERATE, ("domain", "RegisterChild", {"domain_id": "c", "public_key": Ed25519Signer.generate().public_key})),
    (OPERATE, ("domain", "RetireDomain", {"name": "domains/lab", "reason": "why"})),
]

ALWAYS_ALLOWED: list[Call] = [
    ("revocation", "RevokeCertificate", {"domain": ZONE, "identity": {"principal": "user:bob"}, "reason": "why"}),
    ("access", "DeleteRoleBinding", {"name": f"domains/{ZONE}/bindings/bob"}),
    transition("QUARANTINE", exit_condition="examined"),
    order("PAUSE"),
    order("ABORT"),
    command(ping={}),
    job(restart={}),
]


async def call(controller: Controller, what: Call, *, dry_run: bool = True) -> Any:
    module, method, fields = what
    request = getattr(import_module(f"souverix.v1.{module}_pb2"), f"{method}Request")(**fields)
    request.validate_only = dry_run
    return await getattr(controller.api, "".join(f"_{c}" if c.isupper() else c for c in method))(request, as_caller())


class Pair:
    """The root's controller `root`, and the zone's controller `zone`, which cannot reach it."""

    def __init__(self, root: Controller, here: Controller) -> None:
        self.root, self.zone = root, here

    async def declare(self, *flags: str, **fields: Any) -> None:
        record = authority_pb2.AuthorityRecord()
        record.CopyFrom(self.root.state.authority.records[ZONE])
        record.autonomy.CopyFrom(authority_pb2.Autonomy(**dict.fromkeys(flags, True)))
        record.MergeFrom(authority_pb2.AuthorityRecord(**fields))
        await self.root.write(Key(ZONE, f"domains/{ZONE}", aspects.AUTHORITY), record)
        await self.zone.receive_from(self.root)


@contextlib.asynccontextmanager
async def pair_in(directory: Path) -> AsyncIterator[Pair]:
    async with run_unlinked_federation(directory) as federation:
        federation.features = FEATURES
        root = await federation.start_root()
        here = await federation.start_below(root, "zone-control", ZONE)
        here.scripted.up.clear()
        yield Pair(root, here)


@pytest.fixture
async def pair(tmp_path: Path) -> AsyncIterator[Pair]:
    async with pair_in(tmp_path) as made:
        for setup_call in BEFORE:
            await call(made.zone, setup_call, dry_run=False)
        yield made


async def test_every_restricted_rpc_needs_its_flag_only_while_the_parent_is_unreachable(pair: Pair) -> None:
    for flag in (OPERATE, POLICIES, VERSIONS):
        await pair.declare(*({OPERATE, POLICIES, VERSIONS} - {flag}))
        for what in (what for needed, what in NEEDS if needed == flag):
            with pytest.raises(InsufficientAutonomy, match=flag):
                await call(pair.zone, what)
    await pair.declare()
    pair.zone.scripted.up.add(PARENT)
    for _, what in NEEDS:
        await call(pair.zone, what)


async def test_each_flag_alone_allows_its_operations(pair: Pair) -> None:
    for flag, what in (
        (VERSIONS, ("node", "UpdateNode", desired_state_fields(**V2))),
        (POLICIES, policy("p", components=app(configuration={"level": "debug"}))),
        (OPERATE, ("node", "UpdateNode", {"node": {"name": "nodes/n1", "spec": {"tags": ["x"]}}})),
    ):
        await pair.declare(flag)
        await call(pair.zone, what)


async def test_site_reports_its_current_autonomy(pair: Pair) -> None:
    await pair.declare(POLICIES)
    autonomy = describe_site(pair.zone.replica, visible_roots=[]).autonomy
    assert (autonomy.can_modify_policies, autonomy.can_deploy_versions) == (True, False)


async def test_batch_is_restricted_per_item(pair: Pair) -> None:
    await pair.declare(OPERATE)
    items = [{"domain": ZONE, "node_id": "a"}, {"domain": ZONE, "node_id": "b", "desired_state": V2}]
    reply = await call(pair.zone, ("node", "BatchCreateNodes", {"items": items}), dry_run=False)
    assert [result.status.metadata.get("permission") for result in reply.results] == [None, VERSIONS]


@pytest.mark.parametrize("master", ["zone-control", PARENT])
async def test_protective_actions_need_no_flag(pair: Pair, master: str) -> None:
    await pair.declare(master_of_record=master)
    for what in ALWAYS_ALLOWED:
        await call(pair.zone, what, dry_run=False)
    with pytest.raises((InsufficientAutonomy, AuthorityError), match=OPERATE):
        await call(pair.zone, transition("RELEASE_FROM_QUARANTINE"))


async def test_root_is_never_restricted_and_accepts_writes_from_a_restricted_zone(pair: Pair) -> None:
    await pair.declare()
    key = Key(ZONE, "nodes/n1", aspects.DESIRED_STATE)
    await pair.zone.write(key, node_pb2.DesiredState(components=app("2.0")))
    await pair.root.receive_from(pair.zone)
    assert key.require(pair.root.state).components["app"].target_version == "2.0"
    assert is_autonomy_restricted(pair.zone.replica)
    assert not is_autonomy_restricted(pair.root.replica)


@pytest.mark.parametrize(("mode", "on_time_s"), [("PERIODIC", 60 + 60), ("OPPORTUNISTIC", 120), ("MANUAL", 120)])
async def test_periodic_zone_is_restricted_only_when_its_sync_is_overdue(
    tmp_path: Path, mode: str, on_time_s: int
) -> None:
    async with pair_in(tmp_path) as pair:
        await pair.declare(sync={"mode": f"SYNC_MODE_{mode}", "frequency": timedelta(seconds=60)})
        await pair.zone.clock.advance(seconds=on_time_s - 2)
        assert not is_autonomy_restricted(pair.zone.replica)
        await pair.zone.clock.advance(seconds=4)
        assert is_autonomy_restricted(pair.zone.replica)


async def test_only_a_recent_bundle_makes_a_zone_count_as_on_time(tmp_path: Path) -> None:
    async with pair_in(tmp_path) as pair:
        here, began_ms = pair.zone, wall_clock_ms()
        await pair.declare(sync={"mode": "SYNC_MODE_MANUAL"})
        await here.clock.advance(seconds=30)
        assert not is_autonomy_restricted(here.replica)
        await pair.declare(sync={"frequency": timedelta(seconds=10)})
        await here.clock.advance(seconds=30)
        ledger = BundleLedger(here.directory / BUNDLES_DIRECTORY)
        for made_ms, is_late in ((began_ms, True), (wall_clock_ms(), False)):
            manifest = bundle_pb2.Manifest(exporter=PARENT, create_time=timestamp(made_ms))
            ledger.record_import(manifest, {}, wall_clock_ms())
            assert is_autonomy_restricted(here.replica) == is_late


async def test_upstream_rollout_continues_within_its_slots(tmp_path: Path) -> None:
    async with pair_in(tmp_path) as pair:
        top, here = pair.root, pair.zone
        await pair.declare()
        # A controller corrects the LIVE records that it finds when it starts to serve a domain.
        await here.clock.advance(seconds=3)
        for node in ("n1", "n2"):
            await here.create_node(node, ZONE)
            for aspect, body in (
                (aspects.LIFECYCLE, lifecycle_pb2.LifecycleState(phase="LIFECYCLE_PHASE_ACTIVE")),
                (aspects.LINK_STATE, connectivity_pb2.LinkState(mode="CONNECTIVITY_MODE_LIVE")),
                (aspects.ACTUAL_STATE, node_pb2.ActualState(components=running_app("1.0"))),
            ):
                await here.write(Key(ZONE, f"nodes/{node}", aspect), body)
        spec = policy_pb2.PolicySpec(components=app("2.0"), strategy={"max_unavailable": 1})
        request = policy_pb2.CreatePolicyRequest(domain="global", policy_id="r", spec=spec)
        top.scripted.up.add(here.name)
        await top.api.create_policy(request, as_caller())

        for _ in range(4):
            await here.receive_from(top)
            await here.clock.advance(seconds=3)
            await top.receive_from(here)
            await here.clock.advance(seconds=3)

        assert is_autonomy_restricted(here.replica)
        assert sorted(assigned_version(here, node, ZONE) for node in ("n1", "n2")) == ["", "2.0"]
