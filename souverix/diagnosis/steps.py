"""Tests one route to a listener: TCP or the proxy, TLS, clock, identity and role.

It opens no link and writes nothing. Its only call is WhoAmI, so a running agent or controller is not disturbed.
"""

from __future__ import annotations

import socket
import ssl
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any

import grpc
from cryptography import x509

from souverix.diagnosis.findings import Fault, Finding, Outcome, Step
from souverix.dial import attempts
from souverix.dial.dialer import Dialer, Unreachable, run_blocking
from souverix.dial.limits import HANDSHAKE_BYTES, transit_s
from souverix.dial.proxies import ip_of, split
from souverix.dial.routes import Route
from souverix.dial.status import reason_of
from souverix.dial.validity import why_not_valid
from souverix.formatting import format_duration
from souverix.trust.authority import BACKDATED
from souverix.trust.certificates import dns_names_of, identity_of, ip_addresses_of, parse_der
from souverix.trust.channels import ClientTls
from souverix.trust.errors import CertificateRefused, Reason
from souverix.v1 import access_pb2, access_pb2_grpc

#: A larger difference between two clocks, in seconds, is a warning. Hosts with NTP differ by much less.
MAX_SKEW_S = 5.0

#: OpenSSL's X509_V_FLAG_NO_CHECK_TIME, which `ssl` does not name. It tells a wrong root from a wrong time.
_NO_CHECK_TIME = 0x200000

_SET_CLOCK = "set the clock that is wrong, best by NTP: timedatectl set-ntp true"

Answer = access_pb2.WhoAmIResponse


@dataclass(frozen=True, slots=True, kw_only=True)
class Destination:
    """The listeners that a program dials, and how it does so."""

    #: What they are, for people, such as "controller".
    name: str
    #: The setting or option that has the addresses.
    setting: str
    addresses: tuple[str, ...]
    #: None: in clear.
    tls: ClientTls | None
    #: What a person does if this program's certificate or token is not accepted.
    renewal: str = ""
    #: What to do instead if the listener does not know the certificate's CA. Empty: the same.
    unknown_ca: str = ""
    #: Returns what the listener's answer says about the caller's role. Raises `Fault`. None: the listeners are for
    #: enrollment, and know no callers.
    check_role: Callable[[Answer], Finding] | None = None
    metadata: tuple[tuple[str, str], ...] = field(default=(), repr=False)


