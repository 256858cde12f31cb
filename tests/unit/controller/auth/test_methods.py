"""Tests the access rules declared in the API schema."""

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


def test_writes_require_a_higher_role_than_auditor() -> None:
    for name, method in SERVED.items():
        if "request_id" in method.input_type.fields_by_name:
            assert not Role.AUDITOR.includes(METHODS[name].role), name


def test_request_with_a_domain_requires_the_role_in_that_domain() -> None:
    there = (ScopeRule.DOMAIN, ScopeRule.LISTED, ScopeRule.NAME_AND_DOMAIN, ScopeRule.PARENT, ScopeRule.UPDATED)
    for name, method in SERVED.items():
        rule = METHODS[name]
        # An upload is admitted before its first request has come. Its handler checks the domain.
        names_domain = "domain" in method.input_type.fields_by_name and not method.client_streaming
        if names_domain and rule.role is not Role.ANYBODY:
            assert rule.scope in there, name
