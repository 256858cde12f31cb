"""mypy checks uses of the generated aspects."""

import re
import subprocess
import sys
from pathlib import Path

import hatch_build

REPOSITORY = Path(hatch_build.__file__).parent


#: Each line with a comment has a mistake, for which mypy must give that code.
MISTAKES = """
from federation.events import aspects
from federation.events.aspects import ACTUAL_STATE
from federation.events.identifiers import Key
from federation.writes.proposal import Proposal
from souverix.v1.node_pb2 import ActualState, NodeSpec

def use(proposal: Proposal) -> None:
    key = Key("d", "nodes/n", ACTUAL_STATE)
    Key("d", "nodes/n", aspects.ACTUAL_STAT)  # attr-defined
    Key("d", "nodes/n", "actual_stat")  # arg-type
    key.require(proposal).reported_version
    key.require(proposal).reported_versoin  # attr-defined
    ACTUAL_STATE.require(proposal, "d", "nodes/n").reported_versoin  # attr-defined
    ACTUAL_STATE.read(proposal, "d", "nodes/n").reported_version  # union-attr
    proposal.siblings(key)[0].body().reported_versoin  # attr-defined
    proposal.write(*key, ActualState(), principal="p")
    proposal.write(*key, NodeSpec(), principal="p")  # misc
    proposal.write("d", "nodes/n", "actual_state", ActualState(), principal="p")  # arg-type
"""


def test_a_misspelt_aspect_or_field_fails_mypy() -> None:
    command = [sys.executable, "-m", "mypy", "-c", MISTAKES]
    output = subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True, check=False)
    found = re.findall(r"^<string>:(\d+): error: .*\[([a-z-]+)\]$", output.stdout, re.MULTILINE)
    assert found == [
        (str(number), line.partition("  # ")[2])
        for number, line in enumerate(MISTAKES.splitlines(), 1)
        if "  # " in line
    ]