@dataclass(slots=True)
class RouteTest:
    """The test of one route. Each step may take `timeout_s`; a call gets what a slow link needs besides."""

    destination: Destination
    route: Route
    timeout_s: float
    findings: list[Finding] = field(default_factory=list)
    #: None if the listener gave none.
    answer: Answer | None = None

    @property
    def has_passed(self) -> bool:
        """Whether no step has failed."""
        return self.findings[-1].outcome is not Outcome.FAILED

    def run(self) -> RouteTest:
        """Goes as far as it can. A failure is the last of the findings."""
        try:
            for finding in self._steps():
                self.findings.append(finding)
        except Fault as fault:
            self.findings.append(fault.finding)
        return self

    def _steps(self) -> Iterator[Finding]:
        began_s, tls = time.monotonic(), self.destination.tls
        with self._connect() as connection:
            yield from self._connected(time.monotonic() - began_s)
            if tls is None:
                yield Finding(Step.TLS, Outcome.UNTESTED, "TLS is not configured")
            else:
                certificate = self._shake_hands(connection, tls)
                yield self._check_name(certificate, tls)
                _check_time(certificate)
                self._check_own_certificate(tls)
        if self.destination.check_role is not None:
            yield from self._ask(self.destination.check_role, time.monotonic() - began_s)

    def _connect(self) -> socket.socket:
        route, setting = self.route, self.destination.setting
        try:
            return attempts.connect(route, self.timeout_s)
        except OSError as error:
            cause = self._cause(error)
            if route.proxy is not None:
                cure = "correct https_proxy or the proxy's rules; no_proxy names the hosts that need no proxy"
                raise Fault(Step.PROXY, f"{route.proxy.address}: {cause}", cure) from error
            cure = f"check this host's network and routes, and the address in {setting}"
            if isinstance(error, ConnectionRefusedError):
                cure = f"start the program there, or correct the port in {setting}; a firewall may also reject it"
            elif isinstance(error, TimeoutError | PermissionError):
                cure = (
                    f"let the firewalls pass TCP to {route.target}, and check that the host is up; if only a proxy "
                    "leads there, set https_proxy; on a very slow link, give a longer --timeout"
                )
            raise Fault(Step.ROUTE, f"{route.target}: {cause}", cure) from error

    def _connected(self, took_s: float) -> Iterator[Finding]:
        message = f"connected to {self.route.target} in {format_duration(took_s)}"
        if self.route.proxy is None:
            yield Finding(Step.ROUTE, Outcome.OK, message)
        else:
            yield Finding(Step.PROXY, Outcome.OK, f"{self.route.proxy.address} has {message}")

    def _cause(self, error: OSError) -> str:
        if isinstance(error, TimeoutError):
            return f"no answer within {self.timeout_s:g} s"
        return attempts.cause_of(error)

    def _shake_hands(self, connection: socket.socket, tls: ClientTls) -> x509.Certificate:
        """Returns the listener's certificate, which leads to a trusted root. Names and times are not checked."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_flags |= _NO_CHECK_TIME
        context.load_verify_locations(cadata=tls.roots_pem.decode("ascii", "ignore"))
        context.set_alpn_protocols(["h2"])
        setting = self.destination.setting
        try:
            with context.wrap_socket(connection) as secured:
                return parse_der(secured.getpeercert(binary_form=True) or b"")
        except (ssl.SSLCertVerificationError, CertificateRefused) as error:
            raise Fault(
                Step.TLS,
                f"its certificate is of no root that is trusted here ({getattr(error, 'verify_message', error)})",
                f"correct {setting} if another federation listens there; exempt the address if a proxy inspects TLS; "
                f"if the root was replaced, {self.destination.renewal}",
            ) from error
        except OSError as error:
            cure = f"correct the port in {setting}: another program, or a tunnel that leads nowhere, listens there"
            if isinstance(error, TimeoutError):
                cure = (
                    "check whether the program there hangs, or the way loses packets (firewall, MTU); on a very slow "
                    "link, give a longer --timeout"
                )
            raise Fault(Step.TLS, self._cause(error), cure) from error

    def _check_name(self, certificate: x509.Certificate, tls: ClientTls) -> Finding:
        wanted = tls.server_name or split(self.route.address)[0]
        names = (*dns_names_of(certificate), *ip_addresses_of(certificate))
        if str(ip_of(wanted) or wanted.lower()) not in names:
            raise Fault(
                Step.TLS,
                f"it is {_owner(certificate)}, with the names {', '.join(names)}, and not {wanted}",
                f"correct {self.destination.setting}",
            )
        return Finding(Step.TLS, Outcome.OK, f"it is {_owner(certificate)}")

    def _check_own_certificate(self, tls: ClientTls) -> None:
        """A listener would only close the connection."""
        if problem := why_not_valid(tls.chain_pem or b"", datetime.now(UTC)):
            if "expired" in problem:
                raise Fault(Step.IDENTITY, problem, self.destination.renewal)
            cure = f"{_SET_CLOCK}; if this host's is right, {self.destination.renewal}"
            raise Fault(Step.CLOCK, f"{problem} This host's shows {_now()}", cure)

    def _ask(
        self, check_role: Callable[[Answer], Finding], handshake_s: float
    ) -> Iterator[Finding]:
        destination = self.destination
        timeout_s = self.timeout_s + transit_s(handshake_s, HANDSHAKE_BYTES)
        try:
            opening = Dialer(is_blocking=True).reopen(self.route, destination.tls, timeout_s)
            with run_blocking(opening).channel as channel:
                stub: Any = access_pb2_grpc.AccessServiceStub(channel)
                asked_s = time.time()
                answer = self.answer = stub.WhoAmI(
                    access_pb2.WhoAmIRequest(), timeout=timeout_s, metadata=destination.metadata
                )
                answered_s = time.time()
        except grpc.RpcError as error:
            raise self._refusal(error) from error
        yield _check_clock(answer, asked_s, answered_s)
        if destination.tls is None:
            yield Finding(Step.IDENTITY, Outcome.UNTESTED, "without TLS, nobody proves a name")
        else:
            yield Finding(Step.IDENTITY, Outcome.OK, f"accepted as {answer.principal}")
        yield check_role(answer)

    def _refusal(self, error: Any) -> Fault:
        destination, tls = self.destination, self.destination.tls
        if error.code() is grpc.StatusCode.UNIMPLEMENTED:
            cure = (
                f"correct the port in {destination.setting}: links and calls go to listen.address"
            )
            return Fault(Step.ROLE, "this is the listener for enrollment", cure)
        if error.code() is grpc.StatusCode.UNAUTHENTICATED:
            cure = f"unless the message says otherwise, {destination.renewal}"
            if reason_of(error) == Reason.UNKNOWN_ISSUER:
                cure = destination.unknown_ca or cure
            return Fault(Step.IDENTITY, f"refused: {error.details()}", cure)
        if not isinstance(error, Unreachable) or error.timed_out:
            message = f"it gives no answer: {error.details()}"
            return Fault(Step.SERVICE, message, "run doctor on that host, and read its log")
        cause = error.causes[str(self.route)]
        if tls is None:
            cure = f"configure TLS here if the listener uses it, or correct {destination.setting}"
            return Fault(Step.TLS, f"it does not answer without TLS ({cause})", cure)
        if attempts.BY_THIS_CLOCK in cause:
            cure = f"{_SET_CLOCK}; otherwise replace the authority that has issued its certificate"
            return Fault(Step.CLOCK, cause, cure)
        if tls.chain_pem is None:
            cure = "give a certificate; tokens go to the controller's listen.user_address"
            return Fault(Step.IDENTITY, f"it requires a client certificate ({cause})", cure)
        return Fault(
            Step.IDENTITY,
            f"it closes the connection when it sees our certificate ({cause}): it does not trust the root, or the "
            "certificate is not valid by its clock",
            f"compare the clocks (this host's shows {_now()}); if they agree, {destination.renewal}",
        )


def _check_time(certificate: x509.Certificate) -> None:
    """Without a connection, the listener cannot be asked for its time. So either side may be to blame."""
    now, owner = datetime.now(UTC), _owner(certificate)
    if now < (begins := certificate.not_valid_before_utc):
        message = f"this host's clock shows {_now()}, before the certificate of {owner} begins ({begins:%FT%TZ})"
        raise Fault(Step.CLOCK, message, _SET_CLOCK)
    if now > (ends := certificate.not_valid_after_utc):
        raise Fault(
            Step.CLOCK,
            f"the certificate of {owner} expired at {ends:%FT%TZ}; this host's clock shows {_now()}",
            "if that is the right time, run doctor on that host, and renew its certificate; otherwise set this clock",
        )


def _check_clock(answer: Answer, asked_s: float, answered_s: float) -> Finding:
    # It has read its clock at some time during the call. Only the rest is a difference for certain.
    theirs_s = answer.clock.ToMicroseconds() / 1e6
    ahead_s = min(max(theirs_s, asked_s), answered_s) - theirs_s
    if abs(ahead_s) <= MAX_SKEW_S:
        within = format_duration(abs(ahead_s) + answered_s - asked_s)
        return Finding(Step.CLOCK, Outcome.OK, f"the clocks differ by at most {within}")
    direction = "ahead of" if ahead_s > 0 else "behind"
    message = (
        f"this host's clock is {format_duration(round(abs(ahead_s)))} {direction} the listener's"
    )
    if abs(ahead_s) > BACKDATED.total_seconds():
        raise Fault(Step.CLOCK, f"{message}, so one of them refuses new certificates", _SET_CLOCK)
    return Finding(Step.CLOCK, Outcome.WARNING, message, _SET_CLOCK)


def _owner(certificate: x509.Certificate) -> str:
    try:
        identity = identity_of(certificate)
    except CertificateRefused:
        return certificate.subject.rfc4514_string()
    return f"{identity.principal} of domain {identity.domain}"


def _now() -> str:
    return f"{datetime.now(UTC):%FT%TZ}"
