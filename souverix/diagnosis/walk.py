"""Tests every route that the dialer would try to a controller or relay, and reports where each one fails."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

from souverix.diagnosis.findings import CheckOutcome, CheckStep, Finding
from souverix.diagnosis.steps import Answer, Destination, RouteProbe
from souverix.dial.attempts import resolve
from souverix.dial.proxies import ProxyInvalid, find_proxy, split_host_port
from souverix.dial.routes import MAX_TARGETS, Route, is_usable_hint, routes_to

#: Timeout for each check. Enough for a TLS handshake at 2.4 kbit/s.
DEFAULT_TIMEOUT_S = 20.0

_STEP_ORDER = list(CheckStep)


class AddressProbe:
    """Tests all routes to one address concurrently."""

    def __init__(
        self,
        destination: Destination,
        address: str,
        environment: Mapping[str, str],
        timeout_s: float,
        hinted_by: str = "",
    ) -> None:
        self._destination = destination
        self._subject = f"{destination.name} {address}"
        #: Findings from name resolution and proxy selection, which precede the route probes.
        self._dns_finding = Finding(CheckStep.NAME, CheckOutcome.OK, "no DNS lookup needed for an IP address")
        self._unusable_proxy: list[Finding] = []
        routes = [*self._direct_routes(address, timeout_s), *self._proxy_routes(address, environment)]
        # After a redirect, the leader's certificate must be valid for the standby's address.
        route_probes = [
            RouteProbe(destination, replace(route, address=hinted_by or address), timeout_s) for route in routes
        ]
        with ThreadPoolExecutor(MAX_TARGETS + 1) as pool:
            self.route_probes = sorted(pool.map(RouteProbe.run, route_probes), key=_route_rank, reverse=True)

    def _direct_routes(self, address: str, timeout_s: float) -> list[Route]:
        host = split_host_port(address)[0]
        try:
            targets = resolve(address).result(timeout_s)
        except OSError as error:
            cause = error.strerror or f"no response within {timeout_s:g} s"
            fix = f"check the host name in {self._destination.setting} and this host's DNS configuration"
            self._dns_finding = Finding(CheckStep.NAME, CheckOutcome.FAILED, f"failed to resolve {host}: {cause}", fix)
            return []
        if targets != [address]:
            ip_addresses = ", ".join(dict.fromkeys(split_host_port(target)[0] for target in targets))
            self._dns_finding = Finding(CheckStep.NAME, CheckOutcome.OK, f"{host} resolves to {ip_addresses}")
        return routes_to(address, targets)

    def _proxy_routes(self, address: str, environment: Mapping[str, str]) -> list[Route]:
        try:
            proxy = find_proxy(address, environment) if self._destination.tls else None
        except ProxyInvalid as error:
            fix = "correct the proxy variable; percent-encode characters such as / and # in the password"
            self._unusable_proxy = [Finding(CheckStep.PROXY, CheckOutcome.WARNING, str(error), fix)]
            return []
        return [Route(address, address, proxy)] if proxy else []

    def findings(self) -> list[Finding]:
        """Returns the findings for the most successful route, plus any problems with the other routes."""
        results = [self._dns_finding, *self._unusable_proxy]
        if self.route_probes:
            best_probe, *other_probes = self.route_probes
            if best_probe.route.proxy is not None:
                results = [self._summarize_direct_routes(other_probes), *best_probe.findings]
            else:
                results += best_probe.findings
                results += (_as_warning(probe) for probe in other_probes if best_probe.has_passed > probe.has_passed)
        if self._unusable_proxy and all(finding.step is not CheckStep.TLS for finding in results):
            # No direct route works, so the proxy is needed.
            results = [_report_no_direct_route(results), replace(results[1], outcome=CheckOutcome.FAILED)]
        return [replace(finding, subject=self._subject) for finding in (*results, *self._skipped_checks(results))]

    def _summarize_direct_routes(self, direct_probes: Sequence[RouteProbe]) -> Finding:
        if any(probe.has_passed for probe in direct_probes):
            return Finding(CheckStep.ROUTE, CheckOutcome.OK, "a direct connection also works")
        return _report_no_direct_route([self._dns_finding, *(probe.findings[-1] for probe in direct_probes)])

    def _skipped_checks(self, findings: Sequence[Finding]) -> Iterator[Finding]:
        """Yields an UNTESTED finding for each check that was skipped after a failure."""
        if findings[-1].outcome is CheckOutcome.FAILED:
            steps = [CheckStep.TLS]
            if self._destination.check_role is not None:
                steps += [CheckStep.CLOCK, CheckStep.IDENTITY, CheckStep.ROLE]
            for step in steps:
                if all(finding.step is not step for finding in findings):
                    yield Finding(step, CheckOutcome.UNTESTED, "skipped after an earlier failure")


def diagnose_destination(destination: Destination, environment: Mapping[str, str], timeout_s: float) -> list[Finding]:
    """Tests all of a destination's addresses. If the leader is reachable, other failures become warnings.

    `environment` provides the proxy variables. `timeout_s` applies to each check.
    """

    def probe_address(address: str, hinted_by: str = "") -> AddressProbe:
        return AddressProbe(destination, address, environment, timeout_s, hinted_by)

    with ThreadPoolExecutor(MAX_TARGETS) as pool:
        address_probes = list(pool.map(probe_address, destination.addresses))
    if len(address_probes) == 1 and not _reaches_leader(address_probes):
        address_probes += [probe_address(*hint) for hint in _leader_hints(address_probes[0], destination)[:1]]
    if _reaches_leader(address_probes):
        return as_warnings(finding for probe in address_probes for finding in probe.findings())
    # Report first the address that passed the most checks.
    address_probes.sort(key=lambda probe: max(map(_route_rank, probe.route_probes), default=()), reverse=True)
    findings = [finding for probe in address_probes for finding in probe.findings()]
    if all(finding.outcome is not CheckOutcome.FAILED for finding in findings):
        fix = (
            f"add the leader's address to {destination.setting}; if there is no leader, run doctor on "
            "each replica's host"
        )
        message = "only standby replicas are reachable"
        findings.append(Finding(CheckStep.SERVICE, CheckOutcome.FAILED, message, fix, destination.name))
    return findings


def as_warnings(findings: Iterable[Finding]) -> list[Finding]:
    """Downgrades failures to warnings, for a destination that is not currently required."""
    return [
        replace(finding, outcome=CheckOutcome.WARNING) if finding.outcome is CheckOutcome.FAILED else finding
        for finding in findings
    ]


def check_link_role(response: Answer, fix: str) -> Finding:
    """Reports whether the server would accept a connection from this node or controller.

    `fix` is the remedy to suggest if the server would reject the connection.
    """
    if response.link.rejection:
        return Finding(CheckStep.ROLE, CheckOutcome.FAILED, response.link.rejection, fix)
    if response.HasField("standby"):
        leader = response.standby.leader_address or "unknown"
        return Finding(CheckStep.ROLE, CheckOutcome.UNTESTED, f"this is a standby; the leader is {leader}")
    if not response.HasField("link"):
        return Finding(CheckStep.ROLE, CheckOutcome.UNTESTED, "this check is not available through a relay")
    return Finding(CheckStep.ROLE, CheckOutcome.OK, "the leader would accept a connection from this host")


def _route_rank(probe: RouteProbe) -> tuple[int, ...]:
    """Returns a sort key that is highest for routes that reach the leader.

    A route that rejects the caller ranks higher than one that reaches a standby, because it is more informative.
    """
    if probe.has_passed:
        is_standby = probe.answer is not None and probe.answer.HasField("standby")
        return not is_standby, _STEP_ORDER.index(CheckStep.TLS), not probe.route.proxy
    return False, _STEP_ORDER.index(probe.findings[-1].step), not probe.route.proxy


def _reaches_leader(address_probes: Sequence[AddressProbe]) -> bool:
    return any(
        _route_rank(route_probe)[0] for address_probe in address_probes for route_probe in address_probe.route_probes
    )


def _leader_hints(address_probe: AddressProbe, destination: Destination) -> list[tuple[str, str]]:
    """Returns a (leader address, standby address) pair for each usable redirect from a standby."""
    return [
        (leader_address, route_probe.route.address)
        for route_probe in address_probe.route_probes
        if route_probe.answer is not None
        and (leader_address := route_probe.answer.standby.leader_address)
        and is_usable_hint(leader_address, route_probe.route, destination.tls is not None)
    ]


def _as_warning(route_probe: RouteProbe) -> Finding:
    failure = route_probe.findings[-1]
    return replace(failure, outcome=CheckOutcome.WARNING, message=f"alternative route failed: {failure.message}")


def _report_no_direct_route(findings: Sequence[Finding]) -> Finding:
    causes = "; ".join(finding.message for finding in findings if finding.outcome is CheckOutcome.FAILED)
    return Finding(CheckStep.ROUTE, CheckOutcome.UNTESTED, f"a proxy is required (direct connection failed: {causes})")
