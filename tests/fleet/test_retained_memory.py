"""Guards against controller memory that grows with a fleet's age instead of its size.

A fixed fleet repeats one round of reports, commands, label changes and reconnects. Each structure is measured after
N, 2N, 3N and 4N rounds, in the leaders and standbys of a root and a zone.
"""

import re
from collections import Counter
from functools import partial
from itertools import pairwise

import pytest

from controller.nodelink.command_dispatch import Dispatcher
from controller.nodelink.link import Link
from controller.replica.compaction import LogCompactor
from controller.replica.pruning_worker import PruningJob, run_job
from federation.state.requests import IdempotencyCache
from souverix.v1 import command_pb2, node_pb2
from tests.fleet.fleet import Fleet
from tests.fleet.heap import REFERENCE_BYTES, measure_retained_bytes
from tests.fleet.standbys import fail_over_to_standby, share_logs_between_replicas

#: N in the module docstring.
ROUNDS = 4

#: Long enough for hourly work to run in every round.
ROUND_S = 3600

#: These limits are lowered so that `ROUNDS` reaches them. The code that enforces them is unchanged.
LIMITS = {
    "controller.eventlog.archive.archived_log.MAX_CACHED_SEGMENTS": 1,
    "controller.eventlog.archive.archived_log.SEGMENT_COMMITS": 8,
    "controller.eventlog.recent_commits.MAX_RECENT_COMMITS": 2,
    "controller.readmodel.columns.SPARE_VALUES": 0,
    "controller.replica.compaction.SEGMENT_COMMITS": 8,
    "controller.replica.retention.INTERVAL_S": 8,
    "controller.replica.retention.SEGMENTS_PER_JOB": 2,
    "controller.replica.retention._DAY_MS": 1000,
    "federation.events.codec.VALIDATION_CACHE_SIZE": 2,
    "federation.rules.stream_index.BATCHES_PER_PAGE": 1,
    "federation.state.applied.MAX_AUDITS_IN_MEMORY": 2,
    "federation.state.commands.MAX_CACHED_BYTES": 4096,
    "federation.sync.verification.HISTORY_SIZE": 8,
    "federation.writes.forwarded_requests.MAX_TRACKED_REQUESTS": 2,
}

#: The indexes of the log do grow, as the sizing guide states. `LIMITS` makes pages and segments far more frequent.
ALLOWED_BYTES_PER_ROUND = {
    "ArchivedLog._segments": 40,
    "FederationState.control_offsets": 128,
    "Segment": 200,
    "StreamIndex._bounds": 2500,
}

#: The contents of the one cached segment. Its size depends on which segment was read last.
VARIABLE_SIZE = {"SegmentContent.commits", "SegmentContent.hashes"}

#: Allows for a first use, such as that of certificate renewal, but not for a large array that grows by doubling.
MAX_ONE_TIME_GROWTH_BYTES = 4096

HISTORY = {"history.reports_days": 1, "history.state_days": 1}


@pytest.fixture(autouse=True)
def lower_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    async def prune_in_process(_module: str, *, stdin: bytes) -> bytes:
        return str(run_job(PruningJob.from_json(stdin))).encode()

    for name, limit in LIMITS.items():
        monkeypatch.setattr(name, limit)
    monkeypatch.setattr("federation.state.state.IdempotencyCache", partial(IdempotencyCache, 2))
    monkeypatch.setattr("controller.rpc.host.LogCompactor", lambda replica, log, _: LogCompactor(replica, log, 1024))
    monkeypatch.setattr("controller.replica.retention.run_module", prune_in_process)
    share_logs_between_replicas(monkeypatch)


class Workload:
    """Ages a root, a zone and one node."""

    def __init__(self, fleet: Fleet) -> None:
        fleet.root.configure(HISTORY)
        fleet.root.restart()
        self.fleet = fleet
        self.zone = fleet.add_controller("zone", settings=HISTORY)
        self.node = fleet.add_node("n1", self.zone)
        self._api = fleet.root.api
        self._round = 0

    def run(self, rounds: int) -> None:
        """Runs rounds, and asserts that retention has removed events at both controllers meanwhile."""
        self.fleet.root.log = self.zone.log = ""
        for _ in range(rounds):
            self._round += 1
            self._run_round()
        for controller in (self.fleet.root, self.zone):
            assert re.search("pruned expired events removed=[1-9]", controller.log), controller.name

    def _run_round(self) -> None:
        fleet, battery_pct = self.fleet, 40 + self._round * 7 % 60
        self.node.hardware.battery_pct = battery_pct
        for host in (self.node, self.zone):
            fleet.partition(host)
        fleet.advance(seconds=0.1)
        for host in (self.node, self.zone):
            fleet.heal(host)
        fleet.clock.block(seconds=ROUND_S)
        fleet.advance(seconds=6)
        update = node_pb2.UpdateNodeRequest(request_id=f"label-{self._round:04}")
        update.node.name = "nodes/n1"
        update.node.spec.labels["round"] = f"{self._round:04}"
        update.update_mask.paths.append("spec.labels")
        self._api.UpdateNode(update)
        request = command_pb2.IssueCommandRequest(request_id=f"round-{self._round:04}")
        request.targets.nodes.append("n1")
        request.action.ping.SetInParent()
        name = self._api.IssueCommand(request).command.name
        fleet.advance(seconds=12)

        assert self._api.GetCommand(command_pb2.GetCommandRequest(name=name)).command.deliveries.succeeded
        assert fleet.root.node("n1").actual_state.runtime.battery_pct == battery_pct


def find_growth(samples: list[Counter[str]]) -> dict[str, list[int]]:
    """Returns the sizes of each structure that has grown in every interval, or by much, beyond its allowance."""
    growing = {}
    for name in samples[-1].keys() - VARIABLE_SIZE:
        sizes = [sample[name] for sample in samples]
        allowed = ALLOWED_BYTES_PER_ROUND.get(name) or ALLOWED_BYTES_PER_ROUND.get(name.partition(".")[0], 0)
        steps = [after - before - ROUNDS * allowed for before, after in pairwise(sizes)]
        if min(steps) >= ROUNDS * REFERENCE_BYTES or sum(steps) > MAX_ONE_TIME_GROWTH_BYTES:
            growing[name] = sizes
    return growing


def plant_leak(patch: pytest.MonkeyPatch) -> str:
    """Makes one replica keep a single reference for each agent reconnect. Returns the name of the structure."""
    link_closed = Dispatcher.link_closed

    def leak(dispatcher: Dispatcher, link: Link) -> None:
        vars(dispatcher).setdefault("planted", []).append(None)
        link_closed(dispatcher, link)

    patch.setattr(Dispatcher, "link_closed", leak)
    return "Dispatcher.planted"


def test_memory_does_not_grow_with_reports_commands_and_reconnects(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    planted = plant_leak(monkeypatch)
    workload, samples = Workload(fleet), []
    with fail_over_to_standby(fleet.root), fail_over_to_standby(workload.zone):
        for _ in range(4):
            workload.run(ROUNDS)
            samples.append(measure_retained_bytes())

    assert samples[-1]["Replica.state"] >= 4 * REFERENCE_BYTES, "a replica was not measured"
    growth = find_growth(samples)
    assert growth.pop(planted, None), "the measurement missed the planted leak"
    assert growth == {}
