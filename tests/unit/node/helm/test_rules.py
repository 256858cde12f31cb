"""Edge cases of the `helm` updater's rules. tests/release/helm checks the rules against a real cluster."""

import re

import pytest

from souverix.node.helm.crds import plan_crds
from souverix.node.helm.drift import has_drifted
from souverix.node.helm.errors import Rejected
from souverix.node.helm.health import describe_unconfirmed_readiness, find_problem
from souverix.node.helm.objects import Object, Snapshot, with_metadata
from souverix.node.helm.values import Masker, check_values
from souverix.node.helm.workloads import select_stuck_pods
from tests.support.builders.kubernetes_objects import resource, trunk, trunk_crd, workload


@pytest.mark.parametrize(
    ("managers", "fields", "outcome"),
    [
        ("helm", "peer codec", []),
        ("ours", "peer codec port", ["changes"]),
        ("ours kubectl-edit", "peer codec port", ["changes"]),
        ("ours helm", "peer codec port", ["conflicts"]),
        ("kubectl", "peer codec port", ["conflicts"]),
        ("ours", "peer port", ["conflicts"]),
        ("ours", "peer", ["warnings"]),
    ],
)
def test_only_the_owner_changes_a_crd_and_never_removes_a_field(managers: str, fields: str, outcome: list[str]) -> None:
    entries: list[Object] = [{"manager": name, "fieldsV1": {"f:spec": {"f:versions": {}}}} for name in managers.split()]
    live = with_metadata(trunk_crd("sip.example", "peer", "codec"), managedFields=entries)
    plan = plan_crds([trunk_crd("sip.example", *fields.split())], Snapshot([live], "sbc"), "ours")
    assert [name for name in ("changes", "warnings", "conflicts") if getattr(plan, name)] == outcome


@pytest.mark.parametrize(
    ("status", "is_failure"),
    [
        ({"observedGeneration": 2, "conditions": [{"type": "Ready", "status": "True"}]}, None),
        ({"observedGeneration": "1", "conditions": [{"type": "Ready", "status": "True"}]}, False),
        ({"conditions": [{"type": "Failed", "status": "True", "observedGeneration": 1}]}, False),
        ({"conditions": [{"type": "Ready", "status": "False"}]}, True),
        ("free text", None),
    ],
)
def test_only_the_status_of_the_current_generation_counts(status: object, is_failure: bool | None) -> None:
    problem = find_problem(with_metadata(trunk("sip.example"), generation=2) | {"status": status})
    assert (problem.is_failure if problem else None) is is_failure


def build_conditions(text: str) -> list[Object]:
    """Parses conditions of the form TYPE=STATUS[/REASON][@GENERATION]."""
    return [
        {"type": name, "status": status, "reason": reason, "observedGeneration": generation}
        for name, status, reason, generation in re.findall(r"(\w+)=(\w+)/?(\w*)@?(\d*)", text)
    ]


@pytest.mark.parametrize(
    ("conditions", "is_failure"),
    [
        ("Available=True Progressing=False/AsExpected Degraded=False Stalled=False Failed=False", None),
        ("Available=True Progressing=True/NewReplicaSetAvailable ReplicaFailure=False", None),
        ("Ready=True@2 Degraded=False@1 Reconciling=Unknown Progressing=Unknown Custom=False", None),
        ("Available=False", True),
        ("Ready=True Available=False", True),
        ("Degraded=True Ready=True Stalled=True", True),
        ("Ready=True Failed=True", True),
        ("Ready=Unknown", False),
        ("Available=Unknown", False),
        ("Available=True Degraded=True", False),
        ("Ready=True Reconciling=True", False),
        ("Available=True ReplicaFailure=True", False),
        ("Available=True Progressing=True/Upgrading", False),
        ("Available=True Progressing=False/ProgressDeadlineExceeded", False),
        ("Available=True@1", False),
        ("Ready=True@2 Stalled=True@1", False),
    ],
)
def test_the_worst_standard_condition_decides(conditions: str, is_failure: bool | None) -> None:
    item = with_metadata(trunk("sip.example"), generation=2) | {"status": {"conditions": build_conditions(conditions)}}
    problem = find_problem(item)
    assert (problem.is_failure if problem else None) is is_failure


