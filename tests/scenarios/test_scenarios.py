"""Each scenario must produce the output recorded in its file.

After an intended change of behaviour, run `pytest tests/scenarios --rewrite` to update the files.
"""

from pathlib import Path

import pytest

from tests.scenarios.commands import Commands

SCENARIOS = sorted(Path(__file__).parent.glob("*.txt"))


def run_scenario(text: str) -> str:
    """Returns a scenario with its current output.

    A paragraph that starts with a lowercase letter contains commands. Their output follows a line of dashes.
    """
    commands = Commands()
    paragraphs = text.strip().split("\n\n")
    for number, paragraph in enumerate(paragraphs):
        if paragraph[0].islower():
            script = paragraph.partition("\n----")[0]
            paragraphs[number] = f"{script}\n----\n{commands.run(script)}".rstrip()
    return "\n\n".join(paragraphs) + "\n"


@pytest.mark.parametrize("path", SCENARIOS, ids=lambda path: path.stem)
def test_scenario(path: Path, request: pytest.FixtureRequest) -> None:
    text = path.read_text()
    now = run_scenario(text)
    if request.config.getoption("--rewrite"):
        path.write_text(now)
    else:
        assert now == text, "if this change is meant: pytest tests/scenarios --rewrite"
