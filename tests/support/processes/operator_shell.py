"""A shell that runs the documentation's commands verbatim, as an operator would."""

# ruff: noqa: T201 pytest shows what a failed test has printed
import re
import subprocess
from pathlib import Path
from typing import Self

import pytest

from tests.support.processes.machine import Machine

DOCS = Path(__file__).parents[3] / "docs"

_END = "the commands have ended"


def read_section(page: str) -> str:
    """Returns the text of `page.md`, or of the section `page.md#heading-anchor` including its subsections."""
    path, _, anchor = page.partition("#")
    text = (DOCS / path).read_text()
    if not anchor:
        return text
    for heading in re.finditer(r"(?m)^(##+) (.*)", text):
        if re.sub(r"[^\w -]", "", heading[2].lower()).replace(" ", "-") == anchor:
            return re.split(rf"(?m)^#{{2,{len(heading[1])}}} ", text[heading.end() :])[0]
    pytest.fail(f"{path} has no section #{anchor}")


def read_shell_blocks(page: str) -> list[str]:
    """Returns the `sh` code blocks of a page, or of one section if `page` ends in `#heading-anchor`."""
    blocks = re.findall(r"^( *)```sh\n(.*?)^\1```", read_section(page), re.DOTALL | re.MULTILINE)
    assert blocks, f"{page} has no commands"
    return [re.sub(f"(?m)^{indent}", "", commands) for indent, commands in blocks]


class OperatorShell:
    """A `bash -e` session on a machine, which starts in the machine's shared directory."""

    def __init__(self, machine: Machine, directory: Path) -> None:
        self._enter = machine.enter
        self._directory = directory

    def __enter__(self) -> Self:
        self._shell = subprocess.Popen(
            [*self._enter, "bash", "-e"],
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
        )  # fmt: skip
        self.run(f"cd {self._directory}")
        return self

    def __exit__(self, *_: object) -> None:
        self._shell.kill()
        self._shell.wait()
        for pipe in filter(None, (self._shell.stdin, self._shell.stdout)):
            pipe.close()

    def run(self, commands: str) -> str:
        """Runs commands that must succeed, and returns their output. Both are echoed to the test's output."""
        assert self._shell.stdin is not None
        assert self._shell.stdout is not None
        assert self._shell.poll() is None, "an earlier command has failed"
        script = self._directory / "commands.sh"
        script.write_text(commands)
        print(f"$ {commands.strip()}")
        self._shell.stdin.write(f". {script} < /dev/null; echo '{_END}'\n")
        self._shell.stdin.flush()
        printed: list[str] = []
        for line in self._shell.stdout:
            if line.endswith(f"{_END}\n"):
                return "".join(printed)
            print(line, end="")
            printed.append(line)
        pytest.fail(f"{commands}\n{''.join(printed)}")

    def run_guide(self, page: str) -> str:
        """Runs all commands of a page, and returns what they print."""
        return "".join(map(self.run, read_shell_blocks(page)))
