"""Templates are filled in a confined process, the same way everywhere, and their messages show no value."""

from __future__ import annotations

import subprocess
import sys
from typing import Any

import pytest

from souverix.settings.config_files import ALL_LABELS
from souverix.templates.language import answer
from souverix.templates.rendering import TemplateError, check, render

VALUES = {
    "port": 6379.0,
    "ratio": 0.5,
    "on": True,
    "keys": 3.0,
    "password": "a&b<c",
    "two": "a\nb",
    "hosts": {"x\ny": 1},
}


def filled(source: str) -> dict[str, Any]:
    return answer({"a.conf": source}, {"values": VALUES, "labels": {"site": "lyon"}})


@pytest.mark.parametrize(
    ("source", "text"),
    [
        ("{{ values.port }} {{ values.ratio }} {{ values.on }}\n", "6379 0.5 true\n"),
        ("{{ values.keys }} {{ values.update | default(1) }}{{ 'x' if false }}", "3 1"),
        ("{{ values.two | multiline }}", "a\nb"),
        ("{{ [values.two, values.password] | tojson }}", '["a\\nb", "a&b<c"]'),
        ("  {% for each in [1, 2] %}\n{{ loop.index }}\n  {% endfor %}\n", "1\n2\n"),
        ("{% if values.on %}{% set a = 1 %}{% endif %}{{ [a, 2] | join('\n') }}", "1\n2"),
    ],
)
def test_values_are_written_as_configuration_files_need_them(source: str, text: str) -> None:
    assert filled(source)["texts"] == [text]


@pytest.mark.parametrize(
    ("source", "cause"),
    [
        ("\n{{ values.db.user }}", "a.conf, line 2: values.db is missing"),
        ("{{ labels.rack | tojson }}", "labels.rack is missing"),
        ("{{ port }}", "write values.port"),
        ("{% include 'other' %}", "cannot load"),
        ("{{ [1, 2] | random }}", "No filter named 'random'"),
        ("{{ values.hosts }}", "no text, number or boolean"),
        ("{{ ''.__class__ }}", "Python's internals"),
        ("{{ values.two }}", "values.two has a line break"),
        ("{{ [values.two] | join }}", "values.two has a line break"),
        ("{{ '%s' % values.two }}", "values.two has a line break"),
        ("{% for each in values.hosts %}{{ each }}{% endfor %}", "a name in values.hosts has"),
        ("{{ values[values.password] }}", "(a computed name) is missing"),
        ("{{ {}[values.password] }}", "does not exist"),
        ("{{ [].index(values.password) }}", "ValueError"),
        ("{{ [1] | map(values.password) | join }}", "does not fit"),
        ("{{ 'x' * values.port * 200 }}", "larger than"),
    ],
)
def test_a_fault_is_named_without_any_value(source: str, cause: str) -> None:
    error = filled(source)["error"]
    assert cause in error
    assert "a&b" not in error


@pytest.mark.parametrize(
    ("source", "names"),
    [
        ("{{ values.port }}", []),
        ("{{ labels.site }} {{ labels['a/b'] | default('') }}", ["a/b", "site"]),
        ("{{ labels.site }} {{ labels.items() | length }}", [ALL_LABELS]),
        ("{{ labels[values.password] | default('') }}", [ALL_LABELS]),
    ],
)
def test_the_labels_that_matter_are_named(source: str, names: list[str]) -> None:
    assert filled(source)["labels"] == names


@pytest.mark.usefixtures("outside")
def test_the_child_sorts_fields_and_needs_no_further_module() -> None:
    late = "{{ 'é &amp; \\N{BULLET}' | striptags | wordwrap(9) | pprint }} {{ 'a b' | urlencode }}"
    rendered = render({"b": late, "a": "{{ values | join }}"}, {"z": 1, "y": 2}, {})
    assert rendered.files == {"a": "yz", "b": "'é & •' a%20b"}


@pytest.mark.usefixtures("outside")
def test_a_check_needs_no_values() -> None:
    with pytest.raises(TemplateError, match="b, line 2: "):
        check({"a": "{{ values.port }}", "b": "\n{% if %}"})


@pytest.mark.parametrize(
    ("source", "cause"),
    [
        ("{{ ('x' * values.port * 100000) | length }}", "line 1: it needs too much memory"),
        (
            "{% for a in range(99999) %}{% for b in range(99999) %}{% endfor %}{% endfor %}",
            "processor time",
        ),
    ],
)
@pytest.mark.usefixtures("outside")
def test_time_and_memory_are_limited(source: str, cause: str) -> None:
    with pytest.raises(TemplateError, match=cause):
        render({"a": source}, VALUES, {})


@pytest.mark.usefixtures("outside")
def test_the_child_is_not_root_and_gets_no_file_socket_or_process() -> None:
    program = """
import os, socket, sys
import souverix.templates.rendering
assert not {"asyncio", "google.protobuf", "jinja2"} & sys.modules.keys()
from souverix.templates.sandbox import confine
confine()
assert 0 not in os.getresuid()
for attempt in (lambda: open("/etc/passwd"), socket.socket, os.fork):
    try:
        attempt()
    except OSError:
        continue
    sys.exit(repr(attempt))
"""
    subprocess.run([sys.executable, "-c", program], check=True)
