"""A real agent and its updater service manage a component that consists of two files."""

import asyncio
import fcntl
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from controller.nodelink.reports import MAX_REPORT_BYTES
from souverix.agent.v1 import action_pb2
from souverix.node.work.supervision import supervise_updater
from souverix.v1 import command_pb2, node_pb2
from tests.unit.node.agent_fixtures import NODE, command_frame
from tests.unit.node.programs import run_program
from tests.unit.node.scripted_controller import ScriptedController, serve_controller
from tools.lab.waiting import until

SUCCEEDED, FAILED = command_pb2.DELIVERY_STATE_SUCCEEDED, command_pb2.DELIVERY_STATE_FAILED

#: Version 2 is never healthy.
UPDATER = """\
#!/bin/sh
set -eu
case "$1" in
inspect)
    version=$(cat "$HOME_DIR/version" 2>/dev/null || true)
    echo "version=$version"
    echo "config_file=$HOME_DIR/config.json"
    [ "$version" = 2 ] && echo health=failed || echo health=ok ;;
apply | rollback)
    [ -z "$SOUVERIX_CONFIG" ] || cp "$SOUVERIX_CONFIG" "$HOME_DIR/config.json"
    [ -z "$SOUVERIX_VERSION" ] || echo "$SOUVERIX_VERSION" >"$HOME_DIR/version" ;;
esac
"""


def gateway_config(version: str, document: dict[str, Any] | None = None) -> action_pb2.ResolvedConfig:
    apply = action_pb2.ResolvedConfig(policy="p1", policy_version="7")
    apply.components["gateway"].target_version = version
    if document is not None:
        apply.components["gateway"].document.update(document)
    return apply


class Node:
    """A node, and the newest state that it reported."""

    def __init__(self, path: Path, controller: ScriptedController) -> None:
        self.home, self.controller = path / "home", controller

    def state(self) -> node_pb2.ActualState:
        reports = [report for report in self.controller.reports if report.HasField("actual_state")]
        return reports[-1].actual_state if reports else node_pb2.ActualState()

    def gateway(self) -> node_pb2.ComponentState:
        return next(iter(self.state().components), node_pb2.ComponentState())

    def last_update(self) -> int:
        """The state of the newest update."""
        updates = [update for component in self.state().components for update in component.updates]
        return updates[0].state if updates else node_pb2.UPDATE_STATE_UNSPECIFIED

    async def runs(self, version: str, after: int) -> node_pb2.ActualState:
        """Waits until an update ended in a state, and the node runs a version."""
        await until(lambda: (self.gateway().version, self.last_update()) == (version, after))
        return self.state()

    async def order(self, command_id: str, desired: action_pb2.ResolvedConfig) -> Any:
        """Sends a desired state and a command to repair it, and returns the command's result."""
        for component in desired.components.values():
            component.spec_digest = component.target_version
        await self.controller.send(NODE, desired_state=desired)
        repair = action_pb2.ResolvedRepair(components=desired.components)
        frame = command_frame(command_id, apply_desired_state=repair)
        frame.expire_time.GetCurrentTime()
        frame.expire_time.seconds += 600
        frame.send_time.GetCurrentTime()
        await self.controller.send(NODE, command=frame)

        def results() -> list[Any]:
            return [result for result in self.controller.results if result.command_id == command_id]

        await until(lambda: bool(results()))
        return results()[0]


@asynccontextmanager
async def run_node(path: Path, *others: str) -> AsyncIterator[Node]:
    """Runs a node with the component gateway, and with others."""
    updater = path / "updater"
    updater.write_text(UPDATER)
    updater.chmod(0o755)
    settings = path / "node.toml"
    async with serve_controller(ScriptedController()) as controller:
        written = f"""\
node = "{NODE}"
controllers = ["{controller.address}"]
state_dir = "{path / "state"}"
"""
        homes = {"gateway": path / "home", **{name: path / name for name in others}}
        for name, home in homes.items():
            home.mkdir()
            written += f"""\
[components.{name}]
updater = "{updater}"
environment = {{ HOME_DIR = "{home}" }}
inspect_interval_s = 0.5
healthy_s = 0.1
start_timeout_s = 1
"""
        settings.write_text(written)
        async with run_program("souverix.node.main", "run", "--config", str(settings)):
            await until(lambda: NODE in controller.open_streams)
            yield Node(path, controller)


