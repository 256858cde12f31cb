"""Tests attention items for expiring certificates and failed renewals."""

from datetime import UTC, datetime, timedelta

import pytest

from controller.features.attention.conditions import Condition
from controller.features.attention.probes.credentials import CERTIFICATE_EXPIRING, check_certificates
from controller.fleet.attention.rules import AttentionLimits, Severity
from controller.fleet.attention.signals import CertificateSignal

BEGIN = datetime(2026, 3, 1, tzinfo=UTC)


def certificate_conditions(lifetime: timedelta, at: timedelta, problem: str = "") -> list[Condition]:
    held = CertificateSignal("edge-a1", "nodes/n1", BEGIN, BEGIN + lifetime, "souverixctl describe node n1", problem)
    now_ms = int((BEGIN + at).timestamp() * 1000)
    return list(check_certificates([held], AttentionLimits(), now_ms))


@pytest.mark.parametrize(
    ("lifetime", "notice"), [(timedelta(hours=24), timedelta(hours=4)), (timedelta(days=1095), timedelta(days=30))]
)
def test_expiry_is_reported_in_the_last_sixth_of_the_lifetime_capped_at_one_month(
    lifetime: timedelta, notice: timedelta
) -> None:
    assert certificate_conditions(lifetime, lifetime - notice - timedelta(minutes=1)) == []
    [found] = certificate_conditions(lifetime, lifetime - notice + timedelta(minutes=1))
    assert (found.kind, found.severity, found.nodes) == (CERTIFICATE_EXPIRING, Severity.HIGH, 1)
    assert found.since_ms == int((BEGIN + lifetime - notice).timestamp() * 1000)
    assert f"expires at {BEGIN + lifetime:%Y-%m-%dT%H:%M:%SZ}" in found.message
    [over] = certificate_conditions(lifetime, lifetime + timedelta(minutes=1))
    assert over.severity == Severity.CRITICAL
    assert "expired at" in over.message


def test_failed_renewal_is_reported_immediately() -> None:
    [found] = certificate_conditions(timedelta(days=7), timedelta(days=1), "tls cannot be written")
    assert found.message.endswith("cannot be renewed: tls cannot be written")
