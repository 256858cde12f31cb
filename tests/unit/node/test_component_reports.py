"""Component reports derived from the updater service's records."""

import asyncio
import os
from pathlib import Path

import pytest

from souverix.node.errors import UpdateFailed
from souverix.node.updates.declaration import ComponentSettings
from souverix.node.updates.records import HEARTBEAT_FILE, ComponentRecord, Measurement, Target, Update, write_record
from souverix.node.work.components import MIN_STABLE_S, Components, StableValueWatcher
from souverix.v1 import node_pb2

OK, DEGRADED = node_pb2.RUNTIME_HEALTH_OK, node_pb2.RUNTIME_HEALTH_DEGRADED
FAILED, UNKNOWN = node_pb2.RUNTIME_HEALTH_FAILED, node_pb2.RUNTIME_HEALTH_UNKNOWN
UNSPECIFIED = node_pb2.RUNTIME_HEALTH_UNSPECIFIED


def components(path: Path, **measured: Measurement) -> Components:
    """Components with these measurements. The caller holds the updater service's lock, so it appears to run."""
    for name, measurement in measured.items():
        directory = path / "components" / name
        directory.mkdir(parents=True)
        write_record(directory, ComponentRecord(measured=measurement))
    declared = {name: ComponentSettings(updater="files") for name in measured}
    return Components(path, declared)


@pytest.fixture
def _updated(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Components, "_is_updater_running", lambda self: True)


def describe_state(known: Components, host: node_pb2.RuntimeHealth) -> node_pb2.ActualState:
    state = node_pb2.ActualState()
    state.runtime.health = host
    known.describe(state)
    return state


@pytest.mark.usefixtures("_updated")
@pytest.mark.parametrize(
    ("host", "gateway", "expected"),
    [
        (UNSPECIFIED, "ok", OK),
        (OK, "degraded", DEGRADED),
        (DEGRADED, "failed", FAILED),
        (DEGRADED, "ok", DEGRADED),
        (UNSPECIFIED, "", UNSPECIFIED),
    ],
)
def test_node_health_is_the_worst_of_host_and_component_health(
    tmp_path: Path, host: node_pb2.RuntimeHealth, gateway: str, expected: node_pb2.RuntimeHealth
) -> None:
    known = components(tmp_path, gateway=Measurement(version="1", health=gateway))
    state = describe_state(known, host)
    assert (state.runtime.health, state.components[0].version) == (expected, "1")


@pytest.mark.usefixtures("_updated")
def test_every_component_reports_its_version_and_configuration(tmp_path: Path) -> None:
    gateway, modem = Measurement(version="1", config='{"a":1}'), Measurement(version="7", config='{"b":2}')

    state = describe_state(components(tmp_path, gateway=gateway, modem=modem), OK)

    assert [(component.name, component.version, dict(component.configuration)) for component in state.components] == [
        ("gateway", "1", {"a": 1}),
        ("modem", "7", {"b": 2}),
    ]


def test_health_is_unknown_without_the_updater_service(tmp_path: Path) -> None:
    state = describe_state(components(tmp_path, gateway=Measurement(version="1", health="ok")), OK)
    assert (state.runtime.health, state.runtime.health_reason) == (
        UNKNOWN,
        "gateway: the updater service is not running",
    )


@pytest.mark.usefixtures("_updated")
async def test_health_is_reported_as_unknown_when_inspections_stop(tmp_path: Path) -> None:
    healthy, directory = Measurement(health="ok"), tmp_path / "components/gateway"
    known, changed = components(tmp_path, gateway=healthy), asyncio.Event()
    write_record(directory, ComponentRecord(measured=healthy, health_ttl_s=90))
    (directory / HEARTBEAT_FILE).touch()
    assert describe_state(known, OK).runtime.health == OK

    async with asyncio.timeout(95):
        await known.run(changed, changed.set, lambda name, update: None)
    assert describe_state(known, OK).runtime.health == UNKNOWN

    os.utime(directory / HEARTBEAT_FILE, (1, 1))  # A heartbeat counts even if the clock was set back.
    assert describe_state(known, OK).runtime.health == OK


def test_persistent_target_is_stored_with_a_commands_target(tmp_path: Path) -> None:
    known = components(tmp_path, gateway=Measurement(version="1"))
    persistent = Target(version="1")
    known.set_target("gateway", persistent)
    assert known.persistent_target("gateway") == persistent
    known.set_target("gateway", Target(version="2", command="c1", persistent=persistent))
    assert known.persistent_target("gateway") == persistent
    known.set_target("gateway", Target(version="2", command="c2"))
    assert known.persistent_target("gateway") is None


def test_content_is_needed_only_when_the_version_changes(tmp_path: Path) -> None:
    known = components(tmp_path, gateway=Measurement(version="1"))
    digest = "a" * 64
    assert not known.needs_download("gateway", Target(version="1", payload=f"sha256:{digest}"))
    wanted = Target(version="2", payload=f"sha256:{digest}")
    assert known.needs_download("gateway", wanted)
    known.payload_directory("gateway").mkdir()
    (known.payload_directory("gateway") / digest).write_text("two")
    assert not known.needs_download("gateway", wanted)
    (known.payload_directory("gateway") / digest).unlink()
    (tmp_path / "components/gateway/record.json").write_text("{")
    assert known.needs_download("gateway", wanted), "it is not known what is there"