async def test_node_converges_to_the_received_desired_state(tmp_path: Path) -> None:
    async with run_node(tmp_path) as node:
        await node.controller.send(NODE, desired_state=gateway_config("1", {"port": 1}))
        state = await node.runs("1", after=node_pb2.UPDATE_STATE_SUCCEEDED)
        assert dict(node.gateway().configuration) == {"port": 1}
        assert (state.policy, state.policy_version) == ("p1", "7")
        assert state.runtime.health == node_pb2.RUNTIME_HEALTH_OK
        (node.home / "config.json").write_text('{"port": 2}')
        await until(lambda: (node.home / "config.json").read_text() == '{"port":1}')
        await node.controller.send(NODE, desired_state=gateway_config("2"))
        await node.runs("1", after=node_pb2.UPDATE_STATE_ROLLED_BACK)


async def test_command_result_reflects_the_update_outcome(tmp_path: Path) -> None:
    async with run_node(tmp_path) as node:
        done = await node.order("c1", gateway_config("1"))
        assert (done.state, done.output["components"]) == (SUCCEEDED, ["gateway"])
        await node.runs("1", after=node_pb2.UPDATE_STATE_SUCCEEDED)
        await until(lambda: (node.state().policy, node.state().policy_version) == ("p1", "7"))
        broken = await node.order("c2", gateway_config("2"))
        assert broken.state == FAILED
        assert broken.error_message == "gateway: ROLLED_BACK: health check failed: no reason given"
        await node.runs("1", after=node_pb2.UPDATE_STATE_ROLLED_BACK)


async def test_each_component_has_its_own_target(tmp_path: Path) -> None:
    async with run_node(tmp_path, "modem", "radio") as node:

        def versions() -> dict[str, str]:
            """The versions to which updates have succeeded."""
            return {
                component.name: component.version
                for component in node.state().components
                if component.updates and component.updates[0].state == node_pb2.UPDATE_STATE_SUCCEEDED
            }

        desired = gateway_config("1")
        desired.components["modem"].target_version = "3"
        desired.components["modem"].document.update({"band": 7})
        await node.controller.send(NODE, desired_state=desired)
        await until(lambda: versions() == {"gateway": "1", "modem": "3"})
        assert (tmp_path / "modem" / "config.json").read_text() == '{"band":7}'
        (tmp_path / "modem" / "version").write_text("4")
        await until(lambda: (tmp_path / "modem" / "version").read_text() == "3\n")

        only_radio = action_pb2.ResolvedConfig()
        for name in ("radio", "boiler"):
            only_radio.components[name].target_version = "5"
        done = await node.order("c1", only_radio)
        assert (done.state, done.output["ignored_components"]) == (SUCCEEDED, ["boiler"])
        await until(lambda: versions() == {"gateway": "1", "modem": "3", "radio": "5"})
        only_radio.components["radio"].target_version = "2"
        broken = await node.order("c2", only_radio)
        assert broken.error_message == "radio: ROLLED_BACK: health check failed: no reason given"


async def test_a_command_for_components_that_the_node_does_not_have_fails(tmp_path: Path) -> None:
    async with run_node(tmp_path) as node:
        unknown = action_pb2.ResolvedConfig()
        unknown.components["boiler"].target_version = "5"
        rejection = await node.order("c1", unknown)
        assert (rejection.state, rejection.error_message) == (FAILED, "this node has no updater for boiler")


async def test_a_command_fails_if_the_component_cannot_be_inspected(tmp_path: Path) -> None:
    async with run_node(tmp_path) as node:
        (tmp_path / "updater").write_text("#!/bin/sh\necho no such tool\nexit 3\n")
        done = await node.order("c1", gateway_config("1"))
        assert done.state == FAILED
        assert done.error_message == "gateway: the component cannot be inspected: no such tool"


async def test_a_large_configuration_does_not_stop_the_reports(tmp_path: Path) -> None:
    async with run_node(tmp_path) as node:
        (node.home / "config.json").write_text(json.dumps({"numbers": [1] * 50_000}))
        await until(lambda: bool(node.gateway().config_hash))
        assert not node.gateway().HasField("configuration")
        assert max(report.ByteSize() for report in node.controller.reports) <= MAX_REPORT_BYTES


async def test_updater_service_stops_even_if_the_agent_process_keeps_running(tmp_path: Path) -> None:
    """This matters during a wipe, when the service would otherwise reinstall the deleted files."""
    settings, directory = tmp_path / "node.toml", tmp_path / "components"
    settings.write_text("[components.gateway]\nupdater = 'template'\n")
    stop = asyncio.Event()
    updating = asyncio.create_task(supervise_updater(settings, tmp_path, stop))
    await until((directory / "gateway/record.json").exists)
    stop.set()
    await updating
    with (directory / "lock").open() as lock:
        async with asyncio.timeout(30):
            await asyncio.to_thread(fcntl.flock, lock, fcntl.LOCK_EX)
