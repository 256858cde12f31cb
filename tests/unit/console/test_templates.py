"""A template fails only when a page reaches the faulty line, so names are checked here for all lines."""

from __future__ import annotations

import re
from pathlib import Path

import jinja2
import jinja2.meta

from souverix.console import app

CONSOLE = Path(app.__file__).parent


def test_templates_use_only_values_that_the_console_provides() -> None:
    code = "".join(path.read_text() for path in CONSOLE.rglob("*.py"))
    provided = {"title", *re.findall(r'"(\w+)":', code)}
    environment = jinja2.Environment(autoescape=True)
    environment.filters |= dict.fromkeys(provided, str)
    templates = sorted((CONSOLE / "templates").glob("*.html"))
    assert len(templates) > 20
    for path in templates:
        tree = environment.parse(path.read_text())
        assigned = {name.name for name in tree.find_all(jinja2.nodes.Name) if name.ctx == "store"}
        assert jinja2.meta.find_undeclared_variables(tree) - assigned - provided == set(), path.name
