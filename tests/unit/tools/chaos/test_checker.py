"""The chaos checker accepts a correct history, and finds each kind of violation in it."""

from dataclasses import replace
from typing import Any

import pytest

from tools.chaos import checker
from tools.chaos.history import (
    BackupStarted,
    Certified,
    Completed,
    Contested,
    Elected,
    Event,
    Executed,
    FaultKind,
    Imported,
    Injected,
    Invoked,
    LoadStopped,
    Outcome,
    Restored,
    Revoked,
    Snapshot,
)
from tools.chaos.schedule import DOMAINS, ETCD_MEMBERS, REGION, SITE

POLICIES = {f"p{number}": "v1" for number in range(checker.MIN_POLICIES)}
COMMANDS = {f"c{number}": "succeeded" for number in range(checker.MIN_COMMANDS)}
REVOKED_ALERT = ("CONTROLLER_REVOKED", "controllers/site-control: stolen")
CONFLICT, REVOCATION = Contested("p1", ("v1", "v2"), "v1"), Revoked(("s1",))
MEMBER_FAULT = Injected(FaultKind.KILL, ETCD_MEMBERS[0])
ROOT = Snapshot(
    "global",
    POLICIES,
    COMMANDS,
    {"control": "7 abc"},
    (REVOKED_ALERT,),
    {"p1": ("v1", "v2")},
    ("s1",),
    dict.fromkeys(DOMAINS, 1000),
)
MIDDLE, ZONE = replace(ROOT, replica="region/r2"), replace(ROOT, replica="zone")
BACKUP, RESTORE = BackupStarted(), Restored("root", ())
SENT, ACKNOWLEDGED = Invoked("x", "python"), Completed("x", Outcome.ACKNOWLEDGED, ("root",))

#: The minimal passing history, without the final snapshots.
RUN: list[Event] = [
    *(Invoked(key, "python", key in COMMANDS) for key in POLICIES | COMMANDS),
    *(replace(ACKNOWLEDGED, key=key) for key in POLICIES | COMMANDS),
    *map(Executed, COMMANDS),
    *(Injected(kind, "r1") for kind in FaultKind),
    *[Certified("node")] * (checker.MIN_RENEWALS + 1),
    *(Elected("r1"), Elected("r1"), Elected("r2"), BACKUP, RESTORE),
    *(MEMBER_FAULT, CONFLICT, Imported(REGION), Imported(SITE), REVOCATION, RESTORE),
    LoadStopped(1000),
]


def verdict(*extra: Event, **state: Any) -> dict[checker.Property, list[str]]:
    """Checks the run with additional events, and with the same changes to the state of all replicas."""
    return checker.check([*RUN, *extra, *(replace(domain, **state) for domain in (ROOT, MIDDLE, ZONE))])


def test_a_correct_history_passes() -> None:
    assert not verdict()


@pytest.mark.parametrize(
    "events",
    [
        pytest.param([SENT, ACKNOWLEDGED, BACKUP, RESTORE], id="before the backup"),
        pytest.param([BACKUP, RESTORE, SENT, ACKNOWLEDGED], id="after the restore"),
        pytest.param([BACKUP, SENT, replace(ACKNOWLEDGED, durable_at=("zone",)), RESTORE], id="written elsewhere"),
        pytest.param(
            [BACKUP, SENT, replace(ACKNOWLEDGED, durable_at=("zone", "root")), Restored("zone", ())],
            id="durable upstream",
        ),
        pytest.param([BACKUP, SENT, ACKNOWLEDGED, Restored("root", ("x",))], id="seen elsewhere"),
    ],
)
def test_a_lost_write_is_found(events: list[Event]) -> None:
    assert verdict(*events) == {checker.lost_writes: ["x is missing on global, region/r2, zone"]}


@pytest.mark.parametrize(
    "events",
    [
        [SENT, BACKUP, ACKNOWLEDGED, RESTORE],
        [BACKUP, SENT, ACKNOWLEDGED, RESTORE],
        [BACKUP, SENT, RESTORE, ACKNOWLEDGED],
    ],
)
def test_a_restore_may_lose_a_write_that_had_no_other_copy(events: list[Event]) -> None:
    assert not verdict(*events)


