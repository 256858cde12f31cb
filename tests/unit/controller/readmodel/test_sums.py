"""Tests that totals from the columns equal the sums over individual twins."""

from collections import Counter

import pytest

from controller.fleet.desired.effective import get_policies_on_path
from controller.readmodel.changes import Changes
from controller.readmodel.domain_summaries import ScopeSums, cluster_state
from controller.readmodel.live_columns import LiveColumns
from souverix.v1 import drift_pb2
from tests.support.examples import seeds
from tests.unit.controller.readmodel.fleets import DOMAINS, PartitionedFreshness, RandomFleet, twins


@seeds(2, thorough=6)
@pytest.mark.parametrize("cut_off", [(), ("edge-a1",), ("region-a", "edge-a1", "edge-a2")])
def test_totals_match_the_twins(seed: int, cut_off: tuple[str, ...]) -> None:
    fleet = RandomFleet(seed, nodes=30)
    for _ in range(300):
        fleet.step()
    now_ms = fleet.controller.now_ms + 5000
    unknown = {domain: now_ms - 1000 * number for number, domain in enumerate(cut_off, 1)}
    live = LiveColumns(fleet.state, Changes(), lambda: now_ms)
    live.start()
    while live.refresh_slice(1000):
        pass
    freshness = PartitionedFreshness(fleet.state, now_ms, unknown)
    everyone = twins(fleet.state, now_ms, unknown)

    for domains in ([DOMAINS[0]], list(DOMAINS[1:]), list(DOMAINS), ["edge-a2"]):
        nodes = [node for node in everyone.values() if node.domain in domains]
        found = ScopeSums(live.columns, domains, freshness)
        assert found.sums.nodes == len(nodes)
        modes = Counter(node.connectivity.link.mode for node in nodes)
        assert {mode: n for mode, n in enumerate(found.modes) if n} == modes
        unknowns = [n for n in nodes if n.connectivity.HasField("unreachable_since_time")]
        assert found.unknown_nodes == len(unknowns)
        drift = found.drift()
        states = Counter(node.drift.state for node in nodes)
        assert drift.node_count == len(nodes)
        assert drift.drifting_node_count == states[drift_pb2.DRIFT_STATE_DRIFTING]
        last_known = Counter(node.drift.state for node in nodes if node.HasField("last_known_time"))
        assert (
            drift.unknown_node_count
            == states[drift_pb2.DRIFT_STATE_UNKNOWN] + last_known[drift_pb2.DRIFT_STATE_IN_SPEC]
        )
        assert drift.drifting_object_count == sum(n.drift.drifting_object_count for n in nodes)
        assert drift.waived_objects == sum(n.drift.waived_objects for n in nodes)
        assert drift.score == sum(n.drift.score for n in nodes)
        assert drift.highest_score == max((n.drift.score for n in nodes), default=0)
        assert drift.severity == max((n.drift.severity for n in nodes), default=0)
        oldest = [n.drift.last_sync_time.ToMilliseconds() for n in nodes if n.HasField("actual_state")]
        since_ms = {domain: at_ms for domain, at_ms in unknown.items() if domain in domains}
        assert live.oldest_reports.oldest_ms(domains, now_ms, since_ms) == min(oldest, default=None)
        versions = Counter(n.actual_state.reported_version for n in nodes if n.actual_state.reported_version)
        held: Counter[str] = Counter()
        for (version, _, _), count in found.releases.items():
            held[version] += count
        assert +held - Counter({"": held[""]}) == versions


def test_domain_release_shows_the_most_reported_and_the_desired_version() -> None:
    fleet = RandomFleet(seed=1, nodes=30)
    for _ in range(300):
        fleet.step()
    now_ms = fleet.controller.now_ms
    live = LiveColumns(fleet.state, Changes(), lambda: now_ms)
    live.start()
    while live.refresh_slice(1000):
        pass
    found = ScopeSums(live.columns, DOMAINS, PartitionedFreshness(fleet.state, now_ms, {}))
    along = get_policies_on_path(fleet.state, "region-a")

    state = cluster_state(found, along)

    release = (state.actual.version, state.actual.config_hash, state.actual.policy_version)
    assert found.releases[release] == max(found.releases.values())
    for_all = [at.spec for at in along if not at.spec.tags]
    assert state.desired.policy_version == (for_all[-1].version if for_all else "")
