"""Finds the target nodes of a command, and the controller that delivers to them."""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping

from controller.fleet.node_flags import IS_HOME
from controller.fleet.state_view import exists, find_node_placement, summarize_names
from federation.errors import DomainOutOfScope, InvalidWrite, NotFound
from federation.rules.authority import AuthorityTable
from federation.state.scan import StateScan
from federation.state.state import FederationState
from souverix.v1 import command_pb2

#: Maximum number of targets per command. This is the size of the largest supported zone.
MAX_TARGETS = 10_000

#: Maximum number of IDs listed in an error message.
MAX_IDS_IN_ERROR = 10


def delivering_controller(table: AuthorityTable, domain: str) -> str | None:
    """Returns the controller of a domain or, failing that, of its nearest ancestor. Returns None if none is known."""
    for ancestor in reversed(table.get_path(domain) or (domain,)):
        record = table.records.get(ancestor)
        if record is not None and record.controller:
            return record.controller
    return None


def delivered_domains(table: AuthorityTable, controller: str) -> frozenset[str]:
    """Returns the domains whose nodes a controller serves."""
    return frozenset(domain for domain in table.records if delivering_controller(table, domain) == controller)


def resolve_targets(
    state: FederationState, own_domain: str, targets: command_pb2.Targets
) -> dict[str, tuple[str, ...]]:
    """Returns the sorted IDs of the target nodes, by domain. The caller must already have applied the target filter.

    Raises:
        InvalidWrite: If neither or both of `nodes` and `domain` are set, or there are too many targets.
        NotFound: If a target is unknown to this controller.
        DomainOutOfScope: If a target is outside the subtree of `own_domain`, or has no controller.
    """
    if bool(targets.nodes) == bool(targets.domain):
        raise InvalidWrite("targets: exactly one of nodes or domain must be set")
    nodes_by_domain = (
        _resolve_node_ids(state, own_domain, targets.nodes)
        if targets.nodes
        else _resolve_domain(state, own_domain, targets.domain, targets.include_subtree)
    )
    check_target_count(sum(map(len, nodes_by_domain.values())))
    for domain in nodes_by_domain:
        if delivering_controller(state.authority, domain) is None:
            raise DomainOutOfScope(f"cannot deliver the command: domain {domain} has no controller", domain=domain)
    return nodes_by_domain


def count_subtree_targets(
    table: AuthorityTable, nodes_by_domain: Mapping[str, Collection[str]]
) -> dict[str, list[int]]:
    """Returns `Event.subtree_target_counts` for each domain that has targets."""
    if len(nodes_by_domain) == 1:
        return {domain: [] for domain in nodes_by_domain}
    paths = {domain: table.get_path(domain) or () for domain in nodes_by_domain}
    totals = Counter[str]()
    for domain, nodes in nodes_by_domain.items():
        totals.update(dict.fromkeys(paths[domain], len(nodes)))
    return {domain: [totals[ancestor] for ancestor in path] for domain, path in paths.items()}


def check_target_count(total: int) -> None:
    """Raises `InvalidWrite` if a command has too many targets."""
    if total > MAX_TARGETS:
        raise InvalidWrite(
            f"too many command targets: {total} (limit {MAX_TARGETS}); issue a separate command for each domain"
        )


def _resolve_node_ids(state: FederationState, own_domain: str, ids: Iterable[str]) -> dict[str, tuple[str, ...]]:
    nodes_by_domain: dict[str, list[str]] = {}
    unknown_nodes: list[str] = []
    out_of_scope: list[str] = []
    for node in sorted(set(ids)):
        subject = f"nodes/{node}"
        placement = find_node_placement(state, subject)
        if placement is None or not exists(state, placement.domain, subject):
            unknown_nodes.append(node)
        elif not state.authority.is_within(placement.domain, own_domain):
            controller = delivering_controller(state.authority, placement.domain)
            out_of_scope.append(f"{node} (domain {placement.domain}, controller {controller or 'unknown'})")
        else:
            nodes_by_domain.setdefault(placement.domain, []).append(node)
    if unknown_nodes:
        raise NotFound(
            f"target nodes not found: {summarize_names(unknown_nodes, MAX_IDS_IN_ERROR)}; create them, or issue the "
            "command at an upstream controller if they belong to another subtree",
            nodes=",".join(unknown_nodes[:MAX_IDS_IN_ERROR]),
        )
    if out_of_scope:
        raise DomainOutOfScope(
            f"target nodes are not in the subtree of {own_domain}: "
            f"{summarize_names(out_of_scope, MAX_IDS_IN_ERROR)}; issue the command at their controller or at a "
            "common ancestor",
            nodes=",".join(out_of_scope[:MAX_IDS_IN_ERROR]),
        )
    return {domain: tuple(nodes) for domain, nodes in sorted(nodes_by_domain.items())}


def _resolve_domain(
    state: FederationState, own_domain: str, domain: str, include_subtree: bool
) -> dict[str, tuple[str, ...]]:
    if domain in state.authority.retired:
        raise NotFound(f"domain {domain} is retired", domain=domain)
    if domain not in state.authority.records:
        raise NotFound(
            f"domain {domain} not found; create it, or issue the command at an upstream controller if "
            "the domain belongs to another subtree",
            domain=domain,
        )
    if not state.authority.is_within(domain, own_domain):
        controller = delivering_controller(state.authority, domain)
        raise DomainOutOfScope(
            f"domain {domain} is not in the subtree of {own_domain}; issue the command at "
            f"{controller} or at a common ancestor",
            domain=domain,
        )
    nodes_by_domain = {}
    scan = StateScan(state)
    for subdomain in state.authority.list_subtree(domain) if include_subtree else [domain]:
        nodes = sorted(
            subject.partition("/")[2]
            for subject in state.iter_subjects(subdomain, "nodes")
            if _is_current_domain(scan, subdomain, subject)
        )
        if nodes:
            nodes_by_domain[subdomain] = tuple(nodes)
    if not nodes_by_domain and not include_subtree and state.authority.list_children(domain):
        raise NotFound(
            f"domain {domain} has no nodes of its own",
            domain=domain,
            next_step="add --subtree to target the nodes of its subdomains",
        )
    if not nodes_by_domain:
        raise NotFound(f"no nodes found in domain {domain}", domain=domain)
    return nodes_by_domain


def _is_current_domain(scan: StateScan, domain: str, subject: str) -> bool:
    """Returns whether a node exists and currently belongs to `domain`."""
    flags = scan.state.table.mark(domain, subject)
    if flags is not None:
        if not flags & IS_HOME:
            return False
        if len(scan.state.domains_of_subject[subject]) == 1:
            return True
    placement = find_node_placement(scan, subject)
    return placement is not None and placement.domain == domain and exists(scan, domain, subject)
