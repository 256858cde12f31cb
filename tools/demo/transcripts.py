"""Reads the `console` blocks of a Markdown page, and compares the output they show with real output."""

import re
from dataclasses import dataclass

#: A line of shown output that stands for any number of omitted lines.
ELLIPSIS = "..."

#: Text that differs between runs, by placeholder.
_VARIABLE = {
    "TIME": r"\d{4}-\d\d-\d\dT[\d:.]+Z",
    "DIRECTORY": r"\S*/souverix-demo-\w+",
    "ID": r"\b[0-9a-f]{16,}\b",
    "REVISION": r"(?<=\d-)[0-9a-f]{8}\b",
    "DURATION": r"\b(?:[\d.]+(?:ms|s|m|h|d))+\b",
    "SEQUENCE": r"(?:(?<=-control-)|(?<=/control/)|(?<=/audit/))\d+",
    "EVENTS": r"\b\d+ (?:events?|already known)\b",
    # Nodes finish a script in any order, and report on the disk of the machine that runs them.
    "NODE": r"(?m)^\S+(?= +SUCCEEDED +exit code 0 +DURATION)",
    "USAGE": r'\d+(?=% full)|(?:(?<=used_pct: )|(?<="used_pct": ))\d+',
    "BACKUP": r"created at .* UTC by release .*",
    "RECOVERED": r"(?<= TRUSTED) +\d+",
    "REPLICA": r"\br[12]\b",
}


@dataclass(frozen=True, slots=True)
class Step:
    """A shell command, and the standard output shown below it."""

    command: str
    shown: str = ""

    def matches(self, output: str) -> bool:
        """Returns whether `output` is the shown output, apart from spacing, IDs, times and event counts.

        A step that shows no output matches any.
        """
        pattern = "".join(
            r"(?:.*\n)*" if line == ELLIPSIS else re.escape(f"{line}\n") for line in _normalized(self.shown or ELLIPSIS)
        )
        return bool(re.fullmatch(pattern, "".join(f"{line}\n" for line in _normalized(output))))


def sessions_in(markdown: str) -> list[list[Step]]:
    """Returns the steps of each `console` block. A command starts with "$ ", and a backslash continues it."""
    step = re.compile(r"^\$ ((?:.*\\\n)*.*)\n((?:(?!\$ ).*\n)*)", re.MULTILINE)
    blocks = re.findall(r"^```console\n(.*?)^```", markdown, re.DOTALL | re.MULTILINE)
    return [[Step(command, output.strip()) for command, output in step.findall(block)] for block in blocks]


def _normalized(text: str) -> list[str]:
    for placeholder, pattern in _VARIABLE.items():
        text = re.sub(pattern, placeholder, text)
    return [" ".join(line.split()) for line in text.splitlines() if line.strip()]
