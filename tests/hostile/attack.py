"""Sends thousands of corrupt and forged bundles, batches, SBOMs, envelopes, certificates, node streams and tokens.

Each case is either handcrafted or a seeded random mutation of valid input. No case may crash the receiver, be accepted,
or have an effect: the receiver's state is compared after every case. Input that is equivalent to the original, for
example because only unsigned bytes differ, is counted separately.

The result is the number of cases per second. The baseline is the rate for valid input.
"""

import random
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple, Protocol

from tests.hostile.batches import batches
from tests.hostile.bundles import bundles
from tests.hostile.documents import certificates, chains, envelopes, requests, sboms
from tests.hostile.mutations import mutate
from tests.hostile.newcomers import newcomers
from tests.hostile.streams import buffered_reports, returning_nodes
from tests.hostile.tokens import peoples_tokens
from tools.benchmarks.report import build_report, print_progress, rounded

SEED = 20_260_101

#: Result of a target for accepted input.
ACCEPTED = "ACCEPTED"

#: The result for input that is equivalent to the original.
IDENTICAL = "identical"

#: The number of valid inputs sent first, to measure the baseline and to detect a target that rejects everything.
GENUINE = 20

#: Maximum increase of the receiver's memory in MiB, for records of rejected input and memory that the allocator keeps.
MAX_GROWTH_MIB = 64


class Target(Protocol):
    """A receiver of hostile input."""

    @property
    def originals(self) -> Sequence[bytes]:
        """Returns valid inputs."""

    def crafted(self) -> Iterator[bytes]:
        """Returns handcrafted forgeries."""

    def is_same(self, data: bytes, original: bytes) -> bool:
        """Returns whether the data is equivalent to the original, without using the target's own code."""

    def take(self, data: bytes) -> str:
        """Sends the data. Returns the rejection reason, or `ACCEPTED`. Any exception counts as a crash."""

    def is_genuine(self, original: bytes) -> bool:
        """Returns whether valid input is accepted, without changing the state."""

    def state(self) -> object:
        """Returns the state that must not change."""

    def resident_mib(self) -> int:
        """Returns the memory of the receiving process in MiB."""


class Kind(NamedTuple):
    """One kind of hostile input: how its target is created in a directory, and the number of cases."""

    target: Callable[[Path], AbstractContextManager[Target]]
    cases: int


KINDS: Mapping[str, Kind] = {
    "bundle": Kind(bundles, 2_000),
    "batch": Kind(batches, 2_500),
    "sbom": Kind(sboms, 1_500),
    "envelope": Kind(envelopes, 2_000),
    "certificate": Kind(certificates, 1_500),
    "chain": Kind(chains, 1_000),
    "request": Kind(requests, 1_000),
    "link": Kind(returning_nodes, 2_000),
    "buffered_reports": Kind(buffered_reports, 800),
    "token": Kind(peoples_tokens, 1_000),
    "enrollment": Kind(newcomers, 1_200),
}


class AttackSucceeded(AssertionError):
    """A hostile input harmed its target. The message names the case and the file that holds its bytes."""


@dataclass(slots=True)
class AttackReport:
    """The results of one kind."""

    outcomes: Counter[str] = field(default_factory=Counter)
    took_s: float = 0.0
    genuine_s: float = 0.0
    before_mib: int = 0
    after_mib: int = 0

    @property
    def cases(self) -> int:
        """The total number of cases, including those equivalent to the original."""
        return self.outcomes.total()


def run(seed: int = SEED, share: float = 1.0) -> dict[str, Any]:
    """Runs all kinds, or a `share` of their cases. Raises `AttackSucceeded`."""
    print_progress(f"hostile: seed {seed}")
    reports: dict[str, AttackReport] = {}
    for name, kind in KINDS.items():
        count = max(1, round(kind.cases * share))
        with tempfile.TemporaryDirectory(prefix="souverix-hostile-") as path, kind.target(Path(path)) as target:
            reports[name] = attack(name, target, seed, count)
        print_progress(f"hostile: {name}: {dict(reports[name].outcomes.most_common())}")
    took_s = sum(result.took_s for result in reports.values())
    genuine_s = sum(result.genuine_s * result.cases for result in reports.values())
    cases = sum(result.cases for result in reports.values())
    return build_report(
        "hostile",
        "cases/s",
        [cases / took_s],
        {"genuine": [cases / genuine_s]},
        seed=seed,
        cases=cases,
        outcomes={name: dict(sorted(result.outcomes.items())) for name, result in reports.items()},
        memory_mib={name: [result.before_mib, result.after_mib] for name, result in reports.items()},
        seconds={name: rounded(result.took_s) for name, result in reports.items()},
    )


def attack(name: str, target: Target, seed: int, count: int) -> AttackReport:
    """Sends `count` cases to a target, the handcrafted ones first. Raises `AttackSucceeded`."""
    attacked = AttackReport(genuine_s=_time_valid_input(name, target))
    before, attacked.before_mib = target.state(), target.resident_mib()
    for number, data in enumerate(_cases(f"{seed}/{name}", target, count)):
        if any(target.is_same(data, original) for original in target.originals):
            attacked.outcomes[IDENTICAL] += 1
            continue
        began_s = time.perf_counter()
        with _reporting_failures(name, seed, number, data):
            outcome = target.take(data)
            attacked.took_s += time.perf_counter() - began_s
            if outcome == ACCEPTED:
                raise AssertionError("it was taken for genuine")
            if target.state() != before:
                raise AssertionError(f"it was refused as {outcome} and had an effect all the same")
        attacked.outcomes[outcome] += 1
    attacked.after_mib = target.resident_mib()
    if attacked.after_mib - attacked.before_mib > MAX_GROWTH_MIB:
        raise AttackSucceeded(
            f"{name}, seed {seed}: memory grew from {attacked.before_mib} to {attacked.after_mib} MiB"
        )
    return attacked


def _time_valid_input(name: str, target: Target) -> float:
    """Returns the processing time of a valid input in seconds. Raises `AttackSucceeded` if it is rejected."""
    began_s = time.perf_counter()
    for number in range(GENUINE):
        if not target.is_genuine(target.originals[number % len(target.originals)]):
            raise AttackSucceeded(f"{name}: a genuine one is refused")
    return (time.perf_counter() - began_s) / GENUINE


def _cases(seed: str, target: Target, count: int) -> Iterator[bytes]:
    crafted = list(target.crafted())
    yield from crafted
    rng = random.Random(seed)
    for _ in range(count - len(crafted)):
        yield mutate(rng, rng.choice(target.originals), target.originals)


@contextmanager
def _reporting_failures(name: str, seed: int, number: int, data: bytes) -> Iterator[None]:
    """Saves the input of a successful attack, and raises `AttackSucceeded`."""
    try:
        yield
    except Exception as error:  # Any exception counts as a crash.
        with tempfile.NamedTemporaryFile(prefix=f"hostile-{name}-", delete=False) as kept:
            kept.write(data)
        raise AttackSucceeded(
            f"{name}, seed {seed}, case {number} ({type(error).__name__}: {error}); its bytes are in {kept.name}"
        ) from error
