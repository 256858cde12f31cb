from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from controller.fleet.configuration_drift import compute_configuration_hash
from controller.fleet.twin.drift import MAX_DETAILS
from federation.events.aspects import ACTUAL_STATE
from federation.events.clock import hlc_to_ms
from federation.events.identifiers import Key
from souverix.v1 import drift_pb2, node_pb2
from tests.support.builders.components import running_app
from tests.support.fakes.memory_controller import ROOT, MemoryController, root_controller
from tests.unit.controller.fleet.twin.drift_steps import (
    DRIFTING,
    HIGH,
    IN_SPEC,
    MEDIUM,
    NODE,
    UNKNOWN,
    ZONE,
    add_node,
    agent_component,
    build_waiver,
    compute_drift,
    drift_message,
    peer_limit,
    put_policy,
    tree_with_node,
    waive,
    write_override,
    write_report,
)


@pytest.fixture
def tree() -> MemoryController:
    return tree_with_node()


def test_node_that_never_reported_has_unknown_drift(tree: MemoryController) -> None:
    found = drift_message(tree)
    assert found.state == UNKNOWN
    assert not found.HasField("stale_by")
    assert not found.HasField("last_sync_time")
    write_override(tree, {"a": 1}, target_version="1.0.0")
    put_policy(tree, ROOT, version="policy-v1")
    found = drift_message(tree)
    assert (found.state, found.score, found.drifting_object_count) == (UNKNOWN, 0, 0)
    assert list(found.unknown_fields) == [
        "components.app.target_version",
        "components.app.configuration",
        "policy_version",
    ]


def test_node_without_desired_state_is_in_spec_once_it_reports(tree: MemoryController) -> None:
    write_report(tree, {"any": "thing"}, reported_version="0.1")
    assert drift_message(tree).state == IN_SPEC


def test_a_version_that_is_not_reported_is_unknown(tree: MemoryController) -> None:
    write_override(tree, target_version="1.0.0")
    write_report(tree)
    found = drift_message(tree)
    assert (found.state, list(found.unknown_fields)) == (UNKNOWN, ["components.app.target_version"])


def test_version_drift_reports_component_severity_and_impact(tree: MemoryController) -> None:
    write_override(tree, target_version="1.4.7")
    write_report(tree, reported_version="1.4.6")
    found = drift_message(tree)
    assert list(found.version_drifts) == [
        drift_pb2.VersionDrift(
            component="app", desired="1.4.7", actual="1.4.6", severity=MEDIUM, impact="missing_security_patch"
        )
    ]
    assert (found.state, found.severity, found.drifting_object_count) == (DRIFTING, MEDIUM, 1)
    assert found.score == 2.0


def test_configuration_drift_is_reported_per_field(tree: MemoryController) -> None:
    write_override(tree, {"stir": {"enforcement_mode": "hard"}, "rate_limit": {"max_cps": 2000}, "x": 1})
    write_report(tree, {"stir": {"enforcement_mode": "soft"}, "rate_limit": {"max_cps": 1500}, "x": "1"})
    found = drift_message(tree, later_ms=15 * 60_000)
    assert found.config_drift.objects == 2
    assert [(d.field, d.desired.string_value or d.desired.number_value) for d in found.config_drift.details] == [
        ("rate_limit.max_cps", 2000.0),
        ("stir.enforcement_mode", "hard"),
    ]
    assert found.config_drift.stale_by.seconds == 15 * 60
    assert found.stale_by.seconds == 15 * 60
    assert found.score == 4.0


def test_unapplied_configuration_reports_each_field_as_missing(tree: MemoryController) -> None:
    write_override(tree, {"a": 1, "b": 2})
    write_report(tree, stores_documents=True)
    found = drift_message(tree)
    assert [d.field for d in found.config_drift.details] == ["a", "b"]
    assert not found.config_drift.details[0].HasField("actual")


def test_details_are_limited_but_counts_are_complete(tree: MemoryController) -> None:
    write_override(tree, {f"f{number:04}": number for number in range(MAX_DETAILS + 20)})
    write_report(tree, {})
    found = drift_message(tree)
    assert found.config_drift.objects == found.drifting_object_count == MAX_DETAILS + 20
    assert len(found.config_drift.details) == MAX_DETAILS


