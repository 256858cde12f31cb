"""Goes along every route that the dialer would take to a controller or relay, and tells how far each one leads."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

from souverix.diagnosis.findings import Finding, Outcome, Step
from souverix.diagnosis.steps import Answer, Destination, RouteTest
from souverix.dial.attempts import resolve
from souverix.dial.proxies import ProxyInvalid, proxy_for, split
from souverix.dial.routes import MAX_TARGETS, Route, is_usable_hint, routes_to

#: Time limit for one step, in seconds: enough for a handshake at 2.4 kbit/s.
DEFAULT_TIMEOUT_S = 20.0

_ORDER = list(Step)


class AddressTest:
    """The tests of all routes to one address, which run at the same time."""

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
        #: The findings before a route is taken.
        self._name = Finding(Step.NAME, Outcome.OK, "an IP address needs no name server")
        self._unusable_proxy: list[Finding] = []
        routes = [*self._direct_routes(address, timeout_s), *self._proxied(address, environment)]
        # A leader must prove the name of the address at which a standby has named it.
        tests = [
            RouteTest(destination, replace(each, address=hinted_by or address), timeout_s)
            for each in routes
        ]
        with ThreadPoolExecutor(MAX_TARGETS + 1) as pool:
            self.tests = sorted(pool.map(RouteTest.run, tests), key=_progress, reverse=True)

    def _direct_routes(self, address: str, timeout_s: float) -> list[Route]:
        host = split(address)[0]
        try:
            targets = resolve(address).result(timeout_s)
        except OSError as error:
            cause = error.strerror or f"no answer within {timeout_s:g} s"
            cure = f"correct the name in {self._destination.setting}, or this host's name servers"
            self._name = Finding(
                Step.NAME, Outcome.FAILED, f"{host} is not resolved: {cause}", cure
            )
            return []
        if targets != [address]:
            found = ", ".join(dict.fromkeys(split(each)[0] for each in targets))
            self._name = Finding(Step.NAME, Outcome.OK, f"{host} is {found}")
        return routes_to(address, targets)

    def _proxied(self, address: str, environment: Mapping[str, str]) -> list[Route]:
        try:
            proxy = proxy_for(address, environment) if self._destination.tls else None
        except ProxyInvalid as error:
            cure = "correct the variable; percent-encode signs such as / and # in the password"
            self._unusable_proxy = [Finding(Step.PROXY, Outcome.WARNING, str(error), cure)]
            return []
        return [Route(address, address, proxy)] if proxy else []

    def findings(self) -> list[Finding]:
        """Returns the findings of the route that leads furthest, and what is wrong with the others."""
        found = [self._name, *self._unusable_proxy]
        if self.tests:
            best, *others = self.tests
            if best.route.proxy is not None:
                found = [self._without_proxy(others), *best.findings]
            else:
                found += best.findings
                found += (_as_warning(each) for each in others if best.has_passed > each.has_passed)
        if self._unusable_proxy and all(each.step is not Step.TLS for each in found):
            # No direct route works, so the proxy is needed.
            found = [_without_direct_route(found), replace(found[1], outcome=Outcome.FAILED)]
        return [replace(each, subject=self._subject) for each in (*found, *self._left_out(found))]

    def _without_proxy(self, direct: Sequence[RouteTest]) -> Finding:
        if any(each.has_passed for each in direct):
            return Finding(Step.ROUTE, Outcome.OK, "a direct route works, too")
        return _without_direct_route([self._name, *(each.findings[-1] for each in direct)])

    def _left_out(self, found: Sequence[Finding]) -> Iterator[Finding]:
        """Yields the steps that a failure has prevented."""
        if found[-1].outcome is Outcome.FAILED:
            steps = [Step.TLS]
            if self._destination.check_role is not None:
                steps += [Step.CLOCK, Step.IDENTITY, Step.ROLE]
            for step in steps:
                if all(each.step is not step for each in found):
                    yield Finding(step, Outcome.UNTESTED, "not reached")


def walk(
    destination: Destination, environment: Mapping[str, str], timeout_s: float
) -> list[Finding]:
    """Tests all addresses. If one leads to the leader, the failures of the others are only warnings.

    `environment` names the proxy. `timeout_s` limits each step.
    """

    def test(address: str, hinted_by: str = "") -> AddressTest:
        return AddressTest(destination, address, environment, timeout_s, hinted_by)

    with ThreadPoolExecutor(MAX_TARGETS) as pool:
        addresses = list(pool.map(test, destination.addresses))
    if len(addresses) == 1 and not _reaches_leader(addresses):
        addresses += [test(*hint) for hint in _hints(addresses[0], destination)[:1]]
    if _reaches_leader(addresses):
        return as_warnings(finding for each in addresses for finding in each.findings())
    # What has come furthest is nearest to working.
    addresses.sort(key=lambda each: max(map(_progress, each.tests), default=()), reverse=True)
    findings = [finding for each in addresses for finding in each.findings()]
    if all(each.outcome is not Outcome.FAILED for each in findings):
        cure = (
            f"add the leader's address to {destination.setting}; if no replica is the leader, run doctor on their "
            "hosts"
        )
        message = "only standbys answer"
        findings.append(Finding(Step.SERVICE, Outcome.FAILED, message, cure, destination.name))
    return findings


def as_warnings(findings: Iterable[Finding]) -> list[Finding]:
    """Returns the findings of something that the program can do without for now."""
    return [
        replace(each, outcome=Outcome.WARNING) if each.outcome is Outcome.FAILED else each
        for each in findings
    ]


def link_role(answer: Answer, cure: str) -> Finding:
    """The `check_role` of machines: whether the listener would accept their link. `cure` is that of a refusal."""
    if answer.link.rejection:
        return Finding(Step.ROLE, Outcome.FAILED, answer.link.rejection, cure)
    if answer.HasField("standby"):
        leader = answer.standby.leader_address or "not known there"
        return Finding(Step.ROLE, Outcome.UNTESTED, f"this is a standby; the leader is {leader}")
    if not answer.HasField("link"):
        return Finding(Step.ROLE, Outcome.UNTESTED, "a relay does not tell")
    return Finding(Step.ROLE, Outcome.OK, "the leader would accept the link")


def _progress(test: RouteTest) -> tuple[int, ...]:
    """Orders the routes: those to the leader first. A refusal of the caller says more than a standby does."""
    if test.has_passed:
        is_standby = test.answer is not None and test.answer.HasField("standby")
        return (not is_standby, _ORDER.index(Step.TLS), not test.route.proxy)
    return (False, _ORDER.index(test.findings[-1].step), not test.route.proxy)


def _reaches_leader(addresses: Sequence[AddressTest]) -> bool:
    return any(_progress(test)[0] for each in addresses for test in each.tests)


def _hints(address: AddressTest, destination: Destination) -> list[tuple[str, str]]:
    """Returns the addresses that standbys name as the leader's, each with the address of the standby."""
    return [
        (hint, test.route.address)
        for test in address.tests
        if test.answer is not None
        and (hint := test.answer.standby.leader_address)
        and is_usable_hint(hint, test.route, destination.tls is not None)
    ]


def _as_warning(test: RouteTest) -> Finding:
    failure = test.findings[-1]
    return replace(failure, outcome=Outcome.WARNING, message=f"another route: {failure.message}")


def _without_direct_route(findings: Sequence[Finding]) -> Finding:
    causes = "; ".join(each.message for each in findings if each.outcome is Outcome.FAILED)
    return Finding(Step.ROUTE, Outcome.UNTESTED, f"left to the proxy (without it: {causes})")
