"""The documentation can be followed: generated pages are up to date, links resolve, and the commands shown exist."""

from __future__ import annotations

import functools
import itertools
import re
import shlex
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

import controller.main
import souverix.cli.program
import souverix.console.main
import souverix.fleetsim.main
import souverix.node.main
from souverix.cli.session import ShowingVerbs
from tests.simulation.planted import PLANTED
from tools import api_reference, diagrams, settings_reference

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"
PAGES = sorted([ROOT / "README.md", *DOCS.rglob("*.md"), *ROOT.glob("examples/*/*.md")])
GENERATED = sorted((DOCS / "api").glob("*.md"))
WRITTEN = [page for page in PAGES if page not in GENERATED]
UNITS = sorted((ROOT / "deploy" / "systemd").glob("*.service"))
PROGRAMS: dict[str, click.Command] = {
    "souverix-console": souverix.console.main.main,
    "souverix-controller": controller.main.main,
    "souverix-node": souverix.node.main.main,
    "souverix-fleetsim": souverix.fleetsim.main.main,
    "souverixctl": souverix.cli.program.program,
}
#: What the fences of shell sessions are called.
SHELL = ("sh", "shell", "bash", "console")


# Generated pages.


@pytest.mark.usefixtures("outside")
def test_api_reference_is_up_to_date() -> None:
    assert {page.name: page.read_text() for page in GENERATED} == api_reference.pages(
        api_reference.compile_contract()
    )


def test_state_machines_are_drawn_as_they_move() -> None:
    assert diagrams.OUTPUT.read_text() == diagrams.page(diagrams.machines())


def test_settings_are_listed_as_they_are_declared() -> None:
    assert settings_reference.OUTPUT.read_text() == settings_reference.page()


# Links and commands.


def anchor_of(heading: str) -> str:
    """A heading's anchor, as renderers of Markdown make it."""
    plain = re.sub(r"[`*]|\[([^\]]*)\]\([^)]*\)", r"\1", heading.strip().lower())
    return re.sub(r"[^\w\- ]", "", plain).replace(" ", "-")


@functools.cache
def anchors_of(page: Path) -> frozenset[str]:
    text = re.sub(r"```.*?```", "", page.read_text(), flags=re.DOTALL)
    return frozenset(map(anchor_of, re.findall(r"^#+ (.*)$", text, re.MULTILINE)))


def links() -> Iterator[tuple[Path, str]]:
    """Pages with the targets of their links, but for those to other sites."""
    for page in PAGES:
        text = re.sub(r"```.*?```|`[^`\n]*`", "", page.read_text(), flags=re.DOTALL)
        for target in re.findall(r"(?<!\\)\]\(([^)\s]+)\)", text):
            if not target.startswith(("http:", "https:")):
                yield page, target


def test_links_lead_somewhere() -> None:
    for page, target in links():
        path, _, anchor = target.partition("#")
        led_to = (page.parent / path).resolve() if path else page
        assert led_to.exists(), (page, target)
        assert not anchor or anchor in anchors_of(led_to), (page, target)


def named_tests() -> Iterator[tuple[Path, str]]:
    """What the last columns of some pages name in backticks: files of tests, and after each the tests in it."""
    file = ROOT
    for page in (DOCS / "promises.md", DOCS / "reliability.md"):
        for cell in re.findall(r"^\|.*(?<!\\)\|(.+)\|$", page.read_text(), re.MULTILINE):
            for name in re.findall(r"`([^` ]+)`", cell):
                if "/" in name:
                    file = ROOT / name
                    yield file, ""
                elif name.endswith(".py"):
                    [file] = (ROOT / "tests").rglob(name)
                else:
                    yield file, name


def test_tests_that_are_named_exist() -> None:
    for file, name in named_tests():
        assert file.exists(), file
        if name and name not in PLANTED:
            # Names can lack their prefix, and end with an ellipsis or with parameters.
            start, end = re.sub(r"\[.*\]|…", "", name), "" if name.endswith("…") else r"\("
            found = re.search(rf"def (test_)?{start}{end}", file.read_text())
            assert found, f"{file} has no test {name}"


def shell_lines(page: Path) -> list[str]:
    """Command lines of the page's shell sessions, continued ones joined, prompts and comments dropped."""
    fences = re.findall(r"^```(\w+)\n(.*?)^```", page.read_text(), re.DOTALL | re.MULTILINE)
    lines = [
        line
        for language, text in fences
        if language in SHELL
        for line in text.replace("\\\n", " ").splitlines()
    ]
    return [line.strip().removeprefix("$ ") for line in lines]


def misused(command: click.Command, arguments: list[str]) -> str | None:
    """The first word that is no verb or option of the command, None when all are."""
    context = click.Context(
        command, resilient_parsing=True
    )  # an unknown verb is None, not an error
    known = options_of(command)
    words = iter(arguments)
    for word in words:
        if word.startswith("-") and word != "-":
            name, equals, _ = word.partition("=")
            if name not in known:
                return word
            if known[name] and not equals:
                next(words, None)
        elif isinstance(command, click.Group):
            _, found, _ = command.resolve_command(context, [word])
            if found is None:
                return word
            command, context = found, click.Context(found, parent=context, resilient_parsing=True)
            known |= options_of(command)
    return None


def options_of(command: click.Command) -> dict[str, bool]:
    """Names of options, with whether they take a value."""
    takes_value = {"--help": False, "-h": False}
    if isinstance(command, ShowingVerbs):
        # Options of the verb that is meant where none is named.
        takes_value |= options_of(command.commands[command.default_verb])
    for option in command.params:
        if isinstance(option, click.Option):
            for name in (*option.opts, *option.secondary_opts):
                takes_value[name] = not (option.is_flag or option.count)
    return takes_value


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


def test_commands_in_messages_of_programs_exist() -> None:
    for package in ("controller", "federation", "souverix"):
        for path in (ROOT / package).rglob("*.py"):
            text = re.sub(r"\{[^{}\n]*\}", "x", path.read_text())
            shown = r"([\"'`(]|\n *)souverixctl ([a-z][^\"'`\n;,()…\\]*)"
            for before, line in re.findall(shown, text):
                words = line.partition("#")[0].split()
                is_prose = (
                    before.isspace() and words[0] not in souverix.cli.program.program.commands
                )
                assert is_prose or misused(souverix.cli.program.program, words) is None, (
                    f"{path}: {line}"
                )
