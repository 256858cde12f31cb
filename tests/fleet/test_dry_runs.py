"""The plan of `diff` and `apply` is the controller's dry run of the real requests."""

from pathlib import Path
from typing import Any

import pytest

from controller.features.dry_runs import api
from federation.rules.keys import KEY_SUPERSEDED
from federation.writes import proposal
from souverix.cli.commands import fleet_dry_run
from souverix.cli.exit_codes import ExitCode
from souverix.v1 import access_pb2, domain_pb2, dry_run_pb2, graph_pb2, node_pb2, policy_pb2
from tests.fleet.fleet import Fleet
from tests.fleet.node_config import delivered_config
from tests.fleet.partitions import partitioned
from tests.fleet.sites import Sites
from tests.fleet.theft import replica_of

SITE = "domain: {name: site, spec: {parent: global}}"
RELEASE = "kind: ARTIFACT_KIND_PACKAGE, component: sip, version: '2.0'"
DIGEST = f"sha256:{'0' * 64}"


def write(fleet: Fleet, *documents: str) -> Path:
    file = fleet.directory / "fleet.yaml"
    file.write_text("\n---\n".join(documents))
    return file


def policy(configuration: str, name: str = "global/base") -> str:
    return f"policy: {{name: {name}, spec: {{components: {{app: {{configuration: {configuration}}}}}}}}}"


def plan_writes(fleet: Fleet, user: str, *requests: Any) -> list[dry_run_pb2.PlannedOutcome]:
    message = dry_run_pb2.PlanWritesRequest()
    for request in requests:
        message.writes.add().request.Pack(request)
    with fleet.root.channel(user) as channel:
        call = channel.stream_stream(
            "/souverix.v1.DryRunService/PlanWrites",
            dry_run_pb2.PlanWritesRequest.SerializeToString,
            dry_run_pb2.PlanWritesResponse.FromString,
        )
        return [outcome for reply in call(iter([message])) for outcome in reply.outcomes]


def test_an_invalid_resource_of_any_kind_fails_diff_and_changes_nothing(fleet: Fleet) -> None:
    """Each invalid resource is in a domain that the same files create."""
    ctl, viewer = fleet.root.ctl, fleet.add_user("vera", "viewer")
    window = "desiredState: {constraints: {maintenanceWindow: Sunday 2-4}}"
    causes = {
        "binding: {name: site/noc, spec: {role: ROLE_OPERATOR, members: [carol]}}": "spec.members[0]",
        f"node: {{name: n2, domain: site, {window}}}": "maintenance_window",
        "node: {name: n2, domain: stie}": "domain stie not found",
        "domain: {name: north, spec: {}}": "spec.parent",
        "domain: {name: north, spec: {parent: site, childLimits: [{domain: x, eventsPerDay: 9000}]}}": "direct child",
        f"artifact: {{name: site/sip, spec: {{{RELEASE}, digest: abc}}}}": "spec.digest",
        "attestationPolicy: {name: site, spec: {pinnedRegisters: ['?']}}": "spec.pinned_registers[0]",
        "supplyPolicy: {name: site, spec: {signers: [{name: a}]}}": "spec.signers[0]",
        "policy: {name: site/base, spec: {strategy: {onFailure: ignore}}}": "spec.strategy.on_failure",
        "relationship: {name: site/r, spec: {fromNode: n1, toNode: n3, type: EDGE_TYPE_MEDIA}}": "nodes/n3 not found",
    }
    for document, cause in causes.items():
        file = write(fleet, SITE, "node: {name: n1, domain: site}", document)
        for command, user in (("diff", viewer), ("apply --yes", "")):
            error = ctl(command, "-f", file, user=user, code=ExitCode.USAGE).err
            assert f"{file}, document 3: " in error
            assert cause in error
    assert "site" not in ctl("get domains").out


