"""Tests enrollment decisions as pure functions of the replicated state and the time."""

from typing import Any

import pytest

from controller.fleet.enrollment import tokens
from controller.fleet.enrollment.enrollments import (
    ENROLLMENT_TTL_MS,
    MAX_PENDING,
    EnrollmentDecision,
    EnrollmentIndex,
    TokenApplicant,
    admit,
    apply_decision,
)
from controller.fleet.enrollment.errors import EnrollmentRejected, QueueFull
from controller.fleet.enrollment.stages import TRANSITIONS, EnrollmentStage, EnrollmentStep
from controller.fleet.state_view import timestamp
from federation.errors import WrongState
from federation.events.aspects import ACTUAL_STATE, ENROLLMENT, EXISTENCE, JOIN_TOKEN, PLACEMENT
from federation.events.identifiers import Aspect
from souverix.internal.v1 import records_pb2
from souverix.v1 import enrollment_pb2, node_pb2
from tests.support.fakes.memory_controller import ROOT, MemoryController, child_controller, root_controller

T0_MS = 1_800_000_000_000
HOUR_MS = 3_600_000
SECRET = bytes(range(32))


class Zone:
    """An in-memory controller with a manual clock."""

    def __init__(self) -> None:
        self.controller: MemoryController = root_controller()
        self.state = self.controller.state
        self.now_ms = T0_MS
        self.waiting = EnrollmentIndex(self.state)
        self.issued: list[Any] = []

    def write(self, subject: str, aspect: Aspect, body: Any) -> None:
        self.controller.submit(lambda p: p.write(ROOT, subject, aspect, body, principal="user:test"))
        if self.controller.last_applied is not None:
            self.waiting.on_commit(self.controller.last_applied)

    def token(self, name: str = "t1", **spec: Any) -> tokens.PresentedToken:
        record = tokens.Record(secret_hash=tokens.hash_secret(SECRET), create_principal="user:test")
        record.spec.CopyFrom(
            enrollment_pb2.JoinTokenSpec(
                kind=enrollment_pb2.ENROLLMENT_KIND_NODE, expire_time=timestamp(self.now_ms + HOUR_MS), **spec
            )
        )
        presented = tokens.parse_token(tokens.format_token(ROOT, name, SECRET))
        self.write(presented.subject, JOIN_TOKEN, record)
        return presented

    def comes(
        self, token: tokens.PresentedToken, node: str = "n1", key: bytes = b"k" * 32, pending: int = 0
    ) -> EnrollmentDecision:
        """Processes a machine's enrollment request, and commits the result."""
        newcomer = TokenApplicant(node, token, key, "ipv4:192.0.2.7:4711")

        def certificate(kind: Any) -> bytes:
            self.issued.append((kind, node))
            return f"certificate {len(self.issued)}".encode()

        outcome = admit(self.state, newcomer, ROOT, self.now_ms, pending, certificate, is_open=True)
        if outcome.token is not None:
            self.write(token.subject, JOIN_TOKEN, outcome.token)
        self.write(newcomer.subject, ENROLLMENT, outcome.record)
        return outcome

    def rejection_reason(self, *comes: Any, **more: Any) -> str:
        with pytest.raises((EnrollmentRejected, QueueFull)) as exc_info:
            self.comes(*comes, **more)
        return exc_info.value.reason

    def decide(self, step: EnrollmentStep, node: str = "n1") -> None:
        subject = f"enrollments/{node}"
        held = ENROLLMENT.require(self.state, ROOT, subject)
        record = apply_decision(held, step, self.now_ms, "user:alice", "because", subject)
        self.write(subject, ENROLLMENT, record)


@pytest.fixture
def zone() -> Zone:
    return Zone()


def test_token_admits_one_key_and_a_retry_returns_the_same_certificate(zone: Zone) -> None:
    token = zone.token()
    first = zone.comes(token)
    assert (first.stage, first.record.certificate) == (EnrollmentStage.ISSUED, b"certificate 1")
    again = zone.comes(token)
    assert (again.record, again.token) == (first.record, None)
    assert zone.issued == [("node", "n1")]
    assert zone.rejection_reason(token, key=b"x" * 32) == "JOIN_TOKEN_USED"
    assert zone.rejection_reason(token, node="n2") == "JOIN_TOKEN_USED"


def test_token_errors_are_specific_but_do_not_reveal_whether_the_id_exists(zone: Zone) -> None:
    token = zone.token(node="n1")
    assert zone.rejection_reason(token, node="n2") == "ENROLLMENT_NODE_MISMATCH"
    assert zone.rejection_reason(token._replace(secret_hash=bytes(32))) == "JOIN_TOKEN_UNKNOWN"
    assert zone.rejection_reason(token._replace(id="t2")) == "JOIN_TOKEN_UNKNOWN"
    assert zone.rejection_reason(token._replace(domain="region-a")) == "JOIN_TOKEN_WRONG_DOMAIN"
    zone.now_ms += HOUR_MS - 1
    assert zone.comes(token).stage is EnrollmentStage.ISSUED
    late = zone.token("t2")
    zone.now_ms += HOUR_MS
    assert zone.rejection_reason(late, node="n3") == "JOIN_TOKEN_EXPIRED"


