"""Tests merging of inherited attestation policies. A subdomain can only add requirements."""

import itertools
import random
from typing import Any

from google.protobuf.duration_pb2 import Duration

from controller.fleet.attestation.baseline import Baseline
from controller.fleet.attestation.policy import DEFAULT_INTERVAL_MS, appraise, resolve_attestation_policy
from controller.fleet.attestation.states import AttestationEvidence
from federation.events.aspects import ATTESTATION_POLICY
from souverix.v1 import attestation_pb2
from tests.support.fakes.memory_controller import ROOT, MemoryController, root_controller
from tests.unit.controller.fleet.attestation.attestations import KEY, build_statement, register_value

Spec = attestation_pb2.AttestationPolicySpec
ATTENTION = attestation_pb2.FAILURE_ACTION_ATTENTION
QUARANTINE = attestation_pb2.FAILURE_ACTION_QUARANTINE
NOTHING = attestation_pb2.FAILURE_ACTION_NOTHING


def tree() -> MemoryController:
    """The root with region-a below it."""
    root = root_controller()
    root.declare("region-a", ROOT, MemoryController("region-a-control", "region-a", root.root_signer))
    return root


def declare(root: MemoryController, domain: str, spec: Spec) -> None:
    root.submit(
        lambda proposal: proposal.write(domain, f"domains/{domain}", ATTESTATION_POLICY, spec, principal="user:test")
    )


def rule(register: str, *allowed: int) -> Any:
    return attestation_pb2.RegisterRule(register=register, allowed=map(register_value, allowed))


def test_nothing_is_required_without_a_policy() -> None:
    expected = resolve_attestation_policy(tree().state, "region-a")
    assert not expected.has_expectations
    assert (expected.interval_ms, expected.max_age_ms) == (DEFAULT_INTERVAL_MS, 3 * DEFAULT_INTERVAL_MS)
    assert expected.on_failure == ATTENTION


def test_a_policy_with_an_unknown_field_verifies_no_node() -> None:
    root = tree()
    declare(root, ROOT, Spec.FromString(b"\xf8\x7c\x01"))
    expected = resolve_attestation_policy(root.state, "region-a")
    assert expected.has_expectations
    assert appraise(build_statement(), expected, Baseline()).evidence is AttestationEvidence.SILENT


def test_policies_combine_and_the_strictest_setting_wins() -> None:
    root = tree()
    declare(
        root,
        ROOT,
        Spec(
            rules=[rule("kernel", 1, 2)],
            pinned_registers=["agent.program"],
            interval=Duration(seconds=600),
            on_failure=QUARANTINE,
        ),
    )
    declare(
        root,
        "region-a",
        Spec(
            rules=[rule("kernel", 2, 3)],
            pinned_registers=["files"],
            interval=Duration(seconds=3600),
            max_age=Duration(seconds=900),
            on_failure=NOTHING,
        ),
    )
    above, below = resolve_attestation_policy(root.state, ROOT), resolve_attestation_policy(root.state, "region-a")
    assert above.pinned == {"agent.program"}
    assert below.pinned == {"agent.program", "files"}
    assert (below.on_failure, below.max_age_ms) == (QUARANTINE, 900_000)
    # Twice per verification's validity period.
    assert below.interval_ms == 450_000
    for number in range(1, 5):
        verdict = appraise(
            build_statement(KEY, **{"kernel": number, "agent.program": 1, "files": 1}), below, Baseline()
        )
        assert (verdict.evidence is AttestationEvidence.HOLDS) == (number == 2)


def test_statement_that_passes_in_a_child_never_fails_in_its_parent() -> None:
    rng = random.Random(5)
    registers = ("a", "b", "c")
    for _ in range(60):
        root = tree()
        for domain in (ROOT, "region-a"):
            rules = [
                rule(register, *rng.sample(range(4), rng.randrange(1, 4)))
                for register in registers
                if rng.random() < 0.5
            ]
            pinned = [register for register in registers if rng.random() < 0.5]
            declare(root, domain, Spec(rules=rules, pinned_registers=pinned))
        above, below = (
            resolve_attestation_policy(root.state, ROOT),
            resolve_attestation_policy(root.state, "region-a"),
        )
        baseline = Baseline({register: register_value(1) for register in registers}, KEY)
        for measured in itertools.product(range(4), repeat=3):
            statement = build_statement(KEY, **dict(zip(registers, measured, strict=True)))
            if appraise(statement, below, baseline).evidence is AttestationEvidence.HOLDS:
                assert appraise(statement, above, baseline).evidence is not AttestationEvidence.CONTRADICTS