def test_drift_is_measured_against_the_inherited_effective_state(tree: MemoryController) -> None:
    put_policy(tree, ROOT, target_version="1.0.0")
    put_policy(tree, "region-a", target_version="2.0.0", config={"a": 1})
    write_report(tree, {"a": 1}, reported_version="2.0.0")
    assert drift_message(tree).state == IN_SPEC
    put_policy(tree, ROOT, target_version="3.0.0", enforced=True)
    found = drift_message(tree)
    assert found.version_drifts[0].desired == "3.0.0"
    assert found.severity == HIGH


def test_policy_rules_set_defaults_and_severities(tree: MemoryController) -> None:
    rules = drift_pb2.DriftRules(severities={"stir": drift_pb2.DRIFT_SEVERITY_CRITICAL})
    rules.defaults.update({"log": "info"})
    put_policy(tree, ROOT, config={"stir": {"mode": "hard"}, "log": "info"}, drift_rules=rules)
    write_report(tree, {"stir": {"mode": "hard"}})
    assert drift_message(tree).state == IN_SPEC
    write_report(tree, {"stir": {"mode": "soft"}})
    found = drift_message(tree)
    assert found.severity == drift_pb2.DRIFT_SEVERITY_CRITICAL
    assert found.score == 10.0


def test_policy_drift_reports_version_staleness_and_compliance(tree: MemoryController) -> None:
    config = {f"f{number}": number for number in range(19)}
    put_policy(tree, "region-a", config=config, target_version="1.4.7", version="policy-v2.1")
    write_report(tree, config | {"f3": "other"}, reported_version="1.4.7", policy="base", policy_version="policy-v2.0")
    found = drift_message(tree, later_ms=17 * 3_600_000).policy_drift
    assert (found.policy_version, found.actual_version) == ("policy-v2.1", "policy-v2.0")
    assert (found.policy, found.actual_policy) == ("base", "base")
    assert found.compliance_score == 0.95
    assert found.violations == 1
    assert found.stale_by.seconds == 17 * 3600
    assert found.severity == MEDIUM
    assert drift_message(tree).drifting_object_count == 2


def test_node_that_reports_no_policy_is_evaluated_against_the_rules(tree: MemoryController) -> None:
    put_policy(tree, ROOT, version="v2", target_version="1.0.0")
    write_report(tree, reported_version="1.0.0")
    assert drift_message(tree).state == IN_SPEC
    assert not drift_message(tree).HasField("policy_drift")
    write_report(tree, reported_version="0.9.0")
    found = drift_message(tree)
    assert (found.policy_drift.violations, found.policy_drift.compliance_score) == (1, 0.0)
    assert found.drifting_object_count == 1


def test_node_override_is_not_a_policy_rule(tree: MemoryController) -> None:
    put_policy(tree, ROOT, version="v2", target_version="1.0.0")
    write_override(tree, target_version="2.0.0")
    write_report(tree, reported_version="1.0.0")
    found = drift_message(tree)
    assert found.state == DRIFTING
    assert not found.HasField("policy_drift")


def test_wrong_active_policy_is_high_severity(tree: MemoryController) -> None:
    put_policy(tree, ROOT, policy="strict", version="v1")
    write_report(tree, policy="lax", policy_version="v1")
    assert drift_message(tree).severity == HIGH


def test_waived_drift_is_listed_separately_until_the_waiver_expires(tree: MemoryController) -> None:
    write_override(tree, {"a": {"b": 1, "c": 1}}, target_version="1.0.0")
    write_report(tree, {"a": {"b": 2, "c": 2}}, reported_version="0.9.0")
    waive(
        tree, build_waiver(tree, "components.app.configuration.a"), build_waiver(tree, "components.app.target_version")
    )
    found = drift_message(tree)
    assert (found.state, found.score, found.drifting_object_count) == (IN_SPEC, 0, 0)
    assert found.waived_objects == 3
    assert [w.WhichOneof("difference") for w in found.waived] == ["version", "configuration", "configuration"]
    assert found.waived[0].waiver.reason == "test"
    assert drift_message(tree, later_ms=60_000).drifting_object_count == 3


