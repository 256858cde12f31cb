"""Rules that a domain declares for its nodes, and that the domains below inherit.

The nearest declaration counts. Demands for approval and for hardware keys differ: no domain below can lift them.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from controller.fleet.facts import Facts, authority_in
from federation.events.aspects import DOMAIN_SPEC, EXISTENCE
from souverix.v1 import domain_pb2


def drift_correction_in(facts: Facts, domain: str) -> domain_pb2.DriftCorrection:
    """Returns what happens when a node of a domain differs from its desired state: REPORT if nothing is declared."""
    declared = (spec.drift_correction for spec in _specs_upwards(facts, domain))
    return next(filter(None, declared), domain_pb2.DRIFT_CORRECTION_REPORT)


def quarantine_rules_in(facts: Facts, domain: str) -> domain_pb2.QuarantineRules | None:
    """Returns when the nodes of a domain are quarantined without a request, or None if nothing is declared."""
    specs = _specs_upwards(facts, domain)
    return next((spec.quarantine for spec in specs if spec.HasField("quarantine")), None)


def demanding_approval(facts: Facts, domains: Iterable[str]) -> list[str]:
    """Returns those of some domains that themselves demand approval for changes of software, in the same order."""
    return [domain for domain in domains if _demands_approval(facts, domain)]


def approval_domain_of(facts: Facts, domain: str) -> str:
    """Returns the topmost domain that demands approval for changes of software in a domain; empty if none does."""
    return next(iter(demanding_approval(facts, path_to(facts, domain))), "")


def demanding_domain(facts: Facts, domain: str) -> str:
    """Returns the highest domain that demands hardware keys of the nodes of `domain`. Empty: none does."""
    for each in path_to(facts, domain):
        spec = DOMAIN_SPEC.read(facts, each, f"domains/{each}")
        if spec is not None and spec.requires_hardware_keys:
            return each
    return ""


def path_to(facts: Facts, domain: str) -> Sequence[str]:
    """Returns the domains from the root down to a domain; only the domain itself if its path is not known."""
    return authority_in(facts).path_of(domain) or (domain,)


def _demands_approval(facts: Facts, domain: str) -> bool:
    spec = DOMAIN_SPEC.read(facts, domain, f"domains/{domain}")
    if spec is None or not spec.requires_approval:
        return False
    existence = EXISTENCE.read(facts, domain, f"domains/{domain}")
    return existence is None or bool(existence.exists)


def _specs_upwards(facts: Facts, domain: str) -> Iterator[domain_pb2.DomainSpec]:
    """Yields the descriptions of a domain and of all domains above it."""
    for ancestor in reversed(path_to(facts, domain)):
        spec = DOMAIN_SPEC.read(facts, ancestor, f"domains/{ancestor}")
        if spec is not None:
            yield spec
