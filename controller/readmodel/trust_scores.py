"""The trust scores of many nodes at once, by the rules of `controller/fleet/trust_score.py`."""

from __future__ import annotations

from collections.abc import Callable, Iterable

import numpy as np

from controller.fleet.enrollment.hardware import ENTRIES, MANUFACTURERS, enrolling_domain
from controller.fleet.revocation.nodes import revoked_principals
from controller.fleet.trust_score import ConcernEvaluator, compute_trust_score
from controller.readmodel.columns import READ, Column, NodeColumns, Rows
from federation.events.aspects import EXISTENCE, REVOCATION
from federation.state.state import Applied, FederationState
from souverix.trust.identity import Kind
from souverix.v1.supply_chain_pb2 import KEY_STORAGE_FILES


def doubts_in(columns: NodeColumns, rows: Rows, known_until_ms: Column, now_ms: int) -> Column:
    """Returns all doubts about some nodes. Each distinct software of a domain, and each issuer, is judged once."""
    assert columns.facts is not None  # noqa: S101 whoever filters nodes has made the columns from facts
    present = ConcernEvaluator(columns.facts, now_ms)
    domains, installed, issuers = (
        columns.values[name].values for name in ("domain", "installed", "issuer")
    )
    width = len(installed)
    pairs = columns.column("domain", rows) * np.int64(width) + columns.column("installed", rows)
    doubts = (
        columns.column("doubts", rows)
        | _map(lambda p: present.of_software(domains[p // width], installed[p % width]), pairs, int)
        | _map(lambda code: present.of_issuer(issuers[code]), columns.column("issuer", rows), int)
    )
    in_files = columns.column("key_storage", rows) == KEY_STORAGE_FILES
    codes = columns.column("domain", rows)
    doubts |= in_files * _map(lambda code: present.of_key_files(domains[code]), codes, int)
    old_ms, until_ms = (
        columns.column(n, rows) for n in ("attestation_old_ms", "attested_until_ms")
    )
    all_doubts: Column = present.of_age(doubts, old_ms, until_ms, known_until_ms)
    return all_doubts


def scores_of(doubts: Column) -> Column:
    """Returns the score of each node, or `NO_SCORE`."""
    return _map(compute_trust_score, doubts, float)


def mark_restored(columns: NodeColumns, state: FederationState) -> None:
    """Has the nodes read again whose saved rows may be older than a revocation, a list or a manufacturer."""
    _mark_revoked(columns, state, state.subjects_everywhere("revocations"))
    columns.mark_stale(columns.column("key_storage") > KEY_STORAGE_FILES, READ)


def mark_changed(columns: NodeColumns, state: FederationState, applied: Applied) -> None:
    """Has the nodes read again that the revocations, the lists and the manufacturers in a commit may concern."""
    changed = set()
    for domain, subject, aspect in applied.except_nodes():
        collection = subject.partition("/")[0]
        if aspect == REVOCATION:
            _mark_revoked(columns, state, [(domain, subject)])
        elif collection in (ENTRIES, MANUFACTURERS) or (
            # A deleted domain takes its list along.
            (collection, aspect) == ("domains", EXISTENCE)
            and any(state.subjects_of(domain, ENTRIES))
        ):
            changed.add(domain)
    for domain in changed:
        in_site = columns.in_domains(
            set(state.authority.subtree_of(enrolling_domain(state, domain)))
        )
        columns.mark_stale(in_site & (columns.column("key_storage") > KEY_STORAGE_FILES), READ)


def _mark_revoked(
    columns: NodeColumns, state: FederationState, revocations: Iterable[tuple[str, str]]
) -> None:
    """Has the nodes read again that some revocations, each a domain and a subject, may concern."""
    domains = set()
    for domain, subject in revocations:
        for principal in revoked_principals(state, domain, subject):
            kind, _, name = principal.partition(":")
            if not kind:
                domains.add(domain)
            elif kind in (Kind.NODE, Kind.RELAY) and (row := columns.ids.row_of(name)) is not None:
                columns.column("stale")[row] = READ
    if domains:
        issuers = columns.values["issuer"].values
        is_concerned = np.array([each.partition("/")[0] in domains for each in issuers])
        columns.mark_stale(is_concerned[columns.column("issuer")], READ)


def _map(function: Callable[[int], float], column: Column, result_type: type) -> Column:
    """Applies a function to a column, once for each distinct value."""
    distinct = np.unique(column)
    results: Column = np.array([function(each) for each in distinct.tolist()], result_type)
    return results[np.searchsorted(distinct, column)]