def test_a_viewer_plans_resources_that_depend_on_each_other(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fleet_dry_run, "MESSAGE_BYTES", 1)
    monkeypatch.setattr(api, "RESPONSE_BYTES", 1)
    ctl, viewer = fleet.root.ctl, fleet.add_user("vera", "viewer")
    file = write(
        fleet,
        SITE,
        "domain: {name: cell, spec: {parent: site}}",
        f"artifact: {{name: site/sip, spec: {{{RELEASE}, digest: '{DIGEST}'}}}}",
        policy("{a: 1}", "cell/base"),
        "node: {name: n1, domain: cell}",
        "node: {name: n2, domain: site}",
        "relationship: {name: site/pair, spec: {fromNode: n1, toNode: n2, type: EDGE_TYPE_MEDIA}}",
        "binding: {name: cell/noc, spec: {role: ROLE_OPERATOR, members: ['user:bob']}}",
    )
    offset = replica_of(fleet.root).state.next_offset

    plan = ctl("diff -f", file, user=viewer, code=ExitCode.DIFFERENT)

    assert "cannot apply:" not in plan.out
    assert "you cannot apply 8 of 8 changes here" in plan.err
    assert replica_of(fleet.root).state.next_offset == offset
    assert "8 changes applied" in ctl("apply --yes -f", file).err


def test_diff_fails_if_one_resource_makes_the_controller_refuse_another(fleet: Fleet) -> None:
    artifact = f"artifact: {{name: global/NAME, spec: {{{RELEASE}, digest: '{DIGEST}'}}}}"
    file = write(fleet, artifact.replace("NAME", "a"), artifact.replace("NAME", "b").replace("00'", "01'"))

    plan = fleet.root.ctl("diff -f", file, code=ExitCode.FAILED).out

    assert plan.count("cannot apply") == 1
    assert "releases are immutable" in plan.partition("+ artifact global/b")[2]
    assert "1 change applied" in fleet.root.ctl("apply --yes -f", file, code=ExitCode.FAILED).err


def test_diff_refuses_to_prune_an_artifact_that_an_override_starts_to_use(fleet: Fleet) -> None:
    ctl, artifact = fleet.root.ctl, f"artifact: {{name: global/sip, spec: {{{RELEASE}, digest: '{DIGEST}'}}}}"
    ctl("apply --yes -f", write(fleet, "owner: voice", artifact, "node: {name: n1}"))
    file = write(fleet, "owner: voice", "node: {name: n1, desiredState: {components: {sip: {targetVersion: '2.0'}}}}")

    for command in ("diff", "apply --yes"):
        assert "nodes/n1 has desired version 2.0" in ctl(command, "--prune", "-f", file, code=ExitCode.FAILED).out


def binding(name: str, member: str) -> str:
    return f"binding: {{name: {name}, spec: {{role: ROLE_DOMAIN_ADMIN, members: ['user:{member}']}}}}"


def test_the_callers_own_role_bindings_are_pruned_last(fleet: Fleet) -> None:
    ctl, user = fleet.root.ctl, fleet.add_user("ci")
    bindings = (binding("site/ci", "ci"), binding("global/ci", "ci"), binding("global/bob", "bob"))
    ctl("apply --yes -f", write(fleet, "owner: voice", SITE, policy("{a: 1}"), *bindings))
    file = write(fleet, "owner: voice", "node: {name: n1}")

    assert "cannot apply" not in ctl("diff --prune -f", file, user=user, code=ExitCode.DIFFERENT).err
    assert "6 changes applied" in ctl("apply --yes --prune -f", file, user=user).err


def test_diff_names_the_changes_that_follow_the_loss_of_the_callers_role(fleet: Fleet) -> None:
    ctl, user = fleet.root.ctl, fleet.add_user("ci")
    ctl("apply --yes -f", write(fleet, "owner: voice", "node: {name: n1}", binding("global/admins", "ci")))
    file = write(fleet, "owner: voice", binding("global/admins", "bob"), binding("global/noc", "eve"))

    plan = ctl("diff --prune -f", file, user=user, code=ExitCode.DIFFERENT)

    assert "you cannot apply 1 of 3 changes here, such as node n1" in plan.err
    assert "2 changes applied" in ctl("apply --yes --prune -f", file, user=user, code=ExitCode.FAILED).err


