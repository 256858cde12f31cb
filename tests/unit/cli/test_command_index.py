"""Completion from the command index answers exactly as click would from the real commands."""

from pathlib import Path

import click
import pytest
from click.shell_completion import shell_complete

from souverix.cli.command_index import COMPLETION_VARIABLE, INDEX_FILE, complete_command_name
from souverix.cli.program import PROGRAM, program
from souverix.cli.verbs import ResourceVerb
from tests.unit.cli.scripted import completions
from tools.command_index import build_index

SHELLS = ("bash", "zsh", "fish")


def press_tab(monkeypatch: pytest.MonkeyPatch, shell: str, line: str, rest: str = "") -> None:
    """Sets the variables that a shell's script passes if the cursor is between `line` and `rest`."""
    words = f"{PROGRAM} {line}".split(" ")
    monkeypatch.setenv(COMPLETION_VARIABLE, f"{shell}_complete")
    monkeypatch.setenv("COMP_WORDS", " ".join(words) + ("" if shell == "fish" else rest))
    monkeypatch.setenv("COMP_CWORD", words[-1] if shell == "fish" else str(len(words) - 1))


def test_the_index_is_up_to_date() -> None:
    assert Path(INDEX_FILE).read_text(encoding="utf-8") == build_index(), "run `python -m tools.command_index`"


@pytest.mark.parametrize("shell", SHELLS)
def test_every_group_is_completed_as_by_click(
    shell: str, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(ResourceVerb, "shell_complete", click.Group.shell_complete)
    groups = {line.partition("\t")[0].rpartition(" ")[0] for line in build_index().splitlines()}
    assert {"", "get", "rollout"} < groups
    lines = [(f"{group} {prefix}".lstrip(), "") for group in groups for prefix in ("", "s", "nothing")]
    for line, rest in [*lines, ("get no", " --domain a1"), ("get role-", ""), ("get", "")]:
        press_tab(monkeypatch, shell, line, rest)
        assert complete_command_name(), line
        indexed = capfd.readouterr().out
        shell_complete(program, {}, PROGRAM, COMPLETION_VARIABLE, f"{shell}_complete")
        assert indexed == capfd.readouterr().out, line


@pytest.mark.parametrize("shell", SHELLS)
@pytest.mark.parametrize("line", ["-", "get --", "get nodes ", "get node a1", "--context a ", "get 'no", "bogus "])
def test_everything_else_is_left_to_click(
    shell: str, line: str, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    press_tab(monkeypatch, shell, line)
    assert not complete_command_name()
    assert capfd.readouterr().out == ""


async def test_kinds_and_options_are_completed_after_a_global_option() -> None:
    assert await completions("--context a get", "no") == ["nodes"]
    assert await completions("--context a get", "--") == ["--help"]
