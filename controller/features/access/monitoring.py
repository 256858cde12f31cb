"""Attention items and gauges for certificates that expire, and for revoked callers that keep calling."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterable, Iterator

from controller.auth.active_calls import ClientRefused
from controller.auth.identities import ClientIdentity
from controller.fleet.attention.conditions import Condition
from controller.fleet.attention.controllers import (
    HeldCertificate,
    check_certificates,
    check_revoked_caller,
)
from controller.fleet.attention.rules import Limits
from controller.fleet.revocation.entries import RevokedCallers
from controller.telemetry import catalogue
from controller.telemetry.catalogue import GaugeValue
from souverix.trust.errors import Reason

#: Seconds between two checks of certificates. The shortest notice is hours, and ten thousand links take some
#: milliseconds.
EXPIRY_CHECK_INTERVAL_S = 30.0


class CertificateExpiry:
    """Watches the certificates that `certificates` returns."""

    def __init__(
        self, certificates: Callable[[], Iterable[HeldCertificate]], limits: Limits
    ) -> None:
        self._certificates = certificates
        self._limits = limits

    def conditions(self, now_ms: int) -> Iterable[Condition]:
        """Returns a condition for each certificate that expires too soon."""
        return check_certificates(self._certificates(), self._limits, now_ms)

    def gauges(self) -> Iterator[GaugeValue]:
        """Yields the seconds until the first certificate expires, for each kind of holder."""
        first_expiry_s: dict[str, float] = {}
        for each in self._certificates():
            holder = each.subject.partition("/")[0]
            first_expiry_s[holder] = min(
                first_expiry_s.get(holder, math.inf), each.not_after.timestamp()
            )
        for holder, expiry_s in first_expiry_s.items():
            yield catalogue.CERTIFICATE_REMAINING, expiry_s - time.time(), holder


class RevokedCallerMonitor:
    """Remembers who calls with a revoked certificate. `now_ms` returns the time since the epoch."""

    def __init__(self, now_ms: Callable[[], int], own_domain: str) -> None:
        self.callers = RevokedCallers(now_ms)
        self._own_domain = own_domain

    def record(self, client: ClientIdentity, refusal: ClientRefused) -> None:
        """Records a refused call, if the reason is a revocation."""
        if refusal.reason == Reason.REVOKED.value:
            self.callers.take(client.domain, client.principal, str(refusal))

    def conditions(self, now_ms: int) -> Iterable[Condition]:
        """Returns a condition for each recent caller."""
        return [check_revoked_caller(each, self._own_domain) for each in self.callers.recent()]
