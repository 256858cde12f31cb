"""A template fails only when a page reaches the faulty line, so names are checked here for all lines."""

import re
from pathlib import Path

import jinja2
import jinja2.meta
import pytest

from souverix.console import app
from souverix.console.display import MODES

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


_LABELS = "|".join(style.label.replace(" ", "[ -]") for mode, style in MODES.items() if mode)


@pytest.mark.parametrize(
    ("pattern", "example"),
    [
        (r"""{{-? *label\([^()]*mode["']\)""", '{{ label(link, "mode") }}'),
        (r"""badge\(label\([^()]*mode["']""", 'badge(label(domain, "controller_mode"))'),
        (rf"""badge\(["']({_LABELS})\b""", 'badge("disconnected", "bad")'),
        (rf'class="badge[^>]*>({_LABELS}|unreachable)\b', '<b class="badge bad">unreachable</b>'),
        (rf"\bmode-({_LABELS})\b", '<span class="mode-live">'),
        ("|".join(f"{re.escape(s.symbol)} {s.label}" for s in MODES.values()), "● live"),
        (r'class="mode"|MODES\[[^]]*]\.(label|symbol)', "{{ MODES[link.mode].label }}"),
    ],
)
def test_only_the_mode_macro_renders_a_connectivity_state(pattern: str, example: str) -> None:
    assert re.search(pattern, example)
    # The graph draws its labels as SVG text.
    exempt = {"macros.html", "graph-picture.html"}
    templates = (path for path in CONSOLE.glob("templates/*.html") if path.name not in exempt)
    assert [path.name for path in templates if re.search(pattern, path.read_text())] == []


def test_each_connectivity_state_has_one_colour_and_its_own_symbol() -> None:
    styles = "".join(path.read_text() for path in CONSOLE.glob("static/*.css"))
    assert len({style.symbol for style in MODES.values()}) == len(MODES)
    for style in MODES.values():
        assert styles.count(f"--{style.css_class.removeprefix('mode-')}:") == 1
