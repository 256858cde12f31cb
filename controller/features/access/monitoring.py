"""Watches certificates that expire, and revoked callers that keep calling."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterable, Iterator

from controller.auth.active_calls import ClientRejected
from controller.auth.identities import ClientIdentity
from controller.fleet.attention.signals import CertificateSignal
from controller.fleet.revocation.entries import RevokedCallers
from controller.telemetry import catalogue
from controller.telemetry.catalogue import GaugeValue
from souverix.trust.errors import Reason


class CertificateExpiry:
    """Watches the certificates that `certificates` returns."""

    def __init__(self, certificates: Callable[[], Iterable[CertificateSignal]]) -> None:
        self._certificates = certificates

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

    def __init__(self, now_ms: Callable[[], int]) -> None:
        self.callers = RevokedCallers(now_ms)

    def record(self, client: ClientIdentity, refusal: ClientRejected) -> None:
        """Records a refused call, if the reason is a revocation or a retirement."""
        if refusal.reason in (Reason.REVOKED.value, Reason.DOMAIN_RETIRED.value):
            self.callers.take(client.domain, client.principal, str(refusal))
