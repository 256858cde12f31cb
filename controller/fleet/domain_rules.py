"""Rules that a domain declares for its nodes and that its subdomains inherit.

The nearest declaration wins, except that a subdomain cannot lift a requirement or observe-only mode.
"""

from collections.abc import Iterable, Iterator, Sequence

from controller.fleet.state_view import StateView, get_authority_table
from federation.events.aspects import DOMAIN_SPEC, EXISTENCE
from souverix.v1 import domain_pb2


def effective_drift_correction(state_view: StateView, domain: str) -> domain_pb2.DriftCorrection:
    """Returns a domain's effective drift correction mode. The default is REPORT."""
    declared_values = (spec.drift_correction for spec in _iter_specs_to_root(state_view, domain))
    return next(filter(None, declared_values), domain_pb2.DRIFT_CORRECTION_REPORT)


def get_effective_quarantine_rules(state_view: StateView, domain: str) -> domain_pb2.QuarantineRules | None:
    """Returns a domain's effective rules for automatic quarantine, or None if there are none."""
    specs = _iter_specs_to_root(state_view, domain)
    return next((spec.quarantine for spec in specs if spec.HasField("quarantine")), None)


def find_domains_requiring_approval(state_view: StateView, domains: Iterable[str]) -> list[str]:
    """Filters `domains` to the domains whose own spec requires approval for software changes, preserving order."""
    return [domain for domain in domains if _read_live_spec(state_view, domain).requires_approval]


def find_approval_domain(state_view: StateView, domain: str) -> str:
    """Returns the topmost domain that requires approval for software changes in `domain`, or an empty string."""
    return next(iter(find_domains_requiring_approval(state_view, path_to(state_view, domain))), "")


def find_domain_requiring_hardware_keys(state_view: StateView, domain: str) -> str:
    """Returns the topmost domain that requires the nodes in `domain` to use hardware keys, or an empty string."""
    for ancestor in path_to(state_view, domain):
        spec = DOMAIN_SPEC.read(state_view, ancestor, f"domains/{ancestor}")
        if spec is not None and spec.requires_hardware_keys:
            return ancestor
    return ""


def find_observe_only_domains(state_view: StateView, domain: str) -> list[str]:
    """Returns the domains that keep any node in the subtree of `domain` from changing, from the root down."""
    related_domains = (*path_to(state_view, domain)[:-1], *get_authority_table(state_view).list_subtree(domain))
    return [name for name in related_domains if _read_live_spec(state_view, name).observe_only]


def path_to(state_view: StateView, domain: str) -> Sequence[str]:
    """Returns the domains from the root down to `domain`, or just `domain` if its ancestors are unknown."""
    return get_authority_table(state_view).get_path(domain) or (domain,)


def _read_live_spec(state_view: StateView, domain: str) -> domain_pb2.DomainSpec:
    """Returns a domain's own spec, which is empty if the domain is unknown or deleted."""
    spec = DOMAIN_SPEC.read(state_view, domain, f"domains/{domain}")
    existence = EXISTENCE.read(state_view, domain, f"domains/{domain}")
    is_deleted = existence is not None and not existence.exists
    return domain_pb2.DomainSpec() if spec is None or is_deleted else spec


def _iter_specs_to_root(state_view: StateView, domain: str) -> Iterator[domain_pb2.DomainSpec]:
    """Yields the specs of a domain and its ancestors, nearest first."""
    for ancestor in reversed(path_to(state_view, domain)):
        spec = DOMAIN_SPEC.read(state_view, ancestor, f"domains/{ancestor}")
        if spec is not None:
            yield spec
