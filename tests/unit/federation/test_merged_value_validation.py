"""The limits that a merge of valid values can break."""

from datetime import timedelta

import pytest
from google.protobuf.message import Message

from federation.events import aspects
from federation.events.identifiers import Aspect
from federation.fields.validation import Violation, find_violation
from souverix.v1.access_pb2 import RoleBindingSpec
from souverix.v1.artifact_pb2 import SIGNER_USE_PAYLOAD, SupplyPolicySpec, TrustedSigner
from souverix.v1.attestation_pb2 import AttestationPolicySpec
from souverix.v1.domain_pb2 import ChangeFreeze, DomainSpec, RedundancyGroups
from souverix.v1.node_pb2 import ComponentSpec, DesiredState, NodeSpec
from souverix.v1.policy_pb2 import PolicySpec


def names(prefix: str, count: int) -> list[str]:
    return [f"{prefix}{number}" for number in range(count)]


def labels(prefix: str, count: int) -> dict[str, str]:
    return dict.fromkeys(names(prefix, count), "x")


def components(prefix: str, count: int, text: str = "") -> dict[str, ComponentSpec]:
    return dict.fromkeys(names(prefix, count), ComponentSpec(configuration={"text": text}))


def freezes(prefix: str, count: int) -> list[ChangeFreeze]:
    return [ChangeFreeze(reason=reason, end_time={"seconds": 1}) for reason in names(prefix, count)]


def signer(public_key_pem: str) -> TrustedSigner:
    return TrustedSigner(name="ci", public_key_pem=public_key_pem, uses=[SIGNER_USE_PAYLOAD])


@pytest.mark.parametrize(
    ("aspect", "build", "path", "message"),
    [
        (aspects.NODE_SPEC, lambda side: NodeSpec(labels=labels(side, 40)), ("labels",), "more than 64 labels"),
        (aspects.NODE_SPEC, lambda side: NodeSpec(tags=names(side, 40)), ("tags",), "more than 64 tags"),
        (aspects.POLICY, lambda side: PolicySpec(labels=labels(side, 40)), ("labels",), "more than 64 labels"),
        (aspects.POLICY, lambda side: PolicySpec(components=components(side, 9)), ("components",), "more than 16"),
        (aspects.DESIRED_STATE, lambda side: DesiredState(components=components(side, 1, "x" * 40_000)), (), "large"),
        (aspects.DOMAIN_SPEC, lambda side: DomainSpec(freezes=freezes(side, 40)), ("freezes",), "more than 64"),
        (aspects.ROLE_BINDING, lambda side: RoleBindingSpec(members=names(side, 200)), ("members",), "256 members"),
        (aspects.SUPPLY_POLICY, lambda side: SupplyPolicySpec(signers=[signer(side)]), ("signers",), "unique"),
        (
            aspects.ATTESTATION_POLICY,
            lambda side: AttestationPolicySpec(pinned_registers=names(side, 20)),
            ("pinned_registers",),
            "at most 32 registers",
        ),
    ],
)
def test_additions_of_two_sides_exceed_a_limit(aspect: Aspect, build, path: tuple[str, ...], message: str) -> None:
    sides: list[Message] = [build("a"), build("b")]
    merged = build("a")
    merged.MergeFrom(sides[1])

    violation = find_violation(aspect, merged, sides)

    assert violation is not None
    assert violation.path == path
    assert message in violation.message
    assert find_violation(aspect, sides[0], []) is None


def test_fields_that_depend_on_each_other_are_named_together() -> None:
    groups = [RedundancyGroups(max_unavailable=2), RedundancyGroups(label="pair", max_unavailable=2), None]
    merged, *sides = (DomainSpec(redundancy_groups=value) for value in groups)
    assert find_violation(aspects.DOMAIN_SPEC, merged, sides) == Violation(
        ("redundancy_groups",), "spec.redundancy_groups.label is required if max_unavailable is set"
    )

    slow, strict = AttestationPolicySpec(interval=timedelta(hours=5)), AttestationPolicySpec(max_age=timedelta(hours=3))
    both = AttestationPolicySpec(interval=slow.interval, max_age=strict.max_age)
    violation = find_violation(aspects.ATTESTATION_POLICY, both, [slow, strict])
    assert violation is not None
    assert (violation.path, "twice the interval" in violation.message) == ((), True)


@pytest.mark.parametrize(("emptied", "path"), [(["sip"], ("components", "sip")), (["dns", "sip"], ("components",))])
def test_path_covers_every_empty_component(emptied: list[str], path: tuple[str, ...]) -> None:
    specs = [ComponentSpec(), ComponentSpec(target_version="1.0"), ComponentSpec(updater="systemd")]
    merged, *sides = (DesiredState(components=dict.fromkeys(emptied, spec)) for spec in specs)

    violation = find_violation(aspects.DESIRED_STATE, merged, sides)

    assert violation is not None
    assert violation.path == path
    assert all(f"components.{name} is empty" in violation.message for name in emptied)


def test_fault_of_one_side_neither_counts_nor_hides_a_violation() -> None:
    unreadable = ChangeFreeze(reason="out of range", end_time={"seconds": 2**60})
    faulty_side = DomainSpec(display_name="x" * 2000, freezes=[unreadable, *freezes("a", 40)])
    for added_count, expected_path in ((1, None), (40, ("freezes",))):
        other_side = DomainSpec(freezes=freezes("b", added_count))
        merged = DomainSpec(display_name=faulty_side.display_name, freezes=[*other_side.freezes, *faulty_side.freezes])

        violation = find_violation(aspects.DOMAIN_SPEC, merged, [faulty_side, other_side])

        assert (violation and violation.path) == expected_path


def test_binding_without_members_or_role_is_valid() -> None:
    sides = [RoleBindingSpec(role="ROLE_VIEWER", members=[member]) for member in ("user:alice", "user:bob")]

    assert find_violation(aspects.ROLE_BINDING, RoleBindingSpec(), sides) is None


@pytest.mark.parametrize(
    ("merged", "sides", "is_violation"),
    [
        ([], [["eu"], ["sip"]], True),
        (["edge"], [["edge", "eu"], ["edge", "sip"]], True),
        ([], [[], ["eu", "sip"]], False),
        (["eu", "sip"], [["eu"], ["sip"]], False),
        (["us", "dns"], [["us", "sip"], ["eu", "dns"]], False),
    ],
)
def test_policy_must_not_select_more_nodes_than_every_side(
    merged: list[str], sides: list[list[str]], *, is_violation: bool
) -> None:
    violation = find_violation(aspects.POLICY, PolicySpec(tags=merged), [PolicySpec(tags=tags) for tags in sides])

    assert (violation and violation.path) == (("tags",) if is_violation else None)
