"""Upgrades a federation to the next release and rolls it back, one process at a time and under continuous writes."""

from collections.abc import Collection
from functools import partial
from pathlib import Path

import pytest

from tests.release.upgrade import features
from tests.release.upgrade.builds import derive_next_build
from tests.release.upgrade.mixed_cluster import ALL_DOMAINS, MixedCluster
from tools.chaos.schedule import AGENTS, REGION, ROOT, SITE, ZONE
from tools.lab.builds import CURRENT_BUILD, Build


@pytest.mark.timeout(1800)
def test_upgrade_and_rollback_lose_nothing(tmp_path: Path) -> None:
    next_build = derive_next_build(tmp_path / "next")
    cluster = MixedCluster(tmp_path)

    with cluster.running():
        with cluster.under_load():
            cluster.reconfigure_nodes()
            upgrade_root_and_zone(cluster, next_build)
            upgrade_region(cluster, next_build)
            upgrade_site(cluster, next_build)
            roll_back(cluster)
            remove_new_features(cluster)
        cluster.await_final_state()
    cluster.assert_history_valid()


def upgrade_root_and_zone(cluster: MixedCluster, next_build: Build) -> None:
    """Leaves an old region between two new controllers, so that it must forward their data in both directions."""
    cluster.restart_with(next_build, f"{ROOT}/r1")
    expect_lagging(cluster, REGION, ZONE, SITE)
    features.create_resources(cluster, ROOT, allow_version_skew=True)
    features.edit_with_both_clis(cluster, next_build)

    cluster.restart_with(next_build, f"{ZONE}/r1")
    expect_lagging(cluster, REGION, SITE)
    features.create_resources(cluster, ZONE, allow_version_skew=True)
    cluster.restart_with(next_build, *AGENTS)
    expect_consistent(cluster, (ROOT, ZONE))


def upgrade_region(cluster: MixedCluster, next_build: Build) -> None:
    """Upgrades the replicas on etcd. Their controller lags until the last one is upgraded."""
    *standbys, leader = cluster.list_region_replicas()
    cluster.restart_with(next_build, *standbys)
    expect_lagging(cluster, REGION, SITE)

    cluster.restart_with(next_build, leader)
    expect_lagging(cluster, SITE)
    expect_consistent(cluster, (ROOT, ZONE))


def upgrade_site(cluster: MixedCluster, next_build: Build) -> None:
    """Upgrades the air-gapped site, which lags until its next bundle arrives. Then no write needs an override."""
    cluster.restart_with(next_build, f"{SITE}/r1")
    features.assert_rejected(cluster, [SITE])

    cluster.exchange_bundles()
    cluster.supervisor.retry(cluster.assert_builds_listed)
    features.create_resources(cluster, REGION)
    features.create_resources(cluster, SITE)
    expect_consistent(cluster, ALL_DOMAINS)


def roll_back(cluster: MixedCluster) -> None:
    """Rolls back the region first, so that the air gap has the opposite skew to that during the upgrade."""
    standby, *other_replicas = cluster.list_region_replicas()
    cluster.restart_with(CURRENT_BUILD, standby)
    expect_lagging(cluster, REGION)

    cluster.restart_with(CURRENT_BUILD, *other_replicas)
    features.edit_at_old_controller(cluster, REGION)
    expect_consistent(cluster, ALL_DOMAINS)

    cluster.restart_with(CURRENT_BUILD, *AGENTS, f"{SITE}/r1", f"{ZONE}/r1", f"{ROOT}/r1")
    expect_consistent(cluster, ALL_DOMAINS)


def remove_new_features(cluster: MixedCluster) -> None:
    """Deletes the resources that the old controllers do not understand, which must clear their attention items."""
    for domain in ALL_DOMAINS:
        features.delete_resources(cluster, domain)
    expect_consistent(cluster, ())


def expect_lagging(cluster: MixedCluster, *domains: str) -> None:
    """Waits until the root knows all builds. It must then reject the new features because of `domains`."""
    cluster.supervisor.retry(cluster.assert_builds_listed)
    features.assert_rejected(cluster, domains)


def expect_consistent(cluster: MixedCluster, domains_with_features: Collection[str]) -> None:
    """Waits until agents follow the root, all peers have verified each other, and the new features have replicated."""
    cluster.reconfigure_nodes()
    cluster.await_verification()
    cluster.supervisor.retry(cluster.assert_builds_listed)
    cluster.supervisor.retry(partial(features.assert_replicated, cluster, domains_with_features))