def test_a_write_with_an_unknown_outcome_may_or_may_not_appear() -> None:
    unknown = Completed("x", Outcome.UNKNOWN)
    assert not verdict(SENT, unknown)
    assert not verdict(SENT, unknown, policies=POLICIES | {"x": "v1"})


def test_a_failed_write_must_neither_appear_nor_run() -> None:
    failed = Completed("x", Outcome.FAILED)
    assert not verdict(SENT, failed)
    assert set(verdict(SENT, failed, policies=POLICIES | {"x": "v1"})) == {checker.phantom_writes}
    assert set(verdict(SENT, failed, Executed("x"))) == {checker.phantom_writes}


def test_a_second_execution_is_found() -> None:
    assert verdict(Executed("c0")) == {checker.miscounted_commands: ["c0 ran 2 times"]}


def test_a_command_that_never_ran_must_have_finished_without_success() -> None:
    assert not verdict(commands=COMMANDS | {"x": "indeterminate"})
    assert set(verdict(commands=COMMANDS | {"x": "succeeded"})) == {checker.miscounted_commands}
    assert set(verdict(commands=COMMANDS | {"x": "dispatched"})) == {checker.divergences}


@pytest.mark.parametrize(
    "difference",
    [
        {"policies": POLICIES | {"x": "v1"}},
        {"policies": POLICIES | {"p0": "v2"}},
        {"commands": COMMANDS | {"c0": "failed"}},
        {"streams": {"control": "7 def"}},
    ],
)
def test_a_difference_between_replicas_is_found(difference: dict[str, Any]) -> None:
    assert set(checker.check([*RUN, ROOT, MIDDLE, replace(ZONE, **difference)])) == {checker.divergences}


@pytest.mark.parametrize(
    "state", [{"verified_ms": {}}, {"verified_ms": {REGION: 999}}, {"mismatched_peers": (REGION,)}]
)
def test_a_missing_stale_or_failed_verification_is_found(state: dict[str, Any]) -> None:
    events = [*RUN, ROOT, MIDDLE, replace(ZONE, **state)]
    assert set(checker.check(events)) == {checker.unverified_peers}


def test_a_dropped_side_or_a_lost_resolution_of_a_conflict_is_found() -> None:
    assert set(verdict(conflicts={"p1": ("v1",)})) == {checker.mishandled_conflicts}
    assert set(verdict(policies=POLICIES | {"p1": "v2"})) == {checker.mishandled_conflicts}


def test_an_incomplete_bundle_is_found() -> None:
    assert set(verdict(Imported(SITE, ("p0",)))) == {checker.incomplete_bundles}


@pytest.mark.parametrize("state", [{"site_policies": ()}, {"site_policies": ("s1", "s2")}, {"alerts": ()}])
def test_a_revocation_that_voids_too_much_or_is_forgotten_is_found(state: dict[str, Any]) -> None:
    assert set(verdict(**state)) == {checker.broken_revocations}


def test_only_alerts_about_past_events_may_remain() -> None:
    assert not verdict(alerts=(REVOKED_ALERT, ("LOG_ROLLED_BACK", "restored")))
    assert set(verdict(alerts=(REVOKED_ALERT, ("CONTROLLER_DISCONNECTED", "no link")))) == {checker.open_alerts}


@pytest.mark.parametrize(
    ("omitted", "message"),
    [
        *((Injected(kind, "r1"), f"no {kind}") for kind in FaultKind),
        (RESTORE, "fewer than two restores"),
        (MEMBER_FAULT, "no fault of an etcd member"),
        (CONFLICT, "no conflict"),
        (REVOCATION, "no revocation"),
        (Imported(SITE), "no bundle for site"),
        (Elected("r2"), "no failover"),
        (Certified("node"), "node has 2 of 3 certificate renewals"),
        (replace(ACKNOWLEDGED, key="p0"), "python has 9 of 10 acknowledged policies"),
        (replace(ACKNOWLEDGED, key="c0"), "python has 2 of 3 executed commands"),
    ],
)
def test_run_with_too_little_activity_fails(omitted: Event, message: str) -> None:
    events = [*RUN, ROOT, MIDDLE, ZONE]
    events.remove(omitted)
    assert list(checker.check(events).values()) == [[message]]


def test_an_empty_history_fails() -> None:
    assert set(checker.check([])) == {
        checker.divergences,
        checker.unverified_peers,
        checker.missing_faults,
        checker.missing_work,
    }
