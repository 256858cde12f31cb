"""Which reads rest on policies: the table names methods that there are."""

from __future__ import annotations

from controller.auth.methods import METHODS
from controller.auth.scope import ScopeRule
from controller.rpc.current_reads import EVALUATING_METHODS


def test_every_read_that_judges_is_a_method_whose_domains_are_known() -> None:
    places = {method.rpartition("/")[2]: rule.scope for method, rule in METHODS.items()}
    assert places.keys() >= EVALUATING_METHODS
    assert all(places[method] is not ScopeRule.ANYWHERE for method in EVALUATING_METHODS)
