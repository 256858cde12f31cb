"""A user who follows a guide in one shell, and compares what each command prints with what the guide shows."""

import os
import re
import textwrap
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest import mock

import tomlkit

from tests.process.api_examples import run_shell
from tests.support.processes.operator_shell import read_section
from tools.demo.check import TERMINAL
from tools.demo.faults import serve_faults
from tools.demo.federation import running_demo
from tools.demo.sample_data import populate
from tools.demo.shell import PROJECT, env_script, write_contexts
from tools.demo.transcripts import sessions_in
from tools.lab.federation import LocalFederation


def read_blocks(section: str) -> list[tuple[str, str]]:
    """Returns the language and the content of each code block in `page.md` or `page.md#heading-anchor`."""
    blocks = re.findall(r"(?ms)^( *)```(\w+)\n(.*?)^\1```", read_section(section))
    return [(language, textwrap.dedent(content)) for _, language, content in blocks]


class Reader:
    """A shell in the directory `home`, which runs the commands in `profile` first. The umask is Ubuntu's."""

    def __init__(self, home: Path, profile: str) -> None:
        self.home, self._profile = home, profile
        home.mkdir()
        (home / ".variables").touch()

    def run(self, commands: str) -> str:
        """Runs commands that must succeed, and returns their standard output. Variables persist."""
        script = f"set -a; umask 002\n. ~/.variables\n{self._profile}\n{commands}\nexport -p > ~/.variables"
        return run_shell(script, self.home, **TERMINAL)

    def follow(self, section: str, prelude: str = "") -> None:
        """Runs the `sh` blocks of a page or section, and checks its `console` blocks. Skips `shell` blocks.

        Commands run back to back and are never retried, as when a user pastes them. The commands in `prelude` run
        before each step of a `console` block.
        """
        blocks = [block for block in read_blocks(section) if block[0] in ("sh", "console")]
        assert blocks, f"{section} has no commands"
        for language, content in blocks:
            if language == "sh":
                self.run(content)
                continue
            for step in sessions_in(f"```console\n{content}```")[0]:
                output = self.run(prelude + step.command)
                assert step.matches(output), f"$ {step.command}\n{output}--- expected:\n{step.shown}"


def write_profile(federation: LocalFederation) -> str:
    """Writes a context for each controller, and returns a `Reader` profile that selects them. The root's is first."""
    contexts = {plan.domain: federation.context(plan.domain) for plan in federation.plans}
    tables = {name: {"server": context.server, "tls": context.tls} for name, context in contexts.items()}
    path = federation.directory / "contexts.toml"
    path.write_text(tomlkit.dumps({"default": next(iter(tables)), "contexts": tables}))
    return f"export SOUVERIX_CONTEXTS={path}"


@contextmanager
def reading_with_demo(directory: Path) -> Iterator[Reader]:
    """Starts a fresh demo, and yields a reader who has sourced its environment file."""
    (data := directory / "souverix-demo-guide").mkdir()
    with running_demo(data, "sqlite") as demo:
        contexts = write_contexts(demo)
        with mock.patch.dict(os.environ, SOUVERIX_CONTEXTS=str(contexts)):
            populate(demo)
        with serve_faults(demo) as fault_socket:
            # The environment file unsets SOUVERIX_CONTEXT, so restore any value that the reader has exported since.
            profile = f"PYTHONPATH={PROJECT}\n{env_script(demo, contexts, fault_socket)}\n. ~/.variables"
            yield Reader(directory / "home", profile)
