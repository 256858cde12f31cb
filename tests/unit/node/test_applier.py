"""Applying a node's desired state while release content is downloading."""

import asyncio
import time
from dataclasses import replace
from functools import partial
from pathlib import Path
from unittest.mock import patch

import pytest

from souverix.agent.v1 import action_pb2
from souverix.formats.oci import Image
from souverix.node.errors import UpdateFailed
from souverix.node.updates.declaration import COMPONENTS_DIRECTORY
from souverix.node.updates.records import RESTART_PREFIX, ComponentRecord, Measurement, Target, Update, write_record
from souverix.node.updates.states import UpdateState
from souverix.node.work.applier import MAX_IDLE_S, MAX_REPAIR_S, Applier
from souverix.node.work.payloads import fetch
from souverix.payloads.errors import (
    InsufficientSpace,
    PayloadError,
    PayloadNotFound,
    PayloadPostponed,
    PayloadUnavailable,
)
from souverix.payloads.files import PayloadChunk, PayloadChunks
from souverix.trust.secret_values import compute_secret_id
from souverix.v1 import node_pb2
from tests.support.builders.images import Blobs
from tests.support.clock import Clock
from tests.unit.node.agent_fixtures import config_only_spec
from tests.unit.node.applying_node import QUICK, SLOW, Node, gateway_config
from tests.unit.node.updates.delivered import store_archive
from tools.lab.waiting import until


async def test_a_version_that_is_no_longer_desired_is_not_waited_for(tmp_path: Path) -> None:
    node = Node(tmp_path)
    async with node.running():
        node.applier.receive(gateway_config("2", SLOW))
        await until(lambda: node.asked == [SLOW])
        node.applier.receive(gateway_config("3", QUICK))
        await until(lambda: node.components.target("gateway").version == "3")
        node.applier.receive(gateway_config("2", SLOW))
        await until(lambda: node.asked == [SLOW, QUICK, SLOW])
    assert node.components.target("gateway").version == "3", "the agent stops although content arrives"


async def test_content_of_the_running_version_is_fetched_only_if_missing(tmp_path: Path) -> None:
    node = Node(tmp_path)
    directory = node.components.payload_directory("gateway").parent
    directory.mkdir(parents=True)
    node.error = InsufficientSpace("the disk is full")
    for measured, is_fetched in (
        (Measurement(version="2", digest=QUICK), False),
        (Measurement(version="2", is_adoptable=True), False),
        (Measurement(version="2", digest=SLOW), True),
        (Measurement(version="2", damage="a file is missing"), True),
    ):
        write_record(directory, ComponentRecord(measured=measured))
        node.asked.clear()
        node.applier.receive(action_pb2.ResolvedConfig())
        node.applier.receive(gateway_config("2", QUICK))
        async with node.running():
            await until(lambda: not node.applier.is_working)
        assert node.asked == [QUICK] * is_fetched


async def test_updater_is_not_called_if_required_content_is_unavailable(tmp_path: Path) -> None:
    node, request = Node(tmp_path), gateway_config("2", QUICK)
    node.error = PayloadNotFound("nobody has uploaded it")
    request.components["gateway"].release.content_required = True
    await node.deliver(request)
    assert "nobody has uploaded it" in node.components.pending_updates["gateway"].reason
    assert node.components.target("gateway").is_empty


async def test_partial_download_is_retained_for_the_next_attempt(tmp_path: Path) -> None:
    node = Node(tmp_path)
    payloads = node.components.payload_directory("gateway")
    payloads.mkdir(parents=True)
    part, old = (payloads / name for name in (f"{'a' * 64}.part", "c" * 64))
    part.write_text("half")
    old.write_text("of an earlier version")
    async with node.running():
        node.applier.receive(gateway_config("2", SLOW))
        await until(lambda: node.asked == [SLOW])
    assert part.exists()
    assert not old.exists()


@pytest.mark.usefixtures("clock")
@pytest.mark.parametrize(
    ("error", "waits_s"),
    [
        (PayloadPostponed("postponed until 22:00"), 0.0),
        (InsufficientSpace("the disk is full"), 0.0),
        (PayloadUnavailable("the parent is away"), MAX_REPAIR_S),
    ],
)
async def test_repair_waits_a_limited_time_for_pending_content(
    tmp_path: Path, error: PayloadError, waits_s: float
) -> None:
    node = Node(tmp_path)
    node.error = error
    node.applier.receive(gateway_config("2", QUICK))
    began_s = time.monotonic()
    async with node.running():
        with pytest.raises(UpdateFailed, match=str(error)):
            await node.applier.repair(["gateway"], "c1")
    assert time.monotonic() - began_s == pytest.approx(waits_s, abs=2)