def test_files_with_equivalent_values_converge(fleet: Fleet) -> None:
    ctl = fleet.root.ctl
    file = write(
        fleet,
        "domain: {name: site, spec: {parent: domains/global, conflictStrategy: null}}",
        "node: {name: n1, domain: domains/global}",
        "node: {name: n2, domain: null}",
        "relationship: {name: global/r, spec: {fromNode: nodes/n1, toDomain: domains/site, type: EDGE_TYPE_MEDIA}}",
    )
    ctl("apply --yes -f", file)
    offset = replica_of(fleet.root).state.next_offset

    assert "no changes" in ctl("diff -f", file).err
    ctl("apply --yes -f", file)
    assert replica_of(fleet.root).state.next_offset == offset


def test_replacing_a_dotted_key_with_nested_keys_is_a_change(fleet: Fleet) -> None:
    fleet.root.ctl("set domain global --drift-correction correct")
    node = fleet.add_node("n1")
    for configuration in ("{log.level: debug}", "{log: {level: debug}}"):
        plan = fleet.root.ctl("apply --yes -f", write(fleet, policy(configuration))).out
        fleet.advance(seconds=10)

    assert 'configuration."log.level": "debug" → none' in plan
    assert delivered_config(node) == {"log": {"level": "debug"}}


def test_configuration_lines_are_sorted(fleet: Fleet) -> None:
    file = write(fleet, policy(str(dict.fromkeys("qwertyuiop", 1))))

    lines = fleet.root.ctl("diff -f", file, code=ExitCode.DIFFERENT).out.splitlines()[1:11]

    assert lines == sorted(lines)