async def test_an_attestation_waits_for_the_first_inspection(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the node would say that it has no configuration."""
    monkeypatch.setattr("souverix.node.work.components.POLL_S", 0.01)
    known = components(tmp_path, gateway=Measurement(version="1", config="{}"))
    directory = tmp_path / "components/gateway"
    write_record(directory, ComponentRecord())
    waiting = asyncio.create_task(known.configurations())
    await asyncio.sleep(0)
    assert not waiting.done()
    write_record(directory, ComponentRecord(measured=Measurement(config="{}")))
    assert await waiting == {"gateway": "{}"}

    monkeypatch.setattr("souverix.node.work.components.INSPECTION_WAIT_S", 0)
    write_record(directory, ComponentRecord(problem="no such tool"))
    assert await known.configurations() == {"gateway": None}


def test_volatile_values_are_not_reported_on_every_change() -> None:
    end, calls = ("gateway", "certificate_end"), ("gateway", "calls")
    values = StableValueWatcher({end: "2027-03-01", calls: "0"})
    assert values.have_changed({end: "2027-03-01", calls: "1"}, 30), "it may be the only change"
    for count in range(2, 50):
        assert not values.have_changed({end: "2027-03-01", calls: str(count)}, 30.0 * count)
    assert values.have_changed({end: "2028-03-01", calls: "50"}, 1500)
    assert not values.have_changed({end: "2028-03-01", calls: "50"}, 1500 + MIN_STABLE_S)
    assert values.have_changed({end: "2028-03-01", calls: "51"}, 1500 + MIN_STABLE_S)


@pytest.mark.usefixtures("_updated")
async def test_changed_value_is_reported_immediately(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("souverix.node.work.components.POLL_S", 0.01)
    known = components(tmp_path, gateway=Measurement(values={"certificate_end": "2027-03-01"}))
    stop = asyncio.Event()
    async with asyncio.timeout(30), asyncio.TaskGroup() as tasks:
        tasks.create_task(known.run(stop, stop.set, lambda name, update: None))
        await asyncio.sleep(0)  # It has read the first values.
        renewed = Measurement(values={"certificate_end": "2028-03-01"})
        write_record(tmp_path / "components/gateway", ComponentRecord(measured=renewed))
    assert stop.is_set()


@pytest.mark.usefixtures("_updated")
async def test_updates_finished_while_the_agent_was_down_are_reported_once(tmp_path: Path) -> None:
    known = components(tmp_path, gateway=Measurement(version="1"))
    notified: list[str] = []

    async def start_after(*versions: str) -> None:
        history = tuple(
            Update(target=Target(version=version), previous=Target(), start_us=int(version)) for version in versions
        )
        write_record(tmp_path / "components/gateway", ComponentRecord(history=history))
        stop = asyncio.Event()
        stop.set()
        await known.run(stop, lambda: None, lambda name, update: notified.append(update.target.version))

    await start_after("2", "1")
    await start_after("2", "1")
    await start_after("4", "3", "2", "1")
    assert notified == ["1", "2", "3", "4"]


async def test_command_fails_if_the_updater_service_is_not_running(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("souverix.node.work.components.POLL_S", 0.01)
    monkeypatch.setattr("souverix.node.work.components.MAX_UPDATER_DOWN_S", 0)
    known = components(tmp_path, gateway=Measurement(version="1"))
    persistent = Target(version="1")
    with pytest.raises(UpdateFailed, match="the updater service is not running"):
        await known.update_to("gateway", Target(version="2", command="c1", persistent=persistent))
    assert known.target("gateway") == persistent, "it is not tried later either"


@pytest.mark.usefixtures("_updated")
def test_update_waiting_for_content_is_reported(tmp_path: Path) -> None:
    known = components(tmp_path, gateway=Measurement(version="1"))
    target = Target(version="2", payload="sha256:2")
    known.pending_updates["gateway"] = Update(target=target, previous=Target(), reason="the link is closed")
    [update] = describe_state(known, OK).components[0].updates
    actual = (update.version, update.state, update.reason)
    assert actual == ("2", node_pb2.UPDATE_STATE_STAGING, "the link is closed")


def test_partial_download_of_the_next_version_is_not_deleted(tmp_path: Path) -> None:
    known = components(tmp_path, gateway=Measurement(version="1"))
    payloads = known.payload_directory("gateway")
    payloads.mkdir()
    one, two, three = (digit * 64 for digit in "123")
    for name in (one, f"{two}.part", f"{three}.part"):
        (payloads / name).touch()
    known.set_target("gateway", Target(version="1", payload=f"sha256:{one}"))
    known.remove_old_payloads("gateway", Target(version="3", payload=f"sha256:{three}"))
    assert {file.name for file in payloads.iterdir()} == {one, f"{three}.part"}