@pytest.mark.usefixtures("clock")
@pytest.mark.parametrize(("is_linked", "waits_s"), [(True, MAX_IDLE_S), (False, MAX_REPAIR_S)])
async def test_repair_changes_nothing_unless_the_controller_sends_the_spec(
    tmp_path: Path, is_linked: bool, waits_s: float
) -> None:
    node = Node(tmp_path)
    node.is_linked = is_linked
    began_s = time.monotonic()
    async with node.running():
        with pytest.raises(UpdateFailed, match="timed out waiting for gateway"):
            await node.applier.repair(["gateway"], "c1")
    assert time.monotonic() - began_s == pytest.approx(waits_s, abs=3)
    assert node.components.target("gateway").is_empty


@pytest.mark.parametrize(
    "desired",
    [gateway_config("1", "sha256:../../agent.db"), gateway_config("1\0", ""), config_only_spec({}, "../gateway")],
)
async def test_target_that_cannot_be_passed_to_an_updater_is_rejected(
    tmp_path: Path, desired: action_pb2.ResolvedConfig
) -> None:
    """Neither a relay nor a controller may name a file outside of the directory, because damaged files are deleted."""
    node = Node(tmp_path)
    async with node.running():
        node.applier.receive(desired)
        await until(lambda: bool(node.backlog.count_pending_events()))
    assert node.components.target("gateway").is_empty


@pytest.mark.parametrize(
    ("ended", "error"),
    [
        ((UpdateState.SUCCEEDED,), ""),
        ((UpdateState.ROLLED_BACK,), "ROLLED_BACK: it did not come up"),
        ((), "did not restart"),
    ],
)
async def test_component_state_survives_a_restart(tmp_path: Path, ended: tuple[UpdateState, ...], error: str) -> None:
    node = Node(tmp_path)
    directory = tmp_path / COMPONENTS_DIRECTORY / "gateway"
    before = Target(version="1", command="earlier")
    node.components.set_target("gateway", before)
    write_record(directory, ComponentRecord(measured=Measurement(version="1")))
    restarting = asyncio.create_task(node.applier.restart("gateway", "c1"))
    await until(lambda: node.components.target("gateway").is_restart)
    target = node.components.target("gateway")
    history = tuple(Update(target=target, previous=before, state=state, reason="it did not come up") for state in ended)
    record = ComponentRecord(measured=Measurement(version="1"), compared_with=target.key, history=history)
    write_record(directory, record)
    if error:
        with pytest.raises(UpdateFailed, match=error):
            await restarting
    else:
        await restarting
    shown = node_pb2.ActualState()
    node.components.describe(shown)
    assert (shown.components[0].version, target.version) == ("1", "1")
    assert not shown.components[0].updates, "a restart is no update"


@pytest.mark.parametrize(
    ("decision", "is_withdrawn"), [(None, True), (UpdateState.APPLYING, False), (UpdateState.STAGING, False)]
)
async def test_only_the_updater_service_confirms_that_a_restart_is_withdrawn(
    tmp_path: Path, clock: Clock, decision: UpdateState | None, is_withdrawn: bool
) -> None:
    components, directory = Node(tmp_path).components, tmp_path / COMPONENTS_DIRECTORY / "gateway"
    components.set_target("gateway", restart := Target(command=f"{RESTART_PREFIX}c1"))
    update = Update(target=restart, previous=Target())
    write_record(directory, ComponentRecord(update=update))
    with patch.object(components, "_is_updater_running", return_value=True):
        components.withdraw_command("the agent stopped")
        confirmation = asyncio.create_task(components.confirm_restart_withdrawn("gateway", "c1"))
        await clock.advance(seconds=2)
        write_record(directory, ComponentRecord(update=replace(update, state=decision) if decision else None))
        assert await confirmation is is_withdrawn


