"""The documentation can be followed: the reference is complete, links resolve, and the commands shown exist."""

from __future__ import annotations

import dataclasses
import functools
import itertools
import re
import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest

from controller.config.sections import ControllerConfig
from souverix.console.settings import ConsoleSettings
from souverix.node.settings import Settings
from tests.command_lines import misused
from tools.docs import api, errors, log_lines, state_machines
from tools.docs.commands import PROGRAMS
from tools.docs.pages import reference_pages
from tools.docs.sources import DOCS, ROOT, explanations

WRITTEN = sorted([*ROOT.glob("*.md"), *DOCS.rglob("*.md"), *ROOT.glob("deploy/examples/*/*.md")])
GUIDES = [page for page in DOCS.rglob("*.md") if page.parent.name != "decisions"]
UNITS = sorted((ROOT / "deploy" / "systemd").glob("*.service"))
#: What the fences of shell sessions are called.
SHELL = ("sh", "shell", "bash", "console")


# The reference.


@functools.cache
def generated() -> dict[Path, str]:
    return {DOCS / name: text for name, text in reference_pages().items()}


@pytest.fixture
def reference(outside: None) -> dict[Path, str]:
    """The generated pages, at the places that they have in the site."""
    return generated()


def test_the_reference_has_what_the_code_declares_and_is_not_committed(
    reference: dict[Path, str],
) -> None:
    text = "\n".join(reference.values())
    for file in api.compile_contract().files:
        for message in file.message_type:
            assert f"### {message.name}\n" in text
            assert all(f"| `{field.name}` = {field.number} |" in text for field in message.field)
        for service in file.service:
            assert all(f"| `{method.name}` | " in text for method in service.method)
    for machine in state_machines.machines():
        for (before, _), transition in machine.transitions.items():
            assert f"    {before.name} --> {transition.to.name}" in text
    for settings in (ControllerConfig, Settings, ConsoleSettings):
        for setting in dataclasses.fields(settings):
            assert re.search(rf"`\[*{setting.name}\]*`", reference[DOCS / "reference/settings.md"])
    assert "### souverixctl rollout undo\n" in text
    assert "| `souverix.log.age` | gauge |" in text
    assert "| `serving` | `address` |" in text
    assert not [page for page in reference if page.exists()]


def test_a_reason_without_an_explanation_fails_the_build(monkeypatch: pytest.MonkeyPatch) -> None:
    explained = explanations("errors.toml")
    del explained["Bundles"]["BUNDLE_BUSY"]
    monkeypatch.setattr(errors, "explanations", lambda _: explained)
    with pytest.raises(ValueError, match="BUNDLE_BUSY"):
        errors.page()


def test_advice_for_a_line_that_nothing_logs_fails_the_build(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    advice = {"Controller": {"no such line": "do nothing"}}
    monkeypatch.setattr(log_lines, "explanations", lambda _: advice)
    with pytest.raises(ValueError, match="no such line"):
        log_lines.page()


# Written pages.


def test_every_guide_is_in_the_navigation() -> None:
    listed = re.findall(r"(\S+\.md)$", (DOCS / "mkdocs.yml").read_text(), re.MULTILINE)
    assert not set(GUIDES) - {DOCS / name for name in listed}


def anchor_of(heading: str) -> str:
    """A heading's anchor, as renderers of Markdown make it."""
    plain = re.sub(r"[`*]|\[([^\]]*)\]\([^)]*\)", r"\1", heading.strip().lower())
    return re.sub(r"[^\w\- ]", "", plain).replace(" ", "-")


def anchors_in(text: str) -> set[str]:
    text = re.sub(r"```.*?```", "", text, flags=re.DOTALL)
    return set(map(anchor_of, re.findall(r"^#+ (.*)$", text, re.MULTILINE)))


def links_in(text: str) -> list[str]:
    """The targets of links, but for those to other sites."""
    text = re.sub(r"```.*?```|`[^`\n]*`", "", text, flags=re.DOTALL)
    return re.findall(r"(?<!\\)\]\((?!https?:)([^)\s]+)\)", text)


def test_links_lead_somewhere(reference: dict[Path, str]) -> None:
    pages = {page: page.read_text() for page in WRITTEN} | reference
    anchors = {page: anchors_in(text) for page, text in pages.items()}
    broken = []
    for page, text in pages.items():
        for target in links_in(text):
            path, _, anchor = target.partition("#")
            led_to = (page.parent / path).resolve() if path else page
            exists = led_to in pages or led_to.exists()
            leaves_site = page.is_relative_to(DOCS) and not led_to.is_relative_to(DOCS)
            if not exists or leaves_site or (anchor and anchor not in anchors[led_to]):
                broken.append(f"{page.relative_to(ROOT)}: {target}")
    assert not broken


def named_tests() -> Iterator[tuple[Path, str]]:
    """What the last columns of some pages name in backticks: files of tests, and after each the tests in it."""
    file = ROOT
    for page in (DOCS / "concepts/promises.md", *DOCS.glob("develop/faults/*.md")):
        for cell in re.findall(r"^\|.*(?<!\\)\|(.+)\|$", page.read_text(), re.MULTILINE):
            for name in re.findall(r"`([^` ]+)`", cell):
                if "/" in name:
                    file = ROOT / name
                    yield file, ""
                elif name.endswith(".py"):
                    [file] = (ROOT / "tests").rglob(name)
                else:
                    yield file, name


def test_modules_that_are_named_exist() -> None:
    folders = ("controller", "federation", "souverix", "tests", "tools")
    paths = [
        *ROOT.glob("*.py"),
        *(path for name in folders for path in (ROOT / name).rglob("*.py")),
    ]
    existing = "".join(f"{path}\n" for path in paths)
    named = {name for page in GUIDES for name in re.findall(r"`([\w/]+\.py)`", page.read_text())}
    assert not {name for name in named if f"/{name}\n" not in existing}


def shell_lines(page: Path) -> list[str]:
    """Command lines of the page's shell sessions, continued ones joined, prompts and comments dropped."""
    fences = re.findall(r"^ *```(\w+)\n(.*?)^ *```", page.read_text(), re.DOTALL | re.MULTILINE)
    lines = [
        line
        for language, text in fences
        if language in SHELL
        for line in text.replace("\\\n", " ").splitlines()
    ]
    return [line.strip().removeprefix("$ ") for line in lines]


def words_of(line: str) -> list[str]:
    words = shlex.split(line, comments=True)
    return words[: next((i for i, word in enumerate(words) if word in "|>&;"), len(words))]


def test_units_start_programs_with_options_they_have() -> None:
    texts = "\n".join(path.read_text() for path in UNITS)
    for line in re.findall(r"^ExecStart(?:Pre)?=(.*)$", texts, re.MULTILINE):
        program, *arguments = shlex.split(line.rstrip("\\"))
        command = PROGRAMS.get(Path(program).name)
        assert command is None or misused(command, arguments) is None, line


def test_commands_shown_exist() -> None:
    targets = re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE)
    for line in itertools.chain.from_iterable(map(shell_lines, WRITTEN)):
        words = words_of(line)
        while words and re.fullmatch(r"[A-Z_]+=.*", words[0]):
            words.pop(0)
        if not words:
            continue
        program = Path(words[0]).name
        if program == "make":
            assert words[1] in targets, line
        elif program in PROGRAMS:
            assert misused(PROGRAMS[program], words[1:]) is None, line
