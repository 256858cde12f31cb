"""Monitors certificate expiry and the use of revoked certificates."""

import math
import time
from collections.abc import Callable, Iterable, Iterator

from controller.auth.active_calls import ClientRejected
from controller.fleet.attention.signals import CertificateSignal, UnknownCaCaller
from controller.fleet.revocation.entries import RevokedCallers
from controller.telemetry import catalogue
from controller.telemetry.catalogue import GaugeValue
from souverix.trust.errors import Reason
from souverix.trust.identity import Identity, Kind


class CertificateExpiry:
    """Exports expiry metrics for the certificates returned by `certificates`."""

    def __init__(self, certificates: Callable[[], Iterable[CertificateSignal]]) -> None:
        self._certificates = certificates

    def gauges(self) -> Iterator[GaugeValue]:
        """Yields the seconds until the earliest certificate expiry for each subject type, such as nodes."""
        first_expiry_s: dict[str, float] = {}
        for certificate in self._certificates():
            subject_type = certificate.subject.partition("/")[0]
            first_expiry_s[subject_type] = min(
                first_expiry_s.get(subject_type, math.inf), certificate.not_after.timestamp()
            )
        for subject_type, expiry_s in first_expiry_s.items():
            yield catalogue.CERTIFICATE_REMAINING, expiry_s - time.time(), subject_type


class RevokedCallerMonitor:
    """Tracks clients that present revoked certificates. `now_ms` returns milliseconds since the epoch."""

    def __init__(self, now_ms: Callable[[], int]) -> None:
        self.callers = RevokedCallers(now_ms)
        self._unknown_ca_callers = RevokedCallers(now_ms)

    def list_unknown_ca_callers(self) -> list[UnknownCaCaller]:
        """Returns the controllers that were recently rejected, because the log lacks their CA."""
        return [UnknownCaCaller(each.domain, each.first_ms, each.last_ms) for each in self._unknown_ca_callers.recent()]

    def record(self, client: Identity, rejection: ClientRejected) -> None:
        """Records a rejected request if the client's certificate was revoked, its domain retired, or its host replaced.

        Nodes and users are expected to present a withdrawn CA's certificates until they get new ones. So is a child
        controller in the middle of a CA rotation, for which `rejection.client` is set.
        """
        is_former_host = (
            rejection.reason == Reason.WITHDRAWN.value and client.kind is Kind.CONTROLLER and rejection.client is None
        )
        if is_former_host or rejection.reason in (Reason.REVOKED.value, Reason.DOMAIN_RETIRED.value):
            self.callers.record_rejection(
                client.domain, client.principal, str(rejection), is_ca_withdrawn=is_former_host
            )
        elif rejection.reason == Reason.UNKNOWN_ISSUER.value and client.kind is Kind.CONTROLLER:
            self._unknown_ca_callers.record_rejection(client.domain, client.principal, str(rejection))
