"""The trust scores of many nodes at once, by the rules of `controller/fleet/trust_score.py`."""

from __future__ import annotations

from collections.abc import Callable, Iterable

import numpy as np

from controller.fleet.revocation.nodes import revoked_principal
from controller.fleet.trust_score import PresentDoubts, score_of
from controller.readmodel.columns import READ, Column, NodeColumns, Rows
from federation.state.state import State
from souverix.trust.identity import Kind


def doubts_in(columns: NodeColumns, rows: Rows, known_until_ms: Column, now_ms: int) -> Column:
    """Returns all doubts about some nodes. Each distinct software of a domain, and each issuer, is judged once."""
    assert columns.facts is not None  # noqa: S101 whoever filters nodes has made the columns from facts
    present = PresentDoubts(columns.facts, now_ms)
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
    old_ms, until_ms = (
        columns.column(n, rows) for n in ("attestation_old_ms", "attested_until_ms")
    )
    all_doubts: Column = present.of_age(doubts, old_ms, until_ms, known_until_ms)
    return all_doubts


def scores_of(doubts: Column) -> Column:
    """Returns the score of each node, or `NO_SCORE`."""
    return _map(score_of, doubts, float)


def mark_revoked(
    columns: NodeColumns, state: State, revocations: Iterable[tuple[str, str]]
) -> None:
    """Has the nodes read again that some revocations, each a domain and a subject, may concern."""
    domains = set()
    for domain, subject in revocations:
        kind, _, name = revoked_principal(state, domain, subject).partition(":")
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
