"""Command lines in messages, docs, deployments, tools and slow tests use only existing commands and options."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from souverix.cli.program import program
from tests.support.command_lines import ANY, find_unknown_word

ROOT = Path(__file__).resolve().parents[3]
#: A call that mentions one of these names does not run `souverixctl`.
OTHER_PROGRAMS = {"grpcurl", "run_controller"}
SUFFIXES = {".py", ".md", ".proto", ".html", ".yaml", ".yml", ".toml", ".sh", ".txt", ".json", ""}
#: A line that begins with the program's name, and what stands before it.
LINE = re.compile(r"""(\S?)([ \t]*)(?<![\w/.-])souverixctl ((?:[a-z]|--)[^`\n;,()<>|#…\\]*)""")


def lines_in(path: Path) -> Iterator[list[str]]:
    text = path.read_text(errors="replace")
    if "souverixctl" not in text:
        return
    text = re.sub(r"[ \t]*\\\n\s*", " ", text)  # continued in a shell
    text = re.sub(r'(?<= )"\n\s*f?"|"\n\s*f?"(?= )', "", text)  # continued in Python
    text = re.sub(r"\{\{.*?\}\}", ANY, text)  # a template
    for before, gap, line in LINE.findall(text):
        line = re.sub(r"""(?<= )('[^']*'|"[^"]*")|\{+[^{}]*\}+|\$\w+""", ANY, line)
        words = re.split(r"""["']|[.:](?: |$)""", line)[0].split()
        is_prose = before not in tuple("\"'`(") or gap
        if words and (words[0] in program.commands or words[0].startswith("--") or not is_prose):
            yield words


@pytest.mark.parametrize(
    "place", ["controller", "federation", "souverix", "proto", "deploy", "tools", "docs", "README.md"]
)
def test_command_lines_in_text_are_valid(place: str) -> None:
    paths = [ROOT / place, *(ROOT / place).rglob("*")]
    files = [path for path in paths if path.is_file() and path.suffix in SUFFIXES]
    wrong = [
        (str(path.relative_to(ROOT)), " ".join(words))
        for path in files
        for words in lines_in(path)
        if find_unknown_word(program, words)
    ]
    assert not wrong


def argument_lists(path: Path) -> Iterator[tuple[int, list[str]]]:
    """Yields call arguments and tuples, starting at the first word that is one of the program's commands."""
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Call) and OTHER_PROGRAMS & {
            child.id for child in ast.walk(node) if isinstance(child, ast.Name)
        }:
            continue
        if isinstance(node, ast.Call | ast.Tuple):
            items = node.args if isinstance(node, ast.Call) else node.elts
            words = [
                item.value if isinstance(item, ast.Constant) and isinstance(item.value, str) else ANY for item in items
            ]
            while words[:1] == [ANY]:
                del words[0]
            if len(words) > 1 and words[0] in program.commands:
                yield node.lineno, words


def test_arguments_in_slow_tests_are_valid() -> None:
    files = [
        path
        for path in [
            *ROOT.glob("tests/*.py"),
            *ROOT.glob("tests/support/**/*.py"),
            *ROOT.glob("tests/process/*.py"),
            *ROOT.glob("tests/release/**/*.py"),
        ]
        if re.search(r"\bCtl\b|\bctl\(", path.read_text()) and path.parent.name != "console"
    ]
    found = [(path.name, line, words) for path in files for line, words in argument_lists(path)]
    assert len(found) > 100
    assert not [entry for entry in found if find_unknown_word(program, entry[2]) not in (None, "--no-such-option")]
