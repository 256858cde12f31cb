"""Random damage to a stopped or crashed controller's files ends in correct answers or a clear error.

Use `--seeds` and `--first-seed` to run more trials. A seed selects the file and the kind of damage. The files contain
random keys, so the exact byte can differ between runs; the files of a failed trial are kept.
"""

import random
import re
import shutil
import time
from collections import Counter
from collections.abc import Iterator
from difflib import unified_diff
from itertools import islice, product
from operator import attrgetter
from pathlib import Path
from typing import Any

import grpc
import pytest

from controller.eventlog.archive.segment import decode_segment
from controller.eventlog.errors import LogError
from controller.replica.compaction import LogCompactor
from souverix.v1 import (
    access_pb2,
    audit_pb2,
    command_pb2,
    conflict_pb2,
    controller_pb2,
    domain_pb2,
    enrollment_pb2,
    node_pb2,
    policy_pb2,
)
from tests.fleet.corruption.damage import damage_file
from tests.fleet.fleet import Fleet
from tests.fleet.replication import create_nodes, create_policy, policy_versions, update_policy
from tools.lab.clients import error_reason

#: The files of each kind of stored state.
TARGETS = {
    "checkpoint": ("store.sqlite", "store.sqlite-wal"),
    "log": ("log.sqlite", "log.sqlite-wal"),
    "archive": ("archive/*.segment",),
}
NODE_COUNT = 20
#: A clear error tells the operator where to get intact data.
REMEDY = re.compile("from a backup|restore a backup")


@pytest.fixture(autouse=True)
def small_files(monkeypatch: pytest.MonkeyPatch) -> None:
    """Gives a short history archive segments and stored index pages."""
    monkeypatch.setattr("controller.eventlog.archive.archived_log.SEGMENT_COMMITS", 16)
    monkeypatch.setattr("controller.replica.compaction.SEGMENT_COMMITS", 16)
    monkeypatch.setattr("federation.rules.stream_index.BATCHES_PER_PAGE", 8)
    monkeypatch.setattr("controller.rpc.host.LogCompactor", lambda replica, log, _: LogCompactor(replica, log, 30_000))


def list_requests() -> Iterator[Any]:
    """Yields reads that cover the core state, evicted nodes, the read models and the whole log."""
    everything: dict[str, Any] = {"include_subtree": True, "page_size": 1000}
    yield node_pb2.ListNodesRequest(**everything)
    yield node_pb2.ListNodesRequest(filter="labels.site = depot", **everything)
    yield node_pb2.CountNodesRequest(include_subtree=True, group_by="labels.site")
    for node in ("agent", *(f"n-{number}" for number in range(NODE_COUNT))):
        yield node_pb2.GetNodeRequest(name=f"nodes/{node}")
    yield policy_pb2.ListPoliciesRequest()
    yield policy_pb2.ListPolicyRevisionsRequest(name="domains/global/policies/sip")
    yield domain_pb2.ListDomainsRequest()
    yield access_pb2.ListRoleBindingsRequest()
    yield enrollment_pb2.ListJoinTokensRequest()
    yield command_pb2.ListCommandsRequest()
    yield conflict_pb2.ListConflictsRequest(**everything)
    yield controller_pb2.ListStreamsRequest()
    yield node_pb2.ListEventsRequest(**everything)
    yield audit_pb2.ListAuditEntriesRequest(**everything)
    yield controller_pb2.ListLogEventsRequest(**everything)


def is_same_answer(answer: Any, expected: Any) -> bool:
    """Compares responses. Two node fields are converted from the monotonic clock, and may be rounded differently."""
    nodes = []
    if isinstance(answer, node_pb2.GetNodeResponse):
        nodes = [(answer.node, expected.node)]
    elif isinstance(answer, node_pb2.ListNodesResponse):
        nodes = list(zip(answer.nodes, expected.nodes, strict=False))
    for pair, field in product(nodes, ("connectivity.last_seen_time", "actual_state.runtime.last_heartbeat_time")):
        seen, expected_seen = map(attrgetter(field), pair)
        if abs(seen.ToMilliseconds() - expected_seen.ToMilliseconds()) == 1:
            seen.CopyFrom(expected_seen)
    return bool(answer == expected)


