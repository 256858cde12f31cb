"""A value counts as unread, and so reloads its component, unless a template can read it."""

import pytest

from souverix.templates.language import render_templates


def hash_unread(source: str, password: str) -> str:
    values = {"db": {"host": "a", "password": password}, "key": "host"}
    digest: str = render_templates({"a.conf": source}, {"values": values})["unread_values"]
    return digest


@pytest.mark.parametrize(
    ("source", "is_password_read"),
    [
        ("static", False),
        ("{{ values.db.host }}", False),
        ("{{ values['db']['host'].upper() }}", False),
        ("{{ values.get('db').get('host', 'b') }}", False),
        ("{{ values.password | default('') }}", False),
        ("{{ values.db.password }}", True),
        ("{{ values.db.password.upper() }}", True),
        ("{{ values.db.password[0] }}", True),
        ("{{ values.db[values.key] }}", True),
        ("{{ values.get('other', values.db.password) }}", True),
        ("{% for key, value in values.db.items() %}{{ value }}{% endfor %}", True),
        ("{% if false %}{{ values.db.password }}{% endif %}", True),
        ("{{ values | tojson }}", True),
    ],
)
def test_digest_changes_only_with_values_that_no_template_can_read(source: str, is_password_read: bool) -> None:
    assert (hash_unread(source, "old") == hash_unread(source, "new")) is is_password_read
