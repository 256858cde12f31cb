"""The ground-truth test finds each way of inferring a status without evidence, of trusting a thief, and of breaking a
rule of command delivery.
"""

import re
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import pytest

from controller.fleet.assignment.states import StepObservation
from controller.fleet.twin.freshness import Freshness
from federation.state.state import FederationState
from souverix.agent.v1.nodelink_pb2 import CancelFrame
from souverix.command_lanes import Lane
from souverix.command_reasons import RUNNING
from souverix.node.storage.ledger import Ledger, LedgerEntry, LedgerTrigger
from souverix.node.work.commands import Commands
from tests.fleet.fleet import Fleet
from tests.fleet.ground_truth.claims import FalseClaim
from tests.fleet.ground_truth.commands.history import run_command_history
from tests.fleet.ground_truth.commands.world import CommandWorld
from tests.fleet.ground_truth.completion import CompletionWorld, run_completion_history
from tests.fleet.ground_truth.contacts import ContactWorld, run_contact_history
from tests.fleet.ground_truth.exposures import ExposureWorld, run_exposure_history
from tests.fleet.ground_truth.history import run_history, run_theft_history
from tests.fleet.ground_truth.verdicts import VerdictWorld, run_verdict_history
from tests.fleet.ground_truth.world import World
from tests.fleet.runtime import simulated_hosts

#: Number of seeds within which a bug must be found.
SEEDS_PER_BUG = 30

AUTHENTICATOR = "controller.auth.client_identity.CertificateAuthenticator"
DELIVERER = "controller.fleet.dispatch.deliverer"
REJECTIONS = "controller.fleet.commands.rejections"
RECORDER = "controller.nodelink.connectivity.ConnectivityRecorder"

FIND_CLOSED_LINKS = vars(Freshness)["_find_closed_links"]


class PlantedBug(NamedTuple):
    """Replacements that revert a fix, and the kind of claim that must then be found to be false."""

    replacements: dict[str, object]
    claim_pattern: str
    #: The seed that found the bug last. Starting there only saves time.
    first_seed: int
    history: Callable[[Any, int], None] = run_history
    create_world: Callable[[Fleet, pytest.MonkeyPatch], object] = World


def break_command_rule(replacements: dict[str, object], claim_pattern: str, first_seed: int) -> PlantedBug:
    return PlantedBug(replacements, claim_pattern, first_seed, run_command_history, CommandWorld)


def break_backlog_holds(function: str, first_seed: int) -> PlantedBug:
    return PlantedBug({function: lambda *_: None}, "withdrawn change", first_seed, run_contact_history, ContactWorld)


def break_advisories(name: str, replacement: object, claim_pattern: str, first_seed: int) -> PlantedBug:
    replacements = {f"controller.features.advisories.{name}": replacement}
    return PlantedBug(
        replacements, claim_pattern, first_seed, run_exposure_history, lambda fleet, _: ExposureWorld(fleet)
    )


def break_completion(target: str, replacement: object, claim_pattern: str, first_seed: int) -> PlantedBug:
    return PlantedBug({target: replacement}, claim_pattern, first_seed, run_completion_history, CompletionWorld)


def break_verdict(target: str, replacement: object, claim_pattern: str, first_seed: int) -> PlantedBug:
    return PlantedBug({target: replacement}, claim_pattern, first_seed, run_verdict_history, VerdictWorld)


def find_nearest_closed_link(freshness: Freshness, domain: str) -> object:
    return dict(list(FIND_CLOSED_LINKS(freshness, domain).items())[:1])


def cancel_unless_started(commands: Commands, frame: CancelFrame, cancel: Any = Commands.cancel) -> None:
    notice = commands.get_result(frame.command_id)
    if notice is None or notice.reason != RUNNING:
        cancel(commands, frame)


def repeat_without_limit(ledger: Ledger, entry: LedgerEntry) -> None:
    ledger._transition(entry, LedgerTrigger.REPEAT, result=None)  # noqa: SLF001


def find_last_arrival_ms(state: FederationState, controller: str, *_: object, **__: object) -> int:
    streams = (state.streams[stream] for stream in state.stream_directory.list_written_by(controller))
    return max((stream.index.commit_time_ms(stream.received) or 0 for stream in streams), default=0)


