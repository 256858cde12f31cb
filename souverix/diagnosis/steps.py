"""Tests one route to a server: TCP or proxy connection, TLS, clock, identity and role.

The only RPC is the read-only WhoAmI, so the test does not disturb a running agent or controller.
"""

import socket
import ssl
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any

import grpc
from cryptography import x509

from souverix.diagnosis.findings import CheckFailed, CheckOutcome, CheckStep, Finding
from souverix.dial import attempts
from souverix.dial.dialer import Dialer, Unreachable, run_blocking
from souverix.dial.limits import HANDSHAKE_BYTES, estimate_transfer_s
from souverix.dial.proxies import parse_ip, split_host_port
from souverix.dial.routes import Route
from souverix.dial.status import get_error_reason
from souverix.dial.validity import find_validity_problem
from souverix.formatting import format_duration
from souverix.trust.ca import BACKDATE_MARGIN
from souverix.trust.certificates import certificate_identity, get_dns_names, get_ip_addresses, parse_der
from souverix.trust.channels import ClientTls
from souverix.trust.errors import CertificateRejected, Reason
from souverix.v1 import access_pb2, access_pb2_grpc

#: Clock skew beyond this limit produces a warning. With NTP, skew is much smaller.
MAX_SKEW_S = 5.0

#: OpenSSL's X509_V_FLAG_NO_CHECK_TIME, which `ssl` does not export. Used to separate trust errors from clock errors.
_NO_CHECK_TIME = 0x200000

_SET_CLOCK = "synchronize the clocks, preferably with NTP: timedatectl set-ntp true"

Answer = access_pb2.WhoAmIResponse


@dataclass(frozen=True, slots=True, kw_only=True)
class Destination:
    """The server addresses to test, and the credentials for connecting to them."""

    #: The display name, such as "controller".
    name: str
    #: The setting or option that configures the addresses.
    setting: str
    addresses: tuple[str, ...]
    #: The TLS configuration, or None for plaintext.
    tls: ClientTls | None
    #: The fix to suggest if the client certificate or token is rejected.
    renewal: str = ""
    #: The fix to suggest if the server does not know the client certificate's CA. Defaults to `renewal`.
    unknown_ca: str = ""
    #: Evaluates the caller's role from a WhoAmI response. Raises `CheckFailed`. None for enrollment listeners, which do
    #: not identify callers.
    check_role: Callable[[Answer], Finding] | None = None
    metadata: tuple[tuple[str, str], ...] = field(default=(), repr=False)