@pytest.mark.parametrize(
    ("conditions", "is_failure"),
    [
        ("Available=True Progressing=True/ReplicaSetUpdated", None),
        ("Available=True Progressing=Unknown/DeploymentPaused", None),
        ("Available=True ReplicaFailure=True", False),
        ("Available=True Progressing=False/ProgressDeadlineExceeded", False),
        ("Available=False", False),
    ],
)
def test_a_condition_can_only_degrade_a_deployment_with_ready_pods(conditions: str, is_failure: bool | None) -> None:
    counts = dict.fromkeys(("observedGeneration", "replicas", "availableReplicas", "updatedReplicas"), 1)
    deployment: Object = {
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": "sip", "generation": 1},
        "spec": {"replicas": 1},
        "status": {**counts, "conditions": build_conditions(conditions)},
    }
    problem = find_problem(deployment)
    assert (problem.is_failure if problem else None) is is_failure


@pytest.mark.parametrize(
    ("status", "status_second", "warns"),
    [({}, 4, True), ({}, 5, True), ({}, 6, False), ({"observedGeneration": 2}, 4, False)],
)
def test_ready_condition_warns_unless_it_is_known_to_be_current(
    status: Object, status_second: int, warns: bool
) -> None:
    entries: list[Object] = [
        {"time": "2027-01-01T00:00:05Z", "fieldsV1": {"f:spec": {}}},
        {"time": f"2027-01-01T00:00:0{status_second}Z", "fieldsV1": {"f:status": {"f:conditions": {}}}},
    ]
    item = with_metadata(trunk("sip.example"), generation=2, managedFields=entries)
    item["status"] = {"conditions": [{"type": "Ready", "status": "True"}], **status}
    assert bool(describe_unconfirmed_readiness(item)) == warns


def test_only_the_owner_removes_the_newer_constraints_of_a_kept_crd() -> None:
    old = trunk_crd("sip.example", "peer", required=["peer"])
    new = trunk_crd("sip.example", "peer", "codec", required=["peer", "codec"], minProperties=2)
    cluster = Snapshot([with_metadata(new, managedFields=[{"manager": "ours"}])], "sbc")
    assert plan_crds([old], cluster, "ours").changes == [trunk_crd("sip.example", "peer", "codec", required=["peer"])]
    assert not plan_crds([old], cluster, "theirs").changes


def test_ca_bundle_is_drift_only_if_the_chart_has_its_own() -> None:
    def webhook(**client: str) -> Object:
        return resource("ValidatingWebhookConfiguration", "sbc", webhooks=[{"clientConfig": client}])

    assert not has_drifted(webhook(), webhook(caBundle="injected"))
    assert has_drifted(webhook(caBundle="own"), webhook(caBundle="injected"))


def test_upgrade_deletes_only_its_own_unready_pods_of_an_abandoned_revision() -> None:
    def pod(revision: str, owner: str = "sbc", ready: str = "False") -> Object:
        return with_metadata(
            resource("Pod", "sbc-1", status={"conditions": [{"type": "Ready", "status": ready}]}),
            labels={"controller-revision-hash": revision},
            ownerReferences=[{"uid": owner}],
        )

    status = {"currentRevision": "1", "updateRevision": "3", "readyReplicas": 1}
    stateful_set = with_metadata(workload("StatefulSet", "sbc:3"), uid="sbc") | {"status": status}
    pods = [pod("1"), pod("2"), pod("3"), pod("2", owner="other"), pod("2", ready="True")]
    assert select_stuck_pods(stateful_set, pods, is_rollback=False) == [pod("2")]


@pytest.mark.parametrize("pattern", ["(", "[[:alpha:]]+"])
def test_invalid_pattern_is_rejected(pattern: str) -> None:
    with pytest.raises(Rejected, match="invalid pattern for mode"):
        check_values({}, f"mode {pattern}")


def test_escaped_values_and_generated_secrets_are_masked() -> None:
    masker = Masker()
    masker.add_values({"passwords": ['a"b&c']})
    masker.add_secret(resource("Secret", "db", data={"password": "aHVudGVyMg=="}))
    assert masker.mask(r"a\"b&c a\"b\u0026c hunter2 aHVudGVyMg==") == "*** *** *** ***"


def test_value_that_a_template_has_trimmed_and_indented_is_masked() -> None:
    masker = Masker()
    masker.add_values({"key": "first line\nsecond line\n"})
    assert masker.mask(r'"first line\n  second line"') == r'"***\n  ***"'
