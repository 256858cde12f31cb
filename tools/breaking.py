"""Checks that the protobuf contract can still read and write what the released one does, and that the released one has
all facts that decide about other events (docs/develop/change-the-contract.md).

`proto/RELEASED` names the commit of the released contract. Move it at a release only:
`git rev-parse HEAD > proto/RELEASED`.
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
from pathlib import Path

from federation.rules.acceptance import GRANTING_ASPECTS
from federation.state.state import ACCUMULATING_ASPECTS
from federation.writes.proposal import CLOSING_ASPECTS

ROOT = Path(__file__).resolve().parent.parent

#: Facts that the core reads, but that make no event invalid (decision 123). A controller that does not know them
#: merges the same values, and acts on them after its upgrade.
VOIDING_NOTHING = frozenset({"retirement", "domain_move"})

#: Facts that decide whether other events count, and for how much. If one controller does not know them, its state
#: differs from that of the others.
DECIDING = (
    GRANTING_ASPECTS | CLOSING_ASPECTS | ACCUMULATING_ASPECTS | {"genesis", "existence"}
) - VOIDING_NOTHING

#: Those of them that this release reads, but does not write yet. After it is released, they can be written.
ONLY_READ: frozenset[str] = frozenset()


def is_shallow() -> bool:
    """Returns whether this clone lacks a part of the history."""
    done = subprocess.run(
        ["git", "rev-parse", "--is-shallow-repository"], cwd=ROOT, capture_output=True, check=False
    )
    return done.stdout.strip() == b"true"


def main() -> int:
    """Compares the contract with the released one. Returns buf's exit code, or 1 if the released one is missing."""
    commit = (ROOT / "proto" / "RELEASED").read_text().strip()
    archive = subprocess.run(
        ["git", "archive", "--format=tar", commit, "proto", "buf.yaml"],
        cwd=ROOT,
        capture_output=True,
        check=False,
    )
    if archive.returncode != 0 and is_shallow():
        print(f"buf breaking: skipped, this clone is shallow and does not have {commit}")
        return 0
    if archive.returncode != 0:
        print(
            f"buf breaking: there is no commit {commit}, which proto/RELEASED names; "
            "write the commit of the last release there"
        )
        return 1
    with tempfile.TemporaryDirectory() as released:
        subprocess.run(["tar", "-x", "-C", released], input=archive.stdout, check=True)
        buf = subprocess.run(["buf", "breaking", "--against", released], cwd=ROOT, check=False)
        known = Path(released, "proto/souverix/internal/v1/event.proto").read_text()
    early = sorted(each for each in DECIDING - ONLY_READ if f" {each} = " not in known)
    if early:
        print(
            f"{', '.join(early)}: the last release does not know these facts, which decide about other events. Read "
            "them in this release, name them in ONLY_READ, and write them in the next one"
        )
        return 1
    if buf.returncode == 0:
        print(f"buf breaking: nothing is broken since {commit}")
    return buf.returncode


if __name__ == "__main__":
    sys.exit(main())