def test_a_waiver_of_one_value_does_not_accept_another(tree: MemoryController) -> None:
    write_override(tree, {"a": 1})
    write_report(tree, {"a": 2})
    only = build_waiver(tree, "components.app.configuration.a")
    only.any_value = False
    only.accepted_value.number_value = 2
    waive(tree, only)
    assert drift_message(tree).state == IN_SPEC
    write_report(tree, {"a": 3})
    assert drift_message(tree).state == DRIFTING


def test_waived_violation_counts_as_compliant(tree: MemoryController) -> None:
    put_policy(tree, ROOT, version="v1", config={"a": 1, "b": 1, "c": 1, "d": 1})
    write_report(tree, {"a": 1, "b": 1, "c": 2, "d": 2})
    waive(tree, build_waiver(tree, "components.app.configuration.c"))
    assert drift_message(tree).policy_drift.compliance_score == 0.75


def test_a_measured_value_outside_of_its_limit_is_drift_from_the_policy(tree: MemoryController) -> None:
    rules = drift_pb2.DriftRules(severities={"measured.gateway": HIGH})
    put_policy(tree, "region-a", "peering", value_limits=[peer_limit(min=2)], drift_rules=rules)
    assert list(drift_message(tree).unknown_fields) == ["measured"]
    write_report(tree, components=[node_pb2.ComponentState(name="gateway", values={"peers": "1"})])
    found = drift_message(tree)
    assert (found.state, found.drifting_object_count, found.score) == (DRIFTING, 1, 5.0)
    policy = found.policy_drift
    assert (policy.violations, policy.compliance_score, policy.severity) == (1, 0.0, HIGH)
    (outside,) = policy.values
    assert outside == drift_pb2.ValueDrift(
        value="gateway.peers", limit="at least 2", actual="1", severity=HIGH, policy="domains/region-a/policies/peering"
    )
    write_report(tree, components=[node_pb2.ComponentState(name="gateway", values={"peers": "2"})])
    assert drift_message(tree).state == IN_SPEC


def test_unreported_value_violates_its_limit(tree: MemoryController) -> None:
    put_policy(tree, ROOT, value_limits=[peer_limit(min=2)])
    write_report(tree)
    (outside,) = drift_message(tree).policy_drift.values
    assert not outside.HasField("actual")
    waive(tree, build_waiver(tree, "measured.gateway.peers"))
    found = drift_message(tree)
    assert (found.state, found.waived_objects) == (IN_SPEC, 1)
    assert found.waived[0].value.value == "gateway.peers"


def test_limit_from_the_nearest_policy_applies(tree: MemoryController) -> None:
    put_policy(tree, ROOT, value_limits=[peer_limit(min=5)])
    put_policy(tree, ZONE, value_limits=[peer_limit(min=1)])
    write_report(tree, components=[node_pb2.ComponentState(name="gateway", values={"peers": "3"})])
    assert drift_message(tree).state == IN_SPEC
    put_policy(tree, ROOT, value_limits=[peer_limit(min=5)], enforced=True)
    assert drift_message(tree).policy_drift.values[0].policy == f"domains/{ROOT}/policies/base"


def test_date_can_exceed_its_limit_without_a_new_report(tree: MemoryController) -> None:
    put_policy(tree, ROOT, value_limits=[peer_limit(min_time_left=timedelta(days=10))])
    end = datetime.fromtimestamp(tree.now_ms / 1000, UTC) + timedelta(days=10, minutes=5)
    values = {"peers": end.isoformat()}
    write_report(tree, components=[node_pb2.ComponentState(name="gateway", values=values)])
    found = compute_drift(tree)
    assert (found.state, found.valid_until_ms) == (IN_SPEC, tree.now_ms + 300_000)
    assert compute_drift(tree, later_ms=299_999).state == IN_SPEC
    (outside,) = drift_message(tree, later_ms=400_000).policy_drift.values
    assert outside.since_time.ToMilliseconds() == found.valid_until_ms


