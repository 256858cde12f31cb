"""The access rules of the contract."""

from __future__ import annotations

from controller.auth.methods import API_MODULES, METHODS
from controller.auth.roles import Role
from controller.auth.scope import ScopeRule

SERVED = {
    f"/{service.full_name}/{method.name}": method
    for module in API_MODULES
    for service in module.DESCRIPTOR.services_by_name.values()
    for method in service.methods
}


def test_every_method_has_a_rule() -> None:
    assert METHODS.keys() == SERVED.keys()


def test_a_write_needs_more_than_the_role_viewer() -> None:
    for name, method in SERVED.items():
        if "request_id" in method.input_type.fields_by_name:
            assert METHODS[name].role >= Role.OPERATOR, name


def test_a_request_that_names_a_domain_needs_the_role_there() -> None:
    there = (
        ScopeRule.DOMAIN,
        ScopeRule.LISTED,
        ScopeRule.NAME_AND_DOMAIN,
        ScopeRule.PARENT,
        ScopeRule.UPDATED,
    )
    for name, method in SERVED.items():
        rule = METHODS[name]
        # An upload is admitted before its first request has come. Its handler checks the domain.
        names_domain = "domain" in method.input_type.fields_by_name and not method.client_streaming
        if names_domain and rule.role is not Role.ANYBODY:
            assert rule.scope in there, name
