"""This build reads the logs that each release has stored in etcd. See `tests/fleet/released_data/full/`."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from controller.config.file import load_config
from controller.eventlog.embedded_etcd import EmbeddedEtcd
from controller.eventlog.etcd.access import EtcdAccess
from controller.eventlog.etcd.client import Etcd, prefix_end
from controller.replica.configured_log import open_log
from tests.fleet.fleet import Controller
from tests.fleet.released_data.full.archive import RELEASES, get_archive_path, unpack
from tests.fleet.released_data.full.checks import assert_same_answers, count_script_runs, get_rollout_state
from tests.fleet.released_data.full.federation import Federation, simulate
from tests.fleet.released_data.full.real_etcd import real_etcd
from tests.fleet.released_data.full.stored_kinds import ETCD_KEYS, RECORDS, assert_kinds_match
from tests.fleet.replication import assert_log_verifies, get_incarnation, policy_versions

NODES = ("east-1", "harbor-1", "quarry-1")


@pytest.fixture(params=RELEASES)
def federation(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Federation]:
    """The stopped federation, with its external etcd running."""
    directory = tmp_path / "federation"
    unpack(get_archive_path(request.param), directory)
    with real_etcd(directory, tmp_path, monkeypatch) as etcd, simulate(directory, monkeypatch) as federation:
        federation.load(etcd.endpoint)
        yield federation


async def list_keys(access: EtcdAccess, prefix: str) -> set[str]:
    """Returns all keys in an etcd, without a log's prefix."""
    async with Etcd(access) as etcd:
        return {pair.key.decode().removeprefix(f"{prefix}/") for pair in (await etcd.range(b"/", prefix_end(b"/"))).kvs}


async def read_record_names(controller: Controller) -> set[str]:
    async with open_log(load_config(controller.settings_file)) as log:
        await log.open(bytes(16))
        return set(await log.store.records())


@pytest.mark.parametrize("rebuilds", [False, True], ids=["checkpoint", "log"])
def test_every_list_rpc_gives_the_recorded_answer(federation: Federation, rebuilds: bool) -> None:
    assert_same_answers(federation, federation.list_controllers("etcd"), rebuilds=rebuilds)


def test_etcd_has_every_kind_of_key_and_no_other(federation: Federation) -> None:
    east, harbor = (load_config(federation[host].settings_file) for host in ("east", "harbor"))

    async def list_all_keys() -> set[str]:
        async with EmbeddedEtcd("etcd", harbor.controller.data_dir / "etcd") as managed:
            keys = await list_keys(managed.access, harbor.log.prefix)
        return keys | await list_keys(EtcdAccess(east.log.endpoints), east.log.prefix)

    assert_kinds_match(ETCD_KEYS, federation.fleet.clock.run(list_all_keys()))


def test_the_logs_have_every_kind_of_record_and_no_other(federation: Federation) -> None:
    hosts = ("global", "region", "east", "harbor")
    names = {name for host in hosts for name in federation.fleet.clock.run(read_record_names(federation[host]))}

    assert_kinds_match(RECORDS, names)


def test_the_work_in_progress_finishes_and_the_standby_takes_over(federation: Federation) -> None:
    east, standby = federation["east"], federation["east-r2"]
    federation.start("east", "east-r2", "harbor", "quarry")
    assert get_rollout_state(east, "policy", "east/app") == "RUNNING"

    federation.start(*NODES)
    federation.wait_until(lambda: get_rollout_state(east, "policy", "east/app") == "COMPLETED", "the rollout")

    assert [federation.applications[node].version for node in NODES] == ["2", "2", "2"]
    assert count_script_runs(federation, *NODES) == [1, 1, 1]
    for host in ("east", "harbor", "quarry"):
        assert_log_verifies(federation[host])

    incarnation = get_incarnation(east)
    federation.stop(*NODES, "harbor", "quarry", "east")
    federation.wait_until(lambda: standby.ctl("create policy east/after --yes", code=None).code == 0, "the failover")
    assert policy_versions(standby, "east").keys() == {"before-the-move", "app", "after"}
    assert get_incarnation(standby) == incarnation
    assert_log_verifies(standby)