def test_both_sides_of_a_partition_validate_a_change(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    root.ctl("set authority zone --autonomy none")
    with partitioned(fleet, zone):
        valid = write(fleet, policy("{a: 1}", "zone/base"))
        assert "cannot apply" not in root.ctl("diff -f", valid, code=ExitCode.DIFFERENT).err
        assert "does not have the autonomy flag" in zone.ctl("diff -f", valid, code=ExitCode.DIFFERENT).err

        dangling = write(fleet, "relationship: {name: zone/r, spec: {fromNode: a, toNode: b, type: EDGE_TYPE_MEDIA}}")
        for controller in (root, zone):
            controller.ctl("diff -f", dangling, code=ExitCode.USAGE)


def test_an_open_conflict_fails_diff_although_nothing_would_be_written(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    root.ctl("apply --yes -f", write(fleet, policy("{trunk: primary}", "zone/sip")))
    with partitioned(fleet, zone):
        zone.ctl("set policy zone/sip --config app:trunk=backup --yes")
        fleet.advance(seconds=1)
        root.ctl("apply --yes -f", file := write(fleet, policy("{trunk: spare}", "zone/sip")))

    plan = root.ctl("diff -o json -f", file, code=ExitCode.DIFFERENT).json

    assert not plan["changes"]
    assert [conflict["resource"] for conflict in plan["conflicts"]] == ["policy zone/sip"]
    assert "! policy zone/sip: there is an open conflict" in root.ctl("apply --yes -f", file).out


def test_the_plan_predicts_the_effects_of_an_invalid_merge(sites: Sites) -> None:
    fleet, root, zone = sites.fleet, sites.fleet.root, sites.fleet.add_controller("zone")
    sites.add_node("n1", zone)
    zone.ctl("set node n1 --tag voice --tag edge")
    zone.ctl("create policy zone/sip --node-tag voice --node-tag edge --version sip=1.0 --yes")
    with partitioned(fleet, zone):
        zone.ctl("set policy zone/sip --node-tag voice --yes")
        root.ctl("set policy zone/sip --node-tag edge --yes")

    held = root.ctl("create policy zone/fix --priority 9 --version sip=2.0 --dry-run").out
    assert "sip will not be updated: concurrent edits have made" in held
    assert "plan: updates" not in held

    edit = "policy: {name: zone/sip, spec: {TAGS components: {sip: {targetVersion: '2.0'}}}}"
    unrepaired = root.ctl("diff --take-over -f", write(fleet, edit.replace("TAGS", "")), code=ExitCode.FAILED).out
    assert "cannot apply: concurrent edits have made policies/sip invalid" in unrepaired
    repaired = write(fleet, edit.replace("TAGS", "tags: [voice],"))
    assert "plan: updates 1 node" in root.ctl("diff --take-over -f", repaired, code=ExitCode.DIFFERENT).out


def test_a_dry_run_reveals_nothing_about_other_branches(fleet: Fleet) -> None:
    ctl = fleet.root.ctl
    for domain in ("ours", "hidden"):
        ctl(f"create domain {domain} --parent global")
    ctl("create node hidden --domain hidden")
    ctl("create node hidden-parent")
    viewer = fleet.add_user("vera", "viewer", "ours")

    def probe(name: str) -> str:
        edge = {"type": "EDGE_TYPE_MEDIA", "from_domain": "ours", "to_node": name}
        outcomes = plan_writes(
            fleet,
            viewer,
            access_pb2.CreateRoleBindingRequest(
                domain="global", binding_id="own", spec={"role": "ROLE_FLEET_ADMIN", "members": ["user:vera"]}
            ),
            node_pb2.UpdateNodeRequest(node={"name": f"nodes/{name}", "spec": {"zone": "a"}}),
            domain_pb2.UpdateDomainRequest(domain={"name": f"domains/{name}", "spec": {"display_name": "a"}}),
            graph_pb2.CreateRelationshipRequest(domain="ours", spec=edge),
            node_pb2.CreateNodeRequest(domain="ours", node_id=name),
            domain_pb2.CreateDomainRequest(domain_id=name, spec={"parent": "ours"}),
            node_pb2.UpdateNodeRequest(node={"name": f"nodes/{name}", "spec": {"zone": "a"}}),
        )
        assert all(outcome.HasField("denial") for outcome in outcomes)
        assert [outcome.HasField("stored_spec") for outcome in outcomes] == [False] * 6 + [True]
        described = [(o.error.message, o.denial.message, sorted(o.denial.metadata.items())) for o in outcomes]
        return str(described).replace(name, "NAME")

    assert probe("hidden") == probe("hidden-parent") == probe("unused")


def test_a_refusal_does_not_quote_a_policy_that_the_viewer_may_not_read(fleet: Fleet) -> None:
    ctl = fleet.root.ctl
    ctl("create domain ours --parent global")
    ctl("create node n1 --domain ours")
    ctl("create policy global/lab --node-tag lab --version app=7.7-secret --yes")
    ctl("set domain ours --requires-approval --yes")
    viewer = fleet.add_user("vera", "viewer", "ours")
    file = write(fleet, "node: {name: n1, spec: {tags: [lab]}}")

    assert "7.7-secret" in ctl("diff -f", file, code=ExitCode.FAILED).out
    redacted = ctl("diff -f", file, user=viewer, code=ExitCode.FAILED)
    assert "7.7-secret" not in redacted.out + redacted.err


def test_a_dry_run_rejects_other_requests_and_limits_its_size(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    [outcome] = plan_writes(fleet, "", policy_pb2.GetPolicyRequest())
    assert outcome.error.reason == "INVALID_ARGUMENT"

    monkeypatch.setattr(api, "MAX_DRY_RUN_BYTES", 1000)
    assert "several parts" in fleet.root.ctl("diff -f", write(fleet, SITE), code=ExitCode.USAGE).err


def test_a_controller_that_cannot_sign_plans_an_artifact(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    file = write(fleet, f"artifact: {{name: global/sip, spec: {{{RELEASE}, digest: '{DIGEST}'}}}}")
    monkeypatch.setattr(proposal, "blocked_reason", lambda *_: KEY_SUPERSEDED)

    assert "you cannot apply 1 of 1 change here" in fleet.root.ctl("diff -f", file, code=ExitCode.DIFFERENT).err