BUGS = {
    "copied-records-stay-live": PlantedBug(
        {
            "federation.writes.placement._get_link_after_move": lambda _, link, *__: link,
            f"{RECORDER}._verify_record": lambda *_: None,
        },
        "LIVE",
        4,
    ),
    "dated-by-arrival": PlantedBug(
        {
            "controller.fleet.twin.freshness.find_last_write_ms": find_last_arrival_ms,
            "controller.fleet.twin.progress.find_last_write_ms": find_last_arrival_ms,
        },
        "age",
        8,
    ),
    "open-link-is-evidence": PlantedBug(
        {
            "controller.fleet.twin.freshness.is_revoked": lambda *_: False,
            "controller.replica.replica.Replica.is_stalled": False,
            # Authentication would close a revoked controller's link.
            f"{AUTHENTICATOR}._check": lambda *_: None,
        },
        "LIVE|age|current",
        10,
    ),
    "grace-after-any-outage": PlantedBug(
        {"controller.nodelink.last_observation.LastObservation.read_age_s": mock.AsyncMock(return_value=0.0)},
        "LIVE|healthy|version",
        6,
    ),
    "assigned-counts-as-installed": PlantedBug(
        {"controller.fleet.assignment.report.LatestReport.matches_all": lambda *_: True},
        "updated count|completed|step",
        3,
    ),
    "issued-counts-as-run": PlantedBug(
        {"controller.fleet.assignment.evidence.observe_command": mock.Mock(return_value=StepObservation.DONE)},
        "updated count|completed|step",
        1,
    ),
    "assigned-counts-as-completed": break_completion(
        "controller.features.rollouts.status.UNCONFIRMED", (), "completed", 0
    ),
    "silent-node-counts-as-completed": break_completion(
        "controller.features.rollouts.completion._is_pending", lambda *_: False, "completed", 1
    ),
    "known-targets-are-all-targets": break_completion(
        "controller.fleet.commands.messages.count_awaited_targets", lambda *_: 0, "done", 6
    ),
    "crossed-limit-is-held": PlantedBug(
        {"controller.fleet.gauges.thresholds.NodeThresholds.is_crossed": lambda *_: False}, "limit", 0
    ),
    "lost-writes-undone": PlantedBug(
        {"controller.fleet.assignment.restore_review._build_components": lambda *_: {}}, "cause", 2
    ),
    "revoked-host-signs-bundles": PlantedBug(
        {"controller.sync.bundle.authentication._check_trusted": lambda *_, **__: None}, "theft", 3, run_theft_history
    ),
    "stolen-ca-issues-users": PlantedBug(
        {f"{AUTHENTICATOR}._reject_downstream_user": lambda *_: None}, "theft", 3, run_theft_history
    ),
    "silent-release-is-covered": break_advisories("matching.gaps._silence_gap", lambda *_: None, "not affected", 0),
    "newer-schema-is-understood": break_advisories("osv.records.MAX_SCHEMA_MINOR", 99, "not affected", 3),
    "vulnerability-items-are-not-recorded": break_advisories("fixes.items.build_records", lambda *_: {}, "closed", 0),
    "closed-link-hides-a-failure": break_verdict(
        "controller.fleet.twin.freshness.Freshness._find_closed_links", find_nearest_closed_link, "on schedule", 9
    ),
    "only-users-changes-wait": break_verdict(
        "controller.sync.bundle.pending_changes.PendingChanges._has_waiting_stream",
        mock.AsyncMock(return_value=False),
        "no changes waiting",
        10,
    ),
    "partition-closes-an-item": break_verdict(
        "controller.features.attention.feed.is_out_of_sight", lambda *_: False, "closed", 4
    ),
    # Rule 1: the state says what happened.
    "reverted-ledger-is-trusted": break_command_rule(
        {"controller.fleet.commands.delivery.Delivery.may_have_started_elsewhere": lambda *_: False}, "never ran", 4
    ),
    "lifetime-ends-a-running-command": break_command_rule(
        {f"{DELIVERER}._OpenDelivery.get_overdue_ms": lambda delivery: delivery.command.expire_ms}, "running", 1
    ),
    "command-needs-no-permit": break_command_rule(
        {"controller.nodelink.command_dispatch.awaits_permit": lambda *_: False}, "permit", 0
    ),
    # Rule 2: a command starts within its lifetime, and is repeated at most once.
    "interrupted-command-repeats-forever": break_command_rule(
        {"souverix.node.storage.ledger.Ledger.repeat": repeat_without_limit}, "repeated: more than once", 0
    ),
    "at-most-once-is-resent": break_command_rule(
        {f"{DELIVERER}._OpenDelivery.is_resendable": property(lambda delivery: not delivery.cancel_requested)},
        "repeated: at-most-once",
        4,
    ),
    # Rule 3: changes start oldest first, and delay nothing else.
    "commands-are-ordered-by-id": break_command_rule(
        {f"{DELIVERER}._get_order": lambda delivery: delivery.command.command_id}, "order", 1
    ),
    "read-only-commands-wait-in-line": break_command_rule(
        {f"{DELIVERER}.get_lane": lambda _: Lane.CHANGE}, "blocked", 2
    ),
    # Rule 4: cancelling stops a script.
    "cancellation-spares-running-scripts": break_command_rule(
        {"souverix.node.work.commands.Commands.cancel": cancel_unless_started}, "cancelled", 1
    ),
    # Rule 5: a queued command does not outlive its reason.
    "revoked-issuer-is-obeyed": break_command_rule(
        {f"{REJECTIONS}.is_revoked": lambda *_: False}, "revoked issuer", 12
    ),
    "replaced-node-inherits-commands": break_command_rule({f"{REJECTIONS}.AGENT_KEY_REPLACED": ""}, "replaced key", 4),
    "sessions-hold-nothing": break_backlog_holds("controller.sync.driver.start_holds", 0),
    "imports-hold-nothing": break_backlog_holds("controller.sync.bundle.importer.start_holds", 0),
    "holds-are-not-inherited": break_backlog_holds("federation.sync.backlog_holds.HoldAnnouncer.inherit_holds", 6),
}


@pytest.mark.timeout(1800)
@pytest.mark.usefixtures("confinement")
@pytest.mark.parametrize("name", BUGS)
def test_a_history_exposes_the_bug(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    bug = BUGS[name]
    for target, replacement in bug.replacements.items():
        monkeypatch.setattr(target, replacement)
    for seed in range(bug.first_seed, bug.first_seed + SEEDS_PER_BUG):
        false_claim = find_false_claim(bug, tmp_path / str(seed), seed)
        if re.match(bug.claim_pattern, false_claim):
            print(f"{name}: found by seed {seed}: {false_claim}")
            return
    pytest.fail(f"none of {SEEDS_PER_BUG} histories exposed the bug")


def find_false_claim(bug: PlantedBug, directory: Path, seed: int) -> str:
    """Runs a history in a new fleet, and returns its first false claim, or "" if there is none."""
    directory.mkdir()
    with pytest.MonkeyPatch.context() as patch, simulated_hosts(patch) as clock, Fleet(directory, clock) as fleet:
        fleet.init()
        try:
            bug.history(bug.create_world(fleet, patch), seed)
        except FalseClaim as error:
            return str(error).splitlines()[0]
    return ""