@dataclass(slots=True)
class RouteProbe:
    """Tests one route. `timeout_s` applies to each check, and is extended for RPCs on slow links."""

    destination: Destination
    route: Route
    timeout_s: float
    findings: list[Finding] = field(default_factory=list)
    #: The WhoAmI response, if one was received.
    answer: Answer | None = None

    @property
    def has_passed(self) -> bool:
        """Whether no check has failed."""
        return self.findings[-1].outcome is not CheckOutcome.FAILED

    def run(self) -> RouteProbe:
        """Runs the checks until one fails. A failure is always the last finding."""
        try:
            for finding in self._run_checks():
                self.findings.append(finding)
        except CheckFailed as failure:
            self.findings.append(failure.finding)
        return self

    def _run_checks(self) -> Iterator[Finding]:
        start_s, tls = time.monotonic(), self.destination.tls
        with self._connect() as connection:
            yield from self._report_connection(time.monotonic() - start_s)
            if tls is None:
                yield Finding(CheckStep.TLS, CheckOutcome.UNTESTED, "TLS is not configured")
            else:
                certificate = self._perform_handshake(connection, tls)
                yield self._check_name(certificate, tls)
                _check_validity_period(certificate)
                self._check_own_certificate(tls)
        if self.destination.check_role is not None:
            yield from self._check_whoami(self.destination.check_role, time.monotonic() - start_s)

    def _connect(self) -> socket.socket:
        route, setting = self.route, self.destination.setting
        try:
            return attempts.connect(route, self.timeout_s)
        except OSError as error:
            cause = self._describe_error(error)
            if route.proxy is not None:
                fix = "check https_proxy and the proxy's access rules, or add the host to no_proxy"
                raise CheckFailed(CheckStep.PROXY, f"{route.proxy.address}: {cause}", fix) from error
            fix = f"check this host's network and routes, and the address in {setting}"
            if isinstance(error, ConnectionRefusedError):
                fix = (
                    f"check that the server is running, that the port in {setting} is correct, and that "
                    "no firewall rejects the connection"
                )
            elif isinstance(error, TimeoutError | PermissionError):
                fix = (
                    f"check that the host is up and that firewalls allow TCP to {route.target}; set "
                    "https_proxy if a proxy is required; on a very slow link, increase --timeout"
                )
            raise CheckFailed(CheckStep.ROUTE, f"{route.target}: {cause}", fix) from error

    def _report_connection(self, elapsed_s: float) -> Iterator[Finding]:
        message = f"connected to {self.route.target} in {format_duration(elapsed_s)}"
        if self.route.proxy is None:
            yield Finding(CheckStep.ROUTE, CheckOutcome.OK, message)
        else:
            yield Finding(CheckStep.PROXY, CheckOutcome.OK, f"proxy {self.route.proxy.address} {message}")

    def _describe_error(self, error: OSError) -> str:
        if isinstance(error, TimeoutError):
            return f"no response within {self.timeout_s:g} s"
        return attempts.describe_connect_error(error)

    def _perform_handshake(self, connection: socket.socket, tls: ClientTls) -> x509.Certificate:
        """Performs a TLS handshake and returns the server certificate. Verifies its chain, but not names or dates."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_flags |= _NO_CHECK_TIME
        context.load_verify_locations(cadata=tls.roots_pem.decode("ascii", "ignore"))
        context.set_alpn_protocols(["h2"])
        setting, sni = self.destination.setting, attempts.select_sni(self.route, tls.server_name)
        try:
            with context.wrap_socket(connection, server_hostname=sni) as tls_socket:
                return parse_der(tls_socket.getpeercert(binary_form=True) or b"")
        except (ssl.SSLCertVerificationError, CertificateRejected) as error:
            raise CheckFailed(
                CheckStep.TLS,
                "the server certificate is not signed by a trusted root CA "
                f"({getattr(error, 'verify_message', error)})",
                f"correct {setting} if it points to another federation; exempt the address from any "
                f"TLS-inspecting proxy; if the root CA was replaced, {self.destination.renewal}",
            ) from error
        except OSError as error:
            fix = f"correct the port in {setting}: it belongs to a different service or a broken tunnel"
            if isinstance(error, TimeoutError):
                fix = (
                    "check whether the server is hung or packets are being dropped (firewall, MTU); "
                    "on a very slow link, increase --timeout"
                )
            raise CheckFailed(CheckStep.TLS, self._describe_error(error), fix) from error

    def _check_name(self, certificate: x509.Certificate, tls: ClientTls) -> Finding:
        expected_name = tls.server_name or split_host_port(self.route.address)[0]
        names = (*get_dns_names(certificate), *get_ip_addresses(certificate))
        if str(parse_ip(expected_name) or expected_name.lower()) not in names:
            raise CheckFailed(
                CheckStep.TLS,
                f"the certificate of {_describe_subject(certificate)} is valid for {', '.join(names)}, "
                f"not {expected_name}",
                f"correct {self.destination.setting}",
            )
        return Finding(
            CheckStep.TLS, CheckOutcome.OK, f"the server identifies itself as {_describe_subject(certificate)}"
        )

    def _check_own_certificate(self, tls: ClientTls) -> None:
        """Checks the client certificate's validity period, because a server would disconnect without explanation."""
        if problem := find_validity_problem(tls.chain_pem or b"", datetime.now(UTC)):
            if "expired" in problem:
                raise CheckFailed(CheckStep.IDENTITY, problem, self.destination.renewal)
            fix = f"{_SET_CLOCK}; if this host's clock is correct, {self.destination.renewal}"
            raise CheckFailed(CheckStep.CLOCK, f"{problem} (local time is {_format_now()})", fix)

    def _check_whoami(self, check_role: Callable[[Answer], Finding], handshake_s: float) -> Iterator[Finding]:
        destination = self.destination
        timeout_s = self.timeout_s + estimate_transfer_s(handshake_s, HANDSHAKE_BYTES)
        try:
            open_connection = Dialer(is_blocking=True).reopen(self.route, destination.tls, timeout_s)
            with run_blocking(open_connection).channel as channel:
                stub: Any = access_pb2_grpc.AccessServiceStub(channel)
                request_time_s = time.time()
                response = self.answer = stub.WhoAmI(
                    access_pb2.WhoAmIRequest(), timeout=timeout_s, metadata=destination.metadata
                )
                response_time_s = time.time()
        except grpc.RpcError as error:
            raise self._diagnose_rpc_error(error) from error
        yield _check_clock(response, request_time_s, response_time_s)
        if destination.tls is None:
            yield Finding(CheckStep.IDENTITY, CheckOutcome.UNTESTED, "identities are not verified without TLS")
        else:
            yield Finding(CheckStep.IDENTITY, CheckOutcome.OK, f"authenticated as {response.principal}")
        yield check_role(response)

    def _diagnose_rpc_error(self, error: Any) -> CheckFailed:
        destination, tls = self.destination, self.destination.tls
        if error.code() is grpc.StatusCode.UNIMPLEMENTED:
            fix = f"correct the port in {destination.setting}: use the controller's listen.address"
            return CheckFailed(CheckStep.ROLE, "this port serves only enrollment", fix)
        if error.code() is grpc.StatusCode.UNAUTHENTICATED:
            fix = f"unless the error suggests another fix, {destination.renewal}"
            if get_error_reason(error) == Reason.UNKNOWN_ISSUER:
                fix = destination.unknown_ca or fix
            return CheckFailed(CheckStep.IDENTITY, f"authentication failed: {error.details()}", fix)
        if not isinstance(error, Unreachable) or error.timed_out:
            message = f"the request failed: {error.details()}"
            return CheckFailed(CheckStep.SERVICE, message, "run doctor on the server and check its log")
        cause = error.causes[str(self.route)]
        if tls is None:
            fix = f"configure TLS on this host if the server uses it, or correct {destination.setting}"
            return CheckFailed(CheckStep.TLS, f"the server does not respond to plaintext connections ({cause})", fix)
        if cause.startswith(attempts.UNTRUSTED_SERVER):
            fix = "see docs/security/certificates.md#how-clients-verify-a-controller"
            return CheckFailed(CheckStep.TLS, cause, fix)
        if attempts.LOCAL_CLOCK_SUFFIX in cause:
            fix = f"{_SET_CLOCK}; if the clocks are correct, replace the CA that issued the server certificate"
            return CheckFailed(CheckStep.CLOCK, cause, fix)
        if tls.chain_pem is None:
            fix = "provide a client certificate, or connect to the controller's listen.user_address to use a token"
            return CheckFailed(CheckStep.IDENTITY, f"the server requires a client certificate ({cause})", fix)
        return CheckFailed(
            CheckStep.IDENTITY,
            f"the server rejected the client certificate ({cause}); either it does not trust the root "
            "CA, or its clock is outside the certificate's validity period",
            f"compare the clocks (local time is {_format_now()}); if they agree, {destination.renewal}",
        )


