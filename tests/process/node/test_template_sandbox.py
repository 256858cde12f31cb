"""Templates are rendered in a sandboxed child process."""

import subprocess
import sys

import pytest

from souverix.settings.config_files import NODE_LABELS
from souverix.templates.rendering import TemplateError, check, render
from tests.unit.templates.sample_values import AWKWARD_STRINGS, VALUES


def test_sandbox_sorts_fields_and_needs_no_late_imports() -> None:
    late = "{{ 'é &amp; \\N{BULLET}' | striptags | wordwrap(9) | pprint }} {{ 'a b' | urlencode }}"
    rendered = render({"b": late, "a": "{{ values | join }}"}, {"z": 1, "y": 2}, {})
    assert rendered.files == {"a": "yz", "b": "'é & •' a%20b"}


def test_built_in_labels_are_exposed_only_as_node_fields() -> None:
    labels = {"site": "lyon", NODE_LABELS["id"]: "n1", NODE_LABELS["domain"]: "zone"}
    rendered = render({"a": "{{ node.id }} {{ node.domain }} {{ labels | join }}"}, {}, labels)
    assert rendered.files == {"a": "n1 zone site"}


@pytest.mark.parametrize("shell", ["sh", "bash"])
def test_shell_reads_quoted_values_unchanged(shell: str) -> None:
    template = r"printf '%s\0' {{ values.texts | map('shell_quote') | join(' ') }}"
    script = render({"a": template}, {"texts": AWKWARD_STRINGS}, {}).files["a"]
    output = subprocess.check_output([shell, "-c", script]).decode()
    assert output.split("\0") == [*AWKWARD_STRINGS, ""]


def test_template_validation_needs_no_values() -> None:
    with pytest.raises(TemplateError, match="b, line 2: "):
        check({"a": "{{ values.port }}", "b": "\n{% if %}"})


@pytest.mark.parametrize(
    ("source", "cause"),
    [
        ("{{ ('x' * values.port * 100000) | length }}", "line 1: the template uses too much memory"),
        ("{% for a in range(99999) %}{% for b in range(99999) %}{% endfor %}{% endfor %}", "CPU time limit"),
    ],
)
def test_time_and_memory_are_limited(source: str, cause: str) -> None:
    with pytest.raises(TemplateError, match=cause):
        render({"a": source}, VALUES, {})


def test_sandbox_is_unprivileged_and_cannot_open_files_sockets_or_processes() -> None:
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
