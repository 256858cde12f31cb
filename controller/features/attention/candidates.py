"""Selects the nodes that may need attention, from the columns of the read model.

It may select too many nodes. Each one is evaluated afterwards.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator

import numpy as np

from controller.features.attention.node_check import Fleet
from controller.features.attention.sources import NODE_CHECKS
from controller.fleet.attention.rules import Limits
from controller.fleet.attestation.states import Integrity
from controller.readmodel.columns import NodeColumns


def candidate_nodes(columns: NodeColumns, limits: Limits, now_ms: int) -> Iterator[str]:
    """Yields the nodes ("nodes/{id}") that are candidates of any check."""
    fleet = Fleet(columns.column, limits, now_ms)
    mask = np.zeros(len(columns), np.bool_)
    for check in NODE_CHECKS:
        if check.candidates is not None:
            mask |= check.candidates(fleet)
    return columns.subjects(np.flatnonzero(mask & columns.column("present")))


def attesting_nodes(columns: NodeColumns, domains: Collection[str]) -> Iterator[str]:
    """Yields the nodes ("nodes/{id}") of some domains that have sent an attestation."""
    codes = [columns.values["domain"].existing_code(domain) for domain in domains]
    mask = columns.column("present") & (columns.column("integrity") > 0)
    mask &= np.isin(columns.column("domain"), [code for code in codes if code is not None])
    return columns.subjects(np.flatnonzero(mask))


def expired_nodes(columns: NodeColumns, after_ms: int, until_ms: int) -> Iterator[str]:
    """Yields the nodes ("nodes/{id}") whose verification expired after `after_ms` and not after `until_ms`."""
    ends = columns.column("attested_until_ms")
    mask = columns.column("present") & (columns.column("integrity") == Integrity.VERIFIED)
    mask &= (ends > after_ms) & (ends <= until_ms)
    return columns.subjects(np.flatnonzero(mask))