def test_lists_get_counts_without_details(tree: MemoryController) -> None:
    write_override(tree, {"a": 1}, target_version="1.0.0")
    write_report(tree, {"a": 2}, reported_version="0.9.0")
    found = compute_drift(tree).to_message(details=False)
    assert (found.state, found.score, found.drifting_object_count) == (DRIFTING, 7.0, 2)
    assert not found.version_drifts
    assert not found.HasField("config_drift")


def test_drift_age_is_the_report_age(tree: MemoryController) -> None:
    write_report(tree)
    write = tree.state.winner(Key(ZONE, NODE, ACTUAL_STATE))
    assert write is not None
    assert compute_drift(tree).report_ms == hlc_to_ms(write.hlc)
    assert not drift_message(tree, later_ms=-3_600_000).stale_by.ToMilliseconds()


documents = st.dictionaries(
    st.text(st.characters(exclude_categories=["Cs"]), min_size=1, max_size=4),
    st.integers(-5, 5) | st.booleans() | st.text(st.characters(exclude_categories=["Cs"]), max_size=4),
    max_size=4,
)


@given(documents, st.sampled_from(["", "1.2.3", "souverix-1.4.7", "nightly"]))
def test_node_that_reports_its_desired_state_never_drifts(config: dict[str, Any], version: str) -> None:
    root = root_controller()
    root.declare("region-a", ROOT)
    root.declare(ZONE, "region-a")
    add_node(root, NODE)
    put_policy(root, "region-a", config=config, target_version=version, version="v1")
    write_report(root, config, reported_version=version, policy="base", policy_version="v1")
    assert drift_message(root).state == IN_SPEC
    assert drift_message(root).score == 0


def test_components_differ_in_version_and_configuration(tree: MemoryController) -> None:
    put_policy(tree, ROOT, components=agent_component("1.5.0", log="debug"))
    write_report(tree, components=[node_pb2.ComponentState(name="agent", version="1.4.0")])

    found = drift_message(tree)

    assert [(e.component, e.actual) for e in found.version_drifts] == [("agent", "1.4.0")]
    assert [(e.component, e.field) for e in found.config_drift.details] == [("agent", "log")]
    assert (found.policy_drift.violations, found.policy_drift.compliance_score) == (2, 0)

    digest = compute_configuration_hash(agent_component("", log="debug")["agent"].configuration)
    there = node_pb2.ComponentState(name="agent", version="v1.5", config_hash=digest)
    write_report(tree, components=[there])
    assert compute_drift(tree).state == IN_SPEC


def test_a_component_that_the_node_does_not_report_is_unknown(tree: MemoryController) -> None:
    write_override(tree, components=agent_component("1.5.0", log="debug"))
    expected = ["components.agent.target_version", "components.agent.configuration"]
    for _ in range(2):
        assert (compute_drift(tree).state, sorted(drift_message(tree).unknown_fields)) == (UNKNOWN, sorted(expected))
        write_report(tree, reported_version="2.0")


def test_a_policy_version_is_unknown_while_the_component_is_missing(tree: MemoryController) -> None:
    put_policy(tree, ZONE, components=agent_component("1.5.0"))
    write_report(tree, reported_version="2.0")
    assert compute_drift(tree).state == UNKNOWN
    write_report(tree, components=[{"name": "agent"}])
    assert compute_drift(tree).state == UNKNOWN


def test_a_withdrawn_configuration_drifts_until_it_is_gone(tree: MemoryController) -> None:
    put_policy(tree, ROOT, target_version="1.0")
    write_report(tree, components=running_app("1.0", {"a": 1}, configuration_was_declared=True))
    assert [entry.field for entry in compute_drift(tree).objects] == ["components.app.configuration.a"]
    write_report(tree, components=running_app("1.0", {}, configuration_was_declared=True))
    assert compute_drift(tree).state == IN_SPEC


def test_a_waiver_accepts_the_version_of_a_component(tree: MemoryController) -> None:
    write_override(tree, components=agent_component("1.5.0"))
    write_report(tree, components=[node_pb2.ComponentState(name="agent", version="1.4.0")])
    waive(tree, build_waiver(tree, "components.agent"))

    found = drift_message(tree)

    assert (found.state, found.waived_objects) == (IN_SPEC, 1)
    assert found.waived[0].version.actual == "1.4.0"
