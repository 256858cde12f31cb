"""Checks the protobuf schema against the previous release, by the rules in "Change the API" (docs/develop/code.md).

The baseline is the last commit that changed `proto/BASELINE`. Unlike a recorded hash, this survives a rebase.
"""

import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from google.protobuf.descriptor_pb2 import FileDescriptorSet
from google.protobuf.descriptor_pool import DescriptorPool

from federation.events.features import get_declared_level
from federation.rules.acceptance import GRANTING_ASPECTS
from federation.state.state import ACCUMULATING_ASPECTS
from federation.writes.proposal import CLOSING_ASPECTS
from souverix.internal.v1.event_pb2 import Event
from souverix.version import FEATURE_LEVEL

ROOT = Path(__file__).resolve().parent.parent
BASELINE = "proto/BASELINE"

#: Event types that the core reads but that never invalidate an event. Adding them is compatible, because an older
#: controller merges the same values and acts on the records after it is upgraded.
VOIDING_NOTHING = frozenset({"retirement", "domain_move"})

#: Event types that affect the validity or rank of other events. A controller that does not know one would diverge.
DECIDING = (GRANTING_ASPECTS | CLOSING_ASPECTS | ACCUMULATING_ASPECTS | {"genesis", "existence"}) - VOIDING_NOTHING

#: The `DECIDING` event types that this release reads, and that only the next release may write.
ONLY_READ: frozenset[str] = frozenset()


def _git(*arguments: str) -> bytes:
    return subprocess.run(["git", *arguments], cwd=ROOT, stdout=subprocess.PIPE, check=True).stdout


def _read_feature_level(commit: str) -> int:
    (level,) = re.findall(rb"^FEATURE_LEVEL = (\d+)", _git("show", f"{commit}:souverix/version.py"), re.MULTILINE)
    return int(level)


def find_unmarked_additions(baseline: FileDescriptorSet, level: int) -> Iterator[str]:
    """Yields the fields and enum values that events have gained since `baseline`, and that do not declare `level`."""
    pool: Any = DescriptorPool()
    for file in baseline.file:
        pool.Add(file)
    pending: list[tuple[Any, Any]] = [(pool.FindMessageTypeByName(Event.DESCRIPTOR.full_name), Event.DESCRIPTOR)]
    visited = set()
    while pending:
        old, new = pending.pop()
        if old is None or new is None or new in visited:
            continue
        visited.add(new)
        is_message = hasattr(new, "fields")
        old_elements = old.fields_by_number if is_message else old.values_by_number
        for element in new.fields if is_message else new.values:
            previous = old_elements.get(element.number)
            if previous is None and get_declared_level(element) != level:
                yield f"{new.name}.{element.name}"
            elif previous is not None and is_message:
                pending += [(previous.message_type, element.message_type), (previous.enum_type, element.enum_type)]


def main() -> int:
    """Compares the contract with the baseline. Returns 0 if it is compatible. Raises `CalledProcessError`."""
    if not (ROOT / BASELINE).exists():
        print(f"buf breaking: {BASELINE} is missing; restore it")
        return 1
    if _git("status", "--porcelain", "--", BASELINE):
        print(f"buf breaking: skipped, the uncommitted change of {BASELINE} moves the baseline")
        return 0
    commit, *parents = _git("log", "-1", "--format=%h %p", "--", BASELINE).decode().split()
    if not parents and _git("rev-parse", "--is-shallow-repository").strip() == b"true":
        print("buf breaking: this clone is shallow, so its oldest commit stands in for the baseline")
    archive = _git("archive", "--format=tar", commit, "proto", "buf.yaml")
    with tempfile.TemporaryDirectory() as baseline:
        subprocess.run(["tar", "-x", "-C", baseline], input=archive, check=True)
        buf = subprocess.run(["buf", "breaking", "--against", baseline], cwd=ROOT, check=False)
        known = Path(baseline, "proto/souverix/internal/v1/event.proto").read_text()
        image = subprocess.check_output(["buf", "build", "--as-file-descriptor-set", "-o", "-", baseline])
    schema, next_level = FileDescriptorSet.FromString(image), _read_feature_level(commit) + 1
    # An addition must match both levels, so none passes until FEATURE_LEVEL has been incremented.
    if unmarked := {name for level in (next_level, FEATURE_LEVEL) for name in find_unmarked_additions(schema, level)}:
        print(
            f"{', '.join(sorted(unmarked))}: additions since the baseline must declare feature level {next_level}, "
            f"and FEATURE_LEVEL in souverix/version.py must be {next_level}"
        )
        return 1
    early = sorted(name for name in DECIDING - ONLY_READ if f" {name} = " not in known)
    if early:
        print(
            f"{', '.join(early)}: the baseline does not know these event types, which affect other events. Read "
            "them in this release, name them in ONLY_READ, and write them in the next one"
        )
        return 1
    if buf.returncode == 0:
        print(f"buf breaking: nothing is broken since {commit}")
    return buf.returncode


if __name__ == "__main__":
    sys.exit(main())