@pytest.mark.parametrize(
    "text", ["", "a.b", "a.b.c", f"a.b.{'0' * 63}", f"A.b.{'0' * 64}", f"a.b.{'0' * 64}.d", "x" * 9999]
)
def test_malformed_token_is_not_parsed(text: str) -> None:
    with pytest.raises(EnrollmentRejected):
        tokens.parse_token(text)


@pytest.mark.parametrize("aspect", [ACTUAL_STATE, EXISTENCE, ENROLLMENT])
def test_unbound_token_admits_only_new_nodes(zone: Zone, aspect: Aspect) -> None:
    if aspect == "actual_state":
        zone.write("nodes/n1", aspect, node_pb2.ActualState())
    elif aspect == "existence":  # It is declared, and has not connected yet.
        zone.write("nodes/n1", aspect, records_pb2.Existence(exists=True))
    else:
        zone.comes(zone.token("t0"))
    assert zone.rejection_reason(zone.token("t1")) == "ENROLLMENT_NAME_TAKEN"
    assert zone.comes(zone.token("t2", node="n1")).stage is EnrollmentStage.ISSUED


def test_unbound_token_cannot_claim_a_node_of_a_subdomain(zone: Zone) -> None:
    region = child_controller(zone.controller, "region-a-control", "region-a")
    home = records_pb2.Placement(domain="region-a", epoch=1)
    seen = node_pb2.ActualState()
    for aspect, body in ((PLACEMENT, home), (ACTUAL_STATE, seen)):
        region.submit(lambda p, a=aspect, b=body: p.write("region-a", "nodes/n1", a, b, principal="node:n1"))
    zone.controller.receive_from(region)
    assert zone.rejection_reason(zone.token("t1")) == "ENROLLMENT_NAME_TAKEN"
    assert zone.comes(zone.token("t2"), node="n2").stage is EnrollmentStage.ISSUED


def test_pending_enrollment_is_admitted_once_approved(zone: Zone) -> None:
    token = zone.token(needs_approval=True)
    assert zone.comes(token).stage is EnrollmentStage.PENDING
    assert zone.comes(token).stage is EnrollmentStage.PENDING
    assert zone.waiting.count_pending(ROOT, zone.now_ms) == 1
    assert not zone.issued
    zone.decide(EnrollmentStep.APPROVE)
    assert zone.waiting.count_pending(ROOT, zone.now_ms) == 0
    assert zone.rejection_reason(token, key=b"x" * 32) == "JOIN_TOKEN_USED"
    outcome = zone.comes(token)
    assert (outcome.stage, outcome.record.decide_principal) == (EnrollmentStage.ISSUED, "user:alice")
    with pytest.raises(WrongState):
        zone.decide(EnrollmentStep.REJECT)


def test_rejection_is_final_even_after_approval(zone: Zone) -> None:
    token = zone.token(needs_approval=True)
    zone.comes(token)
    zone.decide(EnrollmentStep.APPROVE)
    zone.decide(EnrollmentStep.REJECT)
    assert zone.rejection_reason(token) == "ENROLLMENT_REJECTED"
    with pytest.raises(WrongState):
        zone.decide(EnrollmentStep.APPROVE)


@pytest.mark.parametrize("approved", [False, True])
def test_pending_enrollment_expires(zone: Zone, approved: bool) -> None:
    token = zone.token(needs_approval=True)
    zone.comes(token)
    if approved:
        zone.decide(EnrollmentStep.APPROVE)
    zone.now_ms += ENROLLMENT_TTL_MS
    assert zone.rejection_reason(token) == "ENROLLMENT_EXPIRED"
    assert zone.waiting.count_pending(ROOT, zone.now_ms) == 0
    with pytest.raises(WrongState):
        zone.decide(EnrollmentStep.APPROVE)
    # The name is free again.
    assert zone.comes(zone.token("t2")).stage is EnrollmentStage.ISSUED


def test_pending_enrollments_are_limited(zone: Zone) -> None:
    token = zone.token(needs_approval=True)
    assert zone.rejection_reason(token, pending=MAX_PENDING) == "TOO_MANY_ENROLLMENTS"
    assert zone.comes(token, pending=MAX_PENDING - 1).stage is EnrollmentStage.PENDING


def test_open_counts_are_derived_only_from_records(zone: Zone) -> None:
    zone.token("t1")
    zone.comes(zone.token("t2"))
    zone.token("t3")
    for waiting in (zone.waiting, EnrollmentIndex(zone.state)):
        assert waiting.count_usable_tokens(ROOT, zone.now_ms) == 2
        assert waiting.count_usable_tokens(ROOT, zone.now_ms + HOUR_MS) == 0


def test_pending_state_ends_only_by_decision_or_expiry() -> None:
    ends = {EnrollmentStage.REJECTED, EnrollmentStage.EXPIRED}
    assert not {stage for stage, _ in TRANSITIONS} & ends
    assert {to.to for (stage, _), to in TRANSITIONS.items() if stage is EnrollmentStage.ISSUED} == {
        EnrollmentStage.ISSUED
    }
