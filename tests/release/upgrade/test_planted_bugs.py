"""Shows that the upgrade test's checks can fail, by upgrading the root to a release with deliberate bugs."""

from collections.abc import Callable, Iterator

import pytest

from tests.release.upgrade import features
from tests.release.upgrade.builds import BUGS, derive_next_build
from tests.release.upgrade.mixed_cluster import MixedCluster
from tools.chaos.history import Completed, LoadStopped, Outcome, select
from tools.chaos.schedule import REGION, ROOT, SITE, ZONE
from tools.lab.waiting import wait_until

pytestmark = pytest.mark.timeout(900)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MixedCluster]:
    cluster = MixedCluster(tmp_path_factory.mktemp("planted"))
    build = derive_next_build(cluster.directory / "next", BUGS)
    with cluster.running():
        with cluster.under_load():
            cluster.restart_with(build, f"{ROOT}/r1")
            wait_until(lambda: has_dropped_write(cluster), "a dropped write")
        yield cluster


def has_dropped_write(cluster: MixedCluster) -> bool:
    """Returns whether a write was acknowledged without a receipt."""
    writes = select(cluster.history.events(), Completed)
    return any(write.outcome is Outcome.ACKNOWLEDGED and not write.durable_at for write in writes)


def await_failure(check: Callable[[], None], message: str) -> None:
    """Waits until a check fails with a specific message. Any other failure may only mean that a replica is behind."""

    def has_failed() -> bool:
        try:
            check()
        except AssertionError as error:
            return message in str(error)
        return False

    wait_until(has_failed, f"a failure with {message!r}")


def test_lost_write_is_detected(cluster: MixedCluster) -> None:
    await_failure(
        cluster.assert_no_write_lost, f"is missing on {ROOT}/r1, {REGION}/r1, {REGION}/r2, {REGION}/r3, {ZONE}"
    )


def test_erased_field_is_detected(cluster: MixedCluster) -> None:
    features.create_resources(cluster, ROOT, allow_version_skew=True)
    await_failure(lambda: features.assert_replicated(cluster, [ROOT]), "has lost the field")


def test_overlooked_controller_is_detected(cluster: MixedCluster) -> None:
    await_failure(lambda: features.assert_rejected(cluster, [REGION, ZONE, SITE]), "names the wrong controllers")


def test_false_divergence_is_detected(cluster: MixedCluster) -> None:
    await_failure(cluster.assert_no_mismatch_reported, "state mismatches were reported")
    await_failure(lambda: cluster.assert_verified(ROOT, REGION, since_ms=0), "reports a mismatch")


def test_missing_verdict_is_detected(cluster: MixedCluster) -> None:
    """No bundle has crossed the air gap since the load stopped."""
    (stop,) = select(cluster.history.events(), LoadStopped)
    await_failure(lambda: cluster.assert_verified(REGION, SITE, stop.time_ms), "has not verified")


def test_lost_audit_position_is_detected(cluster: MixedCluster) -> None:
    await_failure(lambda: cluster.assert_audit_forwarded(ROOT), "again from the start")
