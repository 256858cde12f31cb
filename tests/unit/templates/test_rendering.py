"""Template rendering is deterministic, and error messages do not reveal values."""

from typing import Any

import pytest

from souverix.settings.config_files import ALL_LABELS, NODE_LABELS
from souverix.templates.language import render_templates
from tests.unit.templates.sample_values import VALUES


def render_source(source: str) -> dict[str, Any]:
    return render_templates({"a.conf": source}, {"values": VALUES, "labels": {"site": "lyon"}, "node": {"id": "n1"}})


@pytest.mark.parametrize(
    ("source", "text"),
    [
        ("{{ values.port }} {{ values.ratio }} {{ values.on }}\n", "6379 0.5 true\n"),
        ("{{ values.keys }} {{ values.update | default(1) }}{{ 'x' if false }}", "3 1"),
        ("{{ values.two | multiline }}", "a\nb"),
        ("{{ [values.two, values.password] | tojson }}", '["a\\nb", "a&b<c"]'),
        ("{{ 'pa$word' | env_quote }} {{ values.on | env_quote }}", r'"pa\$word" "true"'),
        ("{{ values.two | shell_quote }} {{ values.port | shell_quote }}", "'a\nb' '6379'"),
        ("{{ values.two | b64encode }} {{ 'é' | b64encode }}", "YQpi w6k="),
        ("{% if true %}a{% endif %}\n{% if true %}b{% endif +%}\nc\n", "ab\nc\n"),
        ("  {% for each in [1, 2] %}\n{{ loop.index }}\n  {% endfor %}\n", "1\n2\n"),
        ("{% if values.on %}{% set a = 1 %}{% endif %}{{ [a, 2] | join('\n') }}", "1\n2"),
    ],
)
def test_values_are_formatted_for_configuration_files(source: str, text: str) -> None:
    assert render_source(source)["texts"] == [text]


@pytest.mark.parametrize(
    ("source", "cause"),
    [
        ("\n{{ values.db.user }}", "a.conf, line 2: values.db is missing"),
        ("{{ labels.rack | tojson }}", "labels.rack is missing"),
        ("{{ labels.rack | b64encode }}", "labels.rack is missing"),
        ("{{ values.hosts | shell_quote }}", "only strings, numbers and booleans"),
        ("{{ (values.password ~ '\\x00') | env_quote }}", "cannot contain a NUL"),
        ("{{ port }}", "use values.port"),
        ("{% include 'other' %}", "cannot include"),
        ("{{ [1, 2] | random }}", "No filter named 'random'"),
        ("{{ values.hosts }}", "only strings, numbers and booleans"),
        ("{{ ''.__class__ }}", "Python internals"),
        ("{{ values.two }}", "values.two contains a line break"),
        ("{{ [values.two] | join }}", "values.two contains a line break"),
        ("{{ '%s' % values.two }}", "values.two contains a line break"),
        ("{% for each in values.hosts %}{{ each }}{% endfor %}", "a key in values.hosts contains"),
        ("{{ values[values.password] }}", "(a computed name) is missing"),
        ("{{ {}[values.password] }}", "does not exist"),
        ("{{ [].index(values.password) }}", "ValueError"),
        ("{{ [1] | map(values.password) | join }}", "invalid operation"),
        ("{{ 'x' * values.port * 200 }}", "the rendered files exceed"),
    ],
)
def test_errors_do_not_reveal_values(source: str, cause: str) -> None:
    error = render_source(source)["error"]
    assert cause in error
    assert "a&b" not in error


@pytest.mark.parametrize(
    ("source", "names"),
    [
        ("{{ values.port }}", []),
        ("{{ node.id }} {{ labels | length }}", [ALL_LABELS, NODE_LABELS["id"]]),
        ("{{ node | tojson }}", sorted(NODE_LABELS.values())),
        ("{{ labels.site }} {{ labels['a/b'] | default('') }}", ["a/b", "site"]),
        ("{{ labels.site }} {{ labels.items() | length }}", [ALL_LABELS]),
        ("{{ labels[values.password] | default('') }}", [ALL_LABELS]),
    ],
)
def test_labels_used_by_a_template_are_reported(source: str, names: list[str]) -> None:
    assert render_source(source)["labels"] == names
