"""The documentation can be followed: the reference is complete, links resolve, and the commands shown exist."""

import itertools
import re
import shlex
from pathlib import Path

import pytest

from tests.support.command_lines import find_unknown_word
from tests.support.processes.operator_shell import read_shell_blocks
from tools.docs import errors, log_lines
from tools.docs.commands import PROGRAMS
from tools.docs.sources import DOCS, ROOT, explanations

WRITTEN = sorted([*ROOT.glob("*.md"), *DOCS.rglob("*.md"), *ROOT.glob("deploy/examples/*/*.md")])
GUIDES = sorted(DOCS.rglob("*.md"))
UNITS = sorted((ROOT / "deploy" / "systemd").glob("*.service"))
#: Code fence languages that contain shell commands.
SHELL = ("sh", "shell", "bash", "console")


# The reference.


def test_a_reason_without_an_explanation_fails_the_build(monkeypatch: pytest.MonkeyPatch) -> None:
    explained = explanations("errors.toml")
    del explained["Bundles"]["BUNDLE_BUSY"]
    monkeypatch.setattr(errors, "explanations", lambda _: explained)
    with pytest.raises(ValueError, match="BUNDLE_BUSY"):
        errors.page()


def test_explanation_for_an_unknown_log_message_fails_the_build(monkeypatch: pytest.MonkeyPatch) -> None:
    advice = {"Controller": {"no such line": "do nothing"}}
    monkeypatch.setattr(log_lines, "explanations", lambda _: advice)
    with pytest.raises(ValueError, match="no such line"):
        log_lines.page()


# Written pages.


def test_every_guide_is_in_the_navigation() -> None:
    listed = re.findall(r"(\S+\.md)$", (DOCS / "mkdocs.yml").read_text(), re.MULTILINE)
    assert not set(GUIDES) - {DOCS / name for name in listed}


def test_referenced_modules_exist() -> None:
    folders = ("client", "controller", "federation", "souverix", "tests", "tools")
    paths = [*ROOT.glob("*.py"), *(path for name in folders for path in (ROOT / name).rglob("*.py"))]
    existing = "".join(f"{path}\n" for path in paths)
    named = {name for page in GUIDES for name in re.findall(r"`([\w/]+\.py)`", page.read_text())}
    assert not {name for name in named if f"/{name}\n" not in existing}


def test_every_required_ui_element_names_an_existing_browser_test() -> None:
    page = (DOCS / "design" / "requirements.md").read_text()
    tables = page.partition("## UI elements")[2].partition("### Omitted UI elements")[0]
    rows = re.findall(r"^\| (?!Element \|).*", tables, re.MULTILINE)
    assert rows
    for row in rows:
        tests = re.findall(r"`([\w/]+\.py)::(\w+)`", row)
        assert tests, row
        for file, name in tests:
            path = ROOT / (file if "/" in file else f"tests/release/console/{file}")
            source = path.read_text()
            assert f"\ndef {name}(" in source, row
            assert "from playwright" in source, row


def shell_lines(page: Path) -> list[str]:
    """Returns the commands in a page's shell sessions, with continuations joined and without prompts or comments."""
    fences = re.findall(r"^ *```(\w+)\n(.*?)^ *```", page.read_text(), re.DOTALL | re.MULTILINE)
    here_document = re.compile(r"<< ?'?(\w+)'?\n.*?^ *\1$", re.DOTALL | re.MULTILINE)
    sessions = (here_document.sub("", text) for language, text in fences if language in SHELL)
    lines = [line for text in sessions for line in text.replace("\\\n", " ").splitlines()]
    return [line.strip().removeprefix("$ ") for line in lines]


def words_of(line: str) -> list[str]:
    words = shlex.split(line, comments=True)
    return words[: next((i for i, word in enumerate(words) if word in "|>&;"), len(words))]


def test_systemd_units_use_valid_options() -> None:
    texts = "\n".join(path.read_text() for path in UNITS)
    for line in re.findall(r"^ExecStart(?:Pre)?=(.*)$", texts, re.MULTILINE):
        program, *arguments = shlex.split(line.rstrip("\\"))
        command = PROGRAMS.get(Path(program).name)
        assert command is None or find_unknown_word(command, arguments) is None, line


def test_documented_commands_exist() -> None:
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
            assert find_unknown_word(PROGRAMS[program], words[1:]) is None, line


def test_documented_tls_connections_set_the_server_name() -> None:
    """A controller's certificate does not include its host's DNS name, although it includes the demo's IP address."""
    scripts = (path.read_text().replace("\\\n", " ") for path in ROOT.glob("client/examples/*/*.sh"))
    lines = [*itertools.chain.from_iterable(map(shell_lines, WRITTEN)), *"\n".join(scripts).splitlines()]
    grpcurl_lines = [line for line in lines if re.search(r"\bgrpcurl .*-cacert\b", line)]
    ctl_lines = [line for line in lines if re.search(r"\bsouverixctl .*--server \S+\.example:", line)]
    blocks = [block for page in WRITTEN for block in re.findall(r"(?s)```toml\n(.*?)```", page.read_text())]
    contexts = [block for block in blocks if re.search(r"(?m)^ *(server|addresses) = .*\.example:", block)]
    assert grpcurl_lines
    assert ctl_lines
    assert contexts

    assert [line for line in grpcurl_lines if not re.search(r'-servername "?\$SERVER_NAME', line)] == []
    assert [line for line in ctl_lines if not re.search(r"--server-name |set-context .*--domain ", line)] == []
    assert [block for block in contexts if "server_name = " not in block] == []


def test_the_production_guide_leads_to_the_first_node_in_six_commands() -> None:
    """Counts every command after package installation, including each command in a pipeline."""
    page = "deploy/controllers.md"
    [packages] = read_shell_blocks(f"{page}#install-the-packages")
    assert "souverix-controller " not in packages
    *steps, check = read_shell_blocks(f"{page}#start-the-controllers-and-the-first-node")
    assert read_shell_blocks(page)[:2] == [packages, steps[0]]
    script = "".join(steps)
    commands = re.split(r"\s*(?:[\n|;&`]|\$\()+\s*", script.replace("\\\n", "").strip())
    assert len(commands) <= 6, commands
    assert all(re.match(r"(ssh \S+ )?souverix", line) and "<<" not in line for line in commands)
    assert "souverix-controller init" in commands[0]
    assert "souverix-node join" in commands[-1]
    assert "LIVE" in check
