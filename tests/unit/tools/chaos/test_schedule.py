"""The fault schedule of a chaos run."""

from itertools import islice

from tools.chaos.history import FaultKind
from tools.chaos.schedule import LEADER, OPENING_STEPS, Fault, steps


def test_the_seed_determines_the_schedule() -> None:
    first, again, other = (list(islice(steps(seed), 50)) for seed in (1, 1, 2))
    assert first == again != other


def test_initial_phase_injects_every_fault_type_into_the_leader() -> None:
    for seed in range(20):
        faults = {fault for step in islice(steps(seed), OPENING_STEPS) for fault in step.faults}
        assert faults >= {Fault(kind, LEADER) for kind in FaultKind}


def test_simultaneous_faults_have_different_targets() -> None:
    for step in islice(steps(1), 500):
        assert len({fault.target for fault in step.faults}) == len(step.faults)
