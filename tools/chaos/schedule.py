"""The topology of a chaos run, and the faults that a seed selects for it."""

import random
from collections.abc import Iterator
from dataclasses import dataclass

from tools.chaos.history import FaultKind

ROOT, REGION, ZONE = DOMAINS = ("global", "region", "zone")
#: An air-gapped child of the region.
SITE = "site"
#: The node of each domain.
NODES = {domain: f"{domain}-node" for domain in DOMAINS}

#: Roles among the region's replicas. They are resolved to a process when a step starts.
LEADER, STANDBY = "leader", "standby"
#: The members of the region's etcd cluster, and the target that stands for all of them.
ETCD_MEMBERS = tuple(f"{REGION}-m{number}/etcd" for number in (1, 2, 3))
ETCD = f"{REGION}/etcd"
AGENTS = tuple(f"agent/{node}" for node in NODES.values())
PROCESSES = (LEADER, STANDBY, ETCD, *ETCD_MEMBERS, f"{ROOT}/r1", f"{ZONE}/r1", *AGENTS)
#: A link is named after the side that dials: a replica its etcd, a child its parent, or an agent its controller.
#: The partition of an etcd member separates it from the replicas, but not from the other members.
LINKS = (LEADER, STANDBY, REGION, ZONE, *AGENTS, *ETCD_MEMBERS)


@dataclass(frozen=True, slots=True)
class Fault:
    """A fault of one of `PROCESSES`, or a partition of one of `LINKS`."""

    kind: FaultKind
    target: str


@dataclass(frozen=True, slots=True)
class Step:
    """Faults that are active at the same time."""

    faults: tuple[Fault, ...]
    duration_s: float
    #: How partitions treat traffic: "reset", "stall" or "drop replies".
    partition_mode: str
    #: Whether the faults also last until another replica has become the leader.
    awaits_failover: bool = False


#: The number of steps after which every kind of fault has occurred.
OPENING_STEPS = 3


def steps(seed: int) -> Iterator[Step]:
    """Yields the endless schedule of a seed. After the opening, every fault occurs once before any is repeated."""
    rng = random.Random(seed)

    def step(*faults: Fault, awaits_failover: bool = False) -> Step:
        mode = rng.choice(("reset", "stall", "drop replies"))
        return Step(faults, rng.uniform(2, 12), mode, awaits_failover)

    opening = zip(
        rng.sample(list(FaultKind), OPENING_STEPS),
        (
            Fault(FaultKind.KILL, rng.choice(AGENTS)),
            Fault(FaultKind.PARTITION, ZONE),
            Fault(FaultKind.PAUSE, f"{ROOT}/r1"),
        ),
        map(Fault, rng.sample(list(FaultKind), OPENING_STEPS), ETCD_MEMBERS, strict=False),
        strict=True,
    )
    for kind, other, member_fault in opening:
        yield step(Fault(kind, LEADER), other, member_fault, awaits_failover=True)

    faults = [
        Fault(kind, target) for kind in FaultKind for target in (LINKS if kind is FaultKind.PARTITION else PROCESSES)
    ]
    while True:
        deck = rng.sample(faults, len(faults))
        while deck:
            hand = [deck.pop()]
            if deck and not {*expand(deck[-1].target)} & {*expand(hand[0].target)}:
                hand.append(deck.pop())
            yield step(*hand)


def expand(target: str) -> tuple[str, ...]:
    """Returns the individual targets that a fault's target stands for."""
    return ETCD_MEMBERS if target == ETCD else (target,)


def restored_domain(seed: int) -> str:
    """Returns the parent that is restored twice: the root for odd seeds, and the region for even ones."""
    return ROOT if seed % 2 else REGION
