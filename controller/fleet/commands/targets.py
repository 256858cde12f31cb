"""Finds the target nodes of a command, and the controller that delivers to them."""

from __future__ import annotations

from collections.abc import Iterable

from controller.fleet.facts import exists, home_of, some_of
from controller.fleet.node_flags import LIVES_HERE
from federation.errors import DomainOutOfScope, InvalidWrite, NotFound
from federation.rules.authority import AuthorityTable
from federation.state.scan import StateScan
from federation.state.state import FederationState
from souverix.v1 import command_pb2

#: Most target nodes of one command. The largest zone has this many; larger commands are issued for one domain at a
#: time.
MAX_TARGETS = 10_000

#: Most ids listed in an error text. The others are only counted.
MAX_IDS_NAMED = 10


def delivering_controller(table: AuthorityTable, domain: str) -> str | None:
    """Returns the controller of the domain or of the nearest domain above that has one; None if none is known."""
    for ancestor in reversed(table.path_of(domain) or (domain,)):
        record = table.records.get(ancestor)
        if record is not None and record.controller:
            return record.controller
    return None


def delivered_domains(table: AuthorityTable, controller: str) -> frozenset[str]:
    """Returns the domains to whose nodes a controller delivers."""
    return frozenset(d for d in table.records if delivering_controller(table, d) == controller)


def resolve(
    state: FederationState, own_domain: str, targets: command_pb2.Targets
) -> dict[str, tuple[str, ...]]:
    """Returns the ids of the target nodes by domain, both sorted.

    The filter of `targets` must be applied already. Raises `InvalidWrite` if no targets, both kinds of targets, or too
    many targets are given; `NotFound` if a target is not known here; `DomainOutOfScope` if a target is outside the subtree of
    `own_domain`.
    """
    if bool(targets.nodes) == bool(targets.domain):
        raise InvalidWrite("targets: exactly one of nodes and domain is to be given")
    nodes_by_domain = (
        _nodes_of_list(state, own_domain, targets.nodes)
        if targets.nodes
        else _nodes_of_domain(state, own_domain, targets.domain, targets.include_subtree)
    )
    check_count(sum(map(len, nodes_by_domain.values())))
    for domain in nodes_by_domain:
        if delivering_controller(state.authority, domain) is None:
            raise DomainOutOfScope(
                f"domain {domain} has no controller that could deliver to its nodes", domain=domain
            )
    return nodes_by_domain


def check_count(total: int) -> None:
    """Raises `InvalidWrite` for more targets than a command can have."""
    if total > MAX_TARGETS:
        raise InvalidWrite(
            f"the command has {total} targets; at most {MAX_TARGETS} are allowed: issue it a domain at a time"
        )


def _nodes_of_list(
    state: FederationState, own_domain: str, ids: Iterable[str]
) -> dict[str, tuple[str, ...]]:
    nodes_by_domain: dict[str, list[str]] = {}
    unknown: list[str] = []
    out_of_reach: list[str] = []
    for node in sorted(set(ids)):
        subject = f"nodes/{node}"
        home = home_of(state, subject)
        if home is None or not exists(state, home.domain, subject):
            unknown.append(node)
        elif not state.authority.is_within(home.domain, own_domain):
            controller = delivering_controller(state.authority, home.domain)
            out_of_reach.append(
                f"{node} (domain {home.domain}, controller {controller or 'unknown'})"
            )
        else:
            nodes_by_domain.setdefault(home.domain, []).append(node)
    if unknown:
        raise NotFound(
            f"unknown here: {some_of(unknown, MAX_IDS_NAMED)}; create them, or ask a controller above that knows them",
            nodes=",".join(unknown[:MAX_IDS_NAMED]),
        )
    if out_of_reach:
        raise DomainOutOfScope(
            f"not in the subtree of {own_domain}: {some_of(out_of_reach, MAX_IDS_NAMED)}; issue the command there, "
            "or at a controller above both",
            nodes=",".join(out_of_reach[:MAX_IDS_NAMED]),
        )
    return {domain: tuple(nodes) for domain, nodes in sorted(nodes_by_domain.items())}


def _nodes_of_domain(
    state: FederationState, own_domain: str, domain: str, include_subtree: bool
) -> dict[str, tuple[str, ...]]:
    if domain in state.authority.retired:
        raise NotFound(f"domain {domain} is retired", domain=domain)
    if domain not in state.authority.records:
        raise NotFound(
            f"domain {domain} is not known here; create it, or ask a controller above",
            domain=domain,
        )
    if not state.authority.is_within(domain, own_domain):
        controller = delivering_controller(state.authority, domain)
        raise DomainOutOfScope(
            f"domain {domain} is not in the subtree of {own_domain}; issue the command at {controller}, or at a "
            "controller above both",
            domain=domain,
        )
    nodes_by_domain = {}
    scan = StateScan(state)
    for subdomain in state.authority.subtree_of(domain) if include_subtree else [domain]:
        nodes = sorted(
            subject.partition("/")[2]
            for subject in state.subjects_of(subdomain, "nodes")
            if _lives_in(scan, subdomain, subject)
        )
        if nodes:
            nodes_by_domain[subdomain] = tuple(nodes)
    if not nodes_by_domain and not include_subtree and state.authority.children_of(domain):
        raise NotFound(
            f"domain {domain} has no nodes of its own",
            domain=domain,
            next_step="add --subtree to target the nodes of its subdomains",
        )
    if not nodes_by_domain:
        raise NotFound(f"domain {domain} has no nodes as known here", domain=domain)
    return nodes_by_domain


def _lives_in(scan: StateScan, domain: str, subject: str) -> bool:
    flags = scan.state.table.mark(domain, subject)
    if flags is not None:
        if not flags & LIVES_HERE:
            return False
        if len(scan.state.domains_of_subject[subject]) == 1:
            return True
    home = home_of(scan, subject)
    return home is not None and home.domain == domain and exists(scan, domain, subject)
