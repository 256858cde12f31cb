"""Vectorized trust scoring. The rules are in `controller/fleet/trust_score.py`."""

from collections.abc import Callable

import numpy as np

from controller.fleet.enrollment.hardware import ENTRIES, MANUFACTURERS, enrolling_domain
from controller.fleet.revocation.nodes import revoked_principals
from controller.fleet.trust_score import ConcernEvaluator, compute_trust_score
from controller.readmodel.columns import READ, Column, NodeColumns, Rows
from federation.events.aspects import EXISTENCE, REVOCATION
from federation.state.applied import AppliedCommit
from federation.state.state import FederationState
from souverix.trust.identity import Kind
from souverix.v1.supply_chain_pb2 import KEY_STORAGE_FILES


def compute_trust_concerns(columns: NodeColumns, rows: Rows, known_until_ms: Column, now_ms: int) -> Column:
    """Returns each node's bitmask of concerns that lower its trust score.

    Each distinct issuer, and each distinct set of installed software in a domain, is evaluated only once.

    Args:
        columns: The node table.
        rows: The rows to evaluate.
        known_until_ms: For each row, the time up to which the node's last report is accurate.
    """
    assert columns.state_view is not None  # noqa: S101 always set for columns that are queried
    evaluator = ConcernEvaluator(columns.state_view, now_ms)
    domains, installed, issuers = (columns.values[name].values for name in ("domain", "installed", "issuer"))
    width = len(installed)
    pairs = columns.column("domain", rows) * np.int64(width) + columns.column("installed", rows)
    concerns = (
        columns.column("doubts", rows)
        | _map_distinct(
            lambda pair: evaluator.software_concerns(domains[pair // width], installed[pair % width]), pairs, int
        )
        | _map_distinct(lambda code: evaluator.issuer_concerns(issuers[code]), columns.column("issuer", rows), int)
    )
    has_key_files = columns.column("key_storage", rows) == KEY_STORAGE_FILES
    codes = columns.column("domain", rows)
    concerns |= has_key_files * _map_distinct(lambda code: evaluator.get_key_file_concerns(domains[code]), codes, int)
    attestation_old_ms, until_ms = (
        columns.column(column_name, rows) for column_name in ("attestation_old_ms", "attested_until_ms")
    )
    all_concerns: Column = evaluator.add_age_concerns(concerns, attestation_old_ms, until_ms, known_until_ms)
    return all_concerns


def compute_trust_scores(concerns: Column) -> Column:
    """Returns the score of each node, or `NO_SCORE`."""
    return _map_distinct(compute_trust_score, concerns, float)


def invalidate_trust_after_commit(columns: NodeColumns, state: FederationState, applied_commit: AppliedCommit) -> None:
    """Marks rows as stale if a commit changes the revocations, TPM allowlists or TPM manufacturers that apply
    to them.
    """
    changed_domains = set()
    for domain, subject, aspect in applied_commit.non_node_keys():
        collection = subject.partition("/")[0]
        if aspect == REVOCATION:
            _mark_revoked(columns, state, domain, subject)
        elif collection in (ENTRIES, MANUFACTURERS) or (
            # Deleting a domain also removes its TPM allowlist.
            (collection, aspect) == ("domains", EXISTENCE) and any(state.iter_subjects(domain, ENTRIES))
        ):
            changed_domains.add(domain)
    for domain in changed_domains:
        in_site = columns.in_domains(set(state.authority.list_subtree(enrolling_domain(state, domain))))
        columns.mark_stale(in_site & (columns.column("key_storage") > KEY_STORAGE_FILES), READ)


def _mark_revoked(columns: NodeColumns, state: FederationState, domain: str, subject: str) -> None:
    """Marks the rows that a revocation may affect as stale."""
    for principal in revoked_principals(state, domain, subject):
        kind, _, name = principal.partition(":")
        if not kind:
            issuers = columns.values["issuer"].values
            is_affected = np.array([issuer.partition("/")[0] == domain for issuer in issuers])
            columns.mark_stale(is_affected[columns.column("issuer")], READ)
        elif kind in (Kind.NODE, Kind.RELAY) and (row := columns.ids.find_row(name)) is not None:
            columns.mark_for_read(np.array([row]))


def _map_distinct(function: Callable[[int], float], column: Column, result_type: type) -> Column:
    """Applies a function to a column, once for each distinct value."""
    distinct = np.unique(column)
    results: Column = np.array([function(value) for value in distinct.tolist()], result_type)
    return results[np.searchsorted(distinct, column)]