async def test_only_new_layers_are_fetched_and_two_installed_images_are_kept(tmp_path: Path) -> None:
    node, blobs, sent = Node(tmp_path), Blobs(), list[str]()

    async def source(digest: str, offset: int) -> PayloadChunks:
        sent.append(digest)
        yield PayloadChunk(offset, blobs[digest][offset:], len(blobs[digest]))

    applier = Applier(node.applier.reporter, node.components, partial(fetch, source=source), lambda: True)
    node.applier, payloads = applier, node.components.payload_directory("gateway")
    images, history = list[Image](), list[Update]()
    async with node.running():
        for version in "1234":
            digest = blobs.index(blobs.manifest("amd64", b"base", version.encode()))
            image = blobs.image(digest, "amd64")
            desired = gateway_config(version, image.manifest.digest)
            release = desired.components["gateway"].release
            release.digest, release.content.image_id = digest, image.id
            for blob in image.blobs:
                release.content.payloads.add(digest=blob.digest)
            sent.clear()
            applier.receive(desired)
            await until(lambda: node.components.target("gateway").version == version)  # noqa: B023 called at once
            base = [image.layers[0]] if images else []
            assert sent == [blob.digest for blob in image.blobs if blob not in base]
            images.append(image)
            # A change of the configuration follows each release.
            for target in (node.components.target("gateway"), Target(config="{}")):
                history.insert(0, Update(target=target, previous=Target(), state=UpdateState.SUCCEEDED))
            write_record(payloads.parent, ComponentRecord(history=tuple(history)))
    kept = {f"sha256:{file.name}" for file in payloads.iterdir()}
    assert kept == {blob.digest for image in images[1:] for blob in image.blobs}


async def test_rejected_version_is_reported_and_its_configuration_is_not_applied(tmp_path: Path) -> None:
    node = Node(tmp_path)
    node.components.set_target("gateway", Target(version="1"))
    rejection = config_only_spec({"a": 1}, "gateway")
    rejection.components["gateway"].target_version = "2"
    rejection.components["gateway"].release.rejection = "it is for arm64"
    async with node.running():
        node.applier.receive(rejection)
        with pytest.raises(UpdateFailed, match="version 2 is blocked: it is for arm64"):
            await node.applier.repair(["gateway"], "c1")
    assert node.components.target("gateway").is_empty
    report = node_pb2.ActualState()
    node.components.describe(report)
    assert [(u.version, u.state) for u in report.components[0].updates] == [("2", node_pb2.UPDATE_STATE_FAILED)]

    write_record(tmp_path / COMPONENTS_DIRECTORY / "gateway", ComponentRecord(measured=Measurement(version="2")))
    async with node.running():
        await until(lambda: node.components.target("gateway").config)
    assert not node.components.target("gateway").version


def test_rollback_content_is_retained_for_soak_and_undo(tmp_path: Path) -> None:
    components = Node(tmp_path).components
    payloads = components.payload_directory("gateway")
    one, two, three, four, five = (Target(version=name, payload=store_archive(payloads, name)) for name in "12345")
    # The rollback to version 1 names only the version.
    steps = ((three, one), (Target(version="1"), two), (two, one), (one, Target()))
    history = tuple(Update(target=new, previous=old, state=UpdateState.SUCCEEDED) for new, old in steps)
    soaking = Update(target=four, previous=three, state=UpdateState.SOAKING)
    write_record(payloads.parent, ComponentRecord(soaking=soaking, history=history))
    components.remove_old_payloads("gateway", Target())
    kept = {f"sha256:{file.name}" for file in payloads.iterdir()}
    assert five.payload not in kept
    assert kept >= {one.payload, three.payload, four.payload}


async def test_only_the_component_whose_secret_is_missing_waits(tmp_path: Path) -> None:
    node, text = Node(tmp_path, "db"), f"souverix-secret:zone/{'0' * 16}/{'1' * 16}:AAAA"
    desired = gateway_config("2", "")
    desired.components["db"].document.update({"password": text})
    async with node.running():
        node.applier.receive(desired)
        await until(lambda: node.components.target("gateway").version == "2")
        assert "did not send secret password" in node.components.pending_updates["db"].reason
        assert node.components.target("db").is_empty
        complete = action_pb2.ResolvedConfig(secrets={compute_secret_id(text): "for this node"})
        complete.MergeFrom(desired)
        node.applier.receive(complete)
        await until(lambda: text in node.components.target("db").config)
        assert not node.components.pending_updates


async def test_the_policy_is_reported_while_all_components_match_it(tmp_path: Path) -> None:
    node, desired = Node(tmp_path, "db"), gateway_config("2", "")
    desired.policy, desired.components["db"].target_version = "base", "7"

    await node.deliver(desired)

    assert not node.report(gateway=Measurement(version="2"), db=Measurement(version="6")).policy
    assert node.report(db=Measurement(version="7")).policy == "base"


async def test_a_node_with_updaters_does_not_store_a_misspelled_component(tmp_path: Path) -> None:
    node = Node(tmp_path)
    await node.deliver(config_only_spec({"a": 1}, "gatewya"))
    assert node.applier.reporter.configuration.names == []
