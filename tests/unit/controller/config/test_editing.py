"""Tests in-place editing of configuration files."""

import tomllib

import pytest

from controller.config.editing import with_settings


def test_comments_stay_with_their_settings() -> None:
    text = '[log]\nkind = "sqlite"\n\n# Mine.\n[tls]\ndirectory = "/x"\n'
    changes: dict[str, dict[str, str | None]] = {
        "log": {"kind": "etcd", "member_address": "a:1"},
        "tls": {"directory": None, "key": None},
    }
    expected = '[log]\nkind = "etcd"\nmember_address = "a:1"\n\n# Mine.\n[tls]\n'
    assert with_settings(text, changes) == expected


@pytest.mark.parametrize(
    "text",
    [
        '[log.access]\nca = "x"\n',
        '[log]\n[tls]\n[log.access]\nca = "x"\n',
        '[log]\nkind = "sqlite"\n[log.access]\nca = "x"\n# End.\n',
        'log = {kind = "sqlite", access = {ca = "x"}}\n',
        'log.access.ca = "x"\n[tls]\n',
    ],
)
def test_every_toml_table_syntax_can_be_edited(text: str) -> None:
    changed = with_settings(text, {"log": {"kind": "etcd", "member_address": "a:1"}})
    expected = {"kind": "etcd", "member_address": "a:1", "access": {"ca": "x"}}
    assert tomllib.loads(changed)["log"] == expected
