"""Tests controller startup errors and shutdown."""

import asyncio
import shutil
from collections.abc import Callable
from typing import Any
from unittest.mock import patch

import pytest

from controller.app import run_replica
from controller.config.file import load_config
from controller.config.sections import ConfigError
from controller.pki.signing import Ed25519Signer
from controller.replica.journal import Journal
from controller.replica.retrying_commits import LeaderTask
from souverix.trust.transient_errors import is_transient
from tests.unit.controller.root_files import edit_config, write_invalid_genesis
from tests.unit.controller.root_files import root_layout as root_layout
from tools.lab.federation import LocalFederation
from tools.lab.waiting import DEADLINE_S, until


async def live(federation: LocalFederation, *leader_tasks: LeaderTask) -> None:
    """Runs the controller as its process does, until it stops."""
    async with asyncio.timeout(DEADLINE_S):
        async with run_replica(load_config(federation.config_path("global"))) as replica:
            for leader_task in leader_tasks:
                replica.run_on_leader(leader_task)
            await asyncio.Event().wait()


# Errors state the problem and its location.


def unknown_setting(federation: LocalFederation) -> str:
    edit_config(federation, "[listen]", "[listen]\ncolour = 1")
    return "colour"


def missing_signing_key(federation: LocalFederation) -> str:
    (federation.directory / "global-control.pem").unlink()
    return "trust.signing_key"


def signing_key_that_is_none(federation: LocalFederation) -> str:
    (federation.directory / "global-control.pem").write_text("no key")
    return "trust.signing_key"


def missing_genesis(federation: LocalFederation) -> str:
    (federation.directory / "genesis.bin").unlink()
    return "trust.genesis"


def genesis_of_another_key(federation: LocalFederation) -> str:
    path = federation.directory / "global-control.pem"
    path.unlink()
    Ed25519Signer.generate().save(path)
    return "does not match trust.signing_key"


def genesis_of_another_root(federation: LocalFederation) -> str:
    known = Ed25519Signer.load(federation.root_key).public_key.hex()
    edit_config(federation, known, Ed25519Signer.generate().public_key.hex())
    return "trust.root_public_key"


def genesis_of_another_domain(federation: LocalFederation) -> str:
    edit_config(federation, 'domain = "global"', 'domain = "universe"')
    return "universe"


def data_dir_that_is_a_file(federation: LocalFederation) -> str:
    shutil.rmtree(federation.data_dir("global"))
    federation.data_dir("global").write_text("in the way")
    return "controller.data_dir"


def open_address(federation: LocalFederation) -> str:
    edit_config(federation, "127.0.0.1", "0.0.0.0")  # noqa: S104 it is to be refused
    return "loopback"


@pytest.mark.parametrize(
    "spoil",
    [
        unknown_setting,
        missing_signing_key,
        signing_key_that_is_none,
        missing_genesis,
        genesis_of_another_key,
        genesis_of_another_root,
        genesis_of_another_domain,
        write_invalid_genesis,
        data_dir_that_is_a_file,
        open_address,
    ],
)
async def test_invalid_configuration_is_rejected_with_its_location(
    root_layout: LocalFederation, spoil: Callable[[LocalFederation], str]
) -> None:
    place = spoil(root_layout)
    with pytest.raises(ConfigError) as exc_info:
        await live(root_layout)
    assert place in str(exc_info.value)
    # A file that is missing may be on a file system that is not mounted yet.
    assert is_transient(exc_info.value) == (spoil in (missing_signing_key, missing_genesis))


# Stopping.


async def test_stopping_before_serving_leaks_no_task(root_layout: LocalFederation) -> None:
    before = asyncio.all_tasks()
    async with run_replica(load_config(root_layout.config_path("global"))):
        pass
    await asyncio.sleep(0)
    left = {task for task in asyncio.all_tasks() - before if not task.done()}
    assert not left


async def test_leader_tasks_stop_even_if_a_slow_shutdown_is_cancelled_again(root_layout: LocalFederation) -> None:
    leader_tasks: list[asyncio.Task[Any] | None] = []
    close = Journal.close

    async def leader_task(_: Journal) -> None:
        leader_tasks.append(asyncio.current_task())
        await asyncio.Event().wait()

    async def close_slowly(journal: Journal) -> None:
        await close(journal)
        await asyncio.Event().wait()

    with patch.object(Journal, "close", close_slowly):
        async with run_replica(load_config(root_layout.config_path("global"))) as replica:
            replica.run_on_leader(leader_task)
            await until(lambda: leader_tasks, "the leader task")
    assert leader_tasks[0] not in asyncio.all_tasks()


async def test_fatal_replica_error_propagates(root_layout: LocalFederation) -> None:
    async def failing(_: object) -> None:
        raise RuntimeError("a leader task failed")

    with pytest.raises(RuntimeError, match="a leader task failed"):
        await live(root_layout, failing)


@pytest.mark.parametrize("task", ["ContinuityGuard.run", "LiveColumns.run", "LogFreshness.run"])
@pytest.mark.parametrize(
    ("error", "message"), [(RuntimeError("broken"), "broken"), (asyncio.CancelledError(), "cancelled unexpectedly")]
)
async def test_the_failure_of_an_essential_task_stops_the_controller(
    root_layout: LocalFederation, task: str, error: BaseException, message: str
) -> None:
    with patch(f"controller.replica.replica.{task}", side_effect=error), pytest.raises(RuntimeError, match=message):
        await live(root_layout)
