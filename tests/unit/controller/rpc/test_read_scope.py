"""Tests the table of read methods that depend on policies."""

from __future__ import annotations

from controller.auth.methods import METHODS
from controller.auth.scope import ScopeRule
from controller.rpc.current_reads import POLICY_DEPENDENT_METHODS


def test_every_policy_dependent_read_is_a_domain_scoped_method() -> None:
    places = {method.rpartition("/")[2]: rule.scope for method, rule in METHODS.items()}
    assert places.keys() >= POLICY_DEPENDENT_METHODS
    assert all(places[method] is not ScopeRule.ANYWHERE for method in POLICY_DEPENDENT_METHODS)