def _check_validity_period(certificate: x509.Certificate) -> None:
    """Checks the server certificate's validity period. The server's time is unknown, so either side may be wrong."""
    now, owner = datetime.now(UTC), _describe_subject(certificate)
    if now < (not_before := certificate.not_valid_before_utc):
        message = (
            f"the certificate of {owner} is not valid until {not_before:%FT%TZ}; "
            f"this host's clock shows {_format_now()}"
        )
        raise CheckFailed(CheckStep.CLOCK, message, _SET_CLOCK)
    if now > (not_after := certificate.not_valid_after_utc):
        raise CheckFailed(
            CheckStep.CLOCK,
            f"the certificate of {owner} expired at {not_after:%FT%TZ}; this host's clock shows {_format_now()}",
            "if this host's clock is correct, run doctor on the server and renew its certificate; "
            "otherwise set the clock",
        )


def _check_clock(response: Answer, request_time_s: float, response_time_s: float) -> Finding:
    # The server read its clock at some point during the RPC, so only an offset outside that interval is skew.
    server_time_s = response.clock.ToMicroseconds() / 1e6
    ahead_s = min(max(server_time_s, request_time_s), response_time_s) - server_time_s
    if abs(ahead_s) <= MAX_SKEW_S:
        max_skew = format_duration(abs(ahead_s) + response_time_s - request_time_s)
        return Finding(CheckStep.CLOCK, CheckOutcome.OK, f"the clocks differ by at most {max_skew}")
    direction = "ahead of" if ahead_s > 0 else "behind"
    message = f"this host's clock is {format_duration(round(abs(ahead_s)))} {direction} the server's"
    if abs(ahead_s) > BACKDATE_MARGIN.total_seconds():
        raise CheckFailed(CheckStep.CLOCK, f"{message}, so one side will reject newly issued certificates", _SET_CLOCK)
    return Finding(CheckStep.CLOCK, CheckOutcome.WARNING, message, _SET_CLOCK)


def _describe_subject(certificate: x509.Certificate) -> str:
    try:
        identity = certificate_identity(certificate)
    except CertificateRejected:
        return certificate.subject.rfc4514_string()
    return f"{identity.principal} in domain {identity.domain}"


def _format_now() -> str:
    return f"{datetime.now(UTC):%FT%TZ}"