class Trials:
    """Restarts a root controller from damaged copies of its files. Its peers are stopped, so they repair nothing."""

    def __init__(self, fleet: Fleet) -> None:
        self._fleet, self._root = fleet, fleet.root
        self._write_history()
        self._start_s = time.monotonic() + 1
        self._expected: dict[str, list[Any]] = {}
        for image in ("stopped", "crashed"):
            self._load(image)
            self._start()
            self._expected[image] = list(map(self._ask, list_requests()))
            assert None not in self._expected[image]
            assert self._is_reported_intact()
            assert "corrupt" not in self._root.log

    def _write_history(self) -> None:
        fleet, root = self._fleet, self._root
        zone, agent = fleet.add_controller("zone"), fleet.add_node("agent")
        fleet.add_user("bob", "viewer")
        create_nodes(root, "n", NODE_COUNT)
        create_policy(root, "global/sip")
        create_policy(zone, "zone/contested")
        fleet.advance(seconds=1)
        root.stop()
        self._save("earlier")
        update_policy(zone, "zone/contested", "by-zone")
        fleet.partition(zone)
        root.start()
        update_policy(root, "zone/contested", "by-root")
        fleet.heal(zone)
        for number in range(0, NODE_COUNT, 4):
            root.ctl(f"label node n-{number} site=depot")
            update_policy(root, "global/sip", f"release-{number}")
        fleet.advance(seconds=15)
        fleet.record_reports(agent, count=1)
        zone.stop()
        agent.stop()
        root.restart()
        for version in ("checkpointed", "seen", "only-logged"):
            fleet.advance(seconds=4)
            update_policy(root, "global/sip", version)
        self._save("crashed")
        root.stop()
        self._save("stopped")
        assert "compacted the event log" in root.log

    def _save(self, image: str) -> Path:
        return Path(shutil.copytree(self._root.data_dir, self._fleet.directory / image))

    def _load(self, image: str) -> None:
        self._root.stop()
        self._root.log = ""
        shutil.rmtree(self._root.data_dir)
        shutil.copytree(self._fleet.directory / image, self._root.data_dir)

    def _start(self) -> None:
        """Rewinds the clock while no daemon runs, so that every trial starts at the same time."""
        self._fleet.clock.block(seconds=self._start_s - time.monotonic())
        self._root.start()
        self._fleet.advance(seconds=self._start_s + 1 - time.monotonic())
        self._api = self._root.api

    def _ask(self, request: Any) -> Any:
        """Returns the response, or None after a clear error."""
        # Some fields come only from the leader, so let a replica that has restarted win its election.
        self._fleet.advance(seconds=0)
        try:
            return getattr(self._api, type(request).__name__.removesuffix("Request"))(request)
        except grpc.RpcError as error:
            failure = error
        if "state store is corrupt" not in self._root.log:
            assert error_reason(failure) == "CORRUPT_LOG", failure.details()
            assert REMEDY.search(failure.details() or ""), failure.details()
        return None

    def _is_reported_intact(self) -> bool:
        try:
            *_, last = self._api.VerifyAudit(audit_pb2.VerifyAuditRequest())
        except grpc.RpcError:
            assert "state store is corrupt" in self._root.log
            return False
        return not last.summary.corrupt_streams

    def run(self, seed: int) -> str:
        """Damages one file, checks the controller's behaviour, and returns the outcome."""
        rng, data_dir = random.Random(seed), self._root.data_dir
        target = ("checkpoint", "log", "archive", "checkpoint", "log")[seed % 5]
        image = rng.choice(("stopped", "stopped", "crashed"))
        self._load(image)
        files = sorted(file for pattern in TARGETS[target] for file in data_dir.glob(pattern))
        file = rng.choice([file for file in files if file.stat().st_size])
        original = file.read_bytes()
        damage = damage_file(file, self._fleet.directory / "earlier" / file.name, rng)
        if target != "checkpoint" and rng.random() < 0.3:
            (data_dir / "store.sqlite").unlink()  # Forces a replay of the damaged data.
        evidence = self._save(f"seed-{seed}")
        try:
            outcome = self._observe(image, target, verifies_first=rng.random() < 0.5)
            assert outcome != "rollback reported" or (image, target) == ("crashed", "log")
            if (target, outcome) == ("archive", "correct"):  # `audit verify` has said "intact".
                assert decode_segment(file.read_bytes()) == decode_segment(original)
        except Exception as error:
            error.add_note(f"seed {seed}: {damage} of a {image} controller; see {evidence}")
            raise
        shutil.rmtree(evidence)
        return f"{target}: {outcome}"

    def _observe(self, image: str, target: str, *, verifies_first: bool) -> str:
        try:
            self._start()
            if self._root.attention("LOG_ROLLED_BACK"):
                return "rollback reported"
            is_intact = verifies_first and self._is_reported_intact()
            is_complete = self._compare_answers(image)
            if target != "checkpoint" and not verifies_first:
                is_intact = self._is_reported_intact()
            assert is_complete or not is_intact, "audit verify has missed the damage"
            self._fleet.advance(seconds=1)
        except LogError as error:
            if target == "checkpoint" or not REMEDY.search(str(error)):
                raise
            return "exit with a clear error"
        if target != "checkpoint":
            return "correct" if is_intact else "clear error from the API"
        if not is_complete:
            assert policy_versions(self._root, "global") == {"sip": "only-logged"}
            self._root.stop()
            self._start()
            assert self._compare_answers(image), "the checkpoint was not rebuilt"
        return "rebuilt" if "state store is corrupt" in self._root.log else "correct"

    def _compare_answers(self, image: str) -> bool:
        """Fails on a wrong answer. Returns whether every request was answered."""
        is_complete = True
        for request, expected in zip(list_requests(), self._expected[image], strict=True):
            answer = self._ask(request)
            is_complete &= answer is not None
            if answer is not None and not is_same_answer(answer, expected):
                difference = unified_diff(str(expected).splitlines(), str(answer).splitlines())
                raise AssertionError("\n".join([f"wrong {type(answer).__name__}", *islice(difference, 2, 30)]))
        return is_complete


def test_damage_never_causes_a_wrong_answer(fleet: Fleet, pytestconfig: pytest.Config) -> None:
    first_seed, count = map(pytestconfig.getoption, ("--first-seed", "--seeds"))
    trials = Trials(fleet)

    outcomes = Counter(map(trials.run, range(first_seed, first_seed + count)))

    print(*(f"{total:4} {outcome}" for outcome, total in sorted(outcomes.items())), sep="\n")  # noqa: T201
