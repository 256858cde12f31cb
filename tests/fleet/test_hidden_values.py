"""`diff` and the attention queue show the values that unmanaged policies and node overrides hide."""

from typing import Any
from unittest.mock import patch

from controller.readmodel import hidden_values
from souverix.cli.exit_codes import ExitCode
from souverix.v1.attention_pb2 import ATTENTION_SEVERITY_LOW
from souverix.v1.policy_pb2 import FindHiddenValuesRequest
from souverix.v1.policy_pb2_grpc import PolicyServiceStub
from tests.fleet.fleet import Fleet
from tests.fleet.runtime import Output

DAY_S = 24 * 3600
TRUNK = "components.sip.configuration.trunk"
POLICY = "policy: {name: %s, spec: {priority: %d, components: {sip: {configuration: {trunk: %s}}}}}"
FILES = "owner: voice\n---\n" + POLICY % ("global/sip", 0, "primary")


def run(fleet: Fleet, command: str, text: str = FILES, **options: Any) -> Output:
    file = fleet.directory / "fleet.yaml"
    file.write_text(text)
    return fleet.root.ctl(f"{command} -f", file, **options)


def list_hidden(fleet: Fleet, **options: Any) -> list[tuple[str, int, str]]:
    values = run(fleet, "diff -o json", code=ExitCode.HIDDEN, **options).json["hiddenValues"]
    return [(value["hiddenBy"].rpartition("/")[2], value["nodeCount"], value.get("reason", "")) for value in values]


def skip_days(fleet: Fleet, days: float) -> None:
    fleet.clock.block(seconds=days * DAY_S)
    fleet.advance(seconds=61)


def test_an_emergency_policy_is_reported_until_the_files_declare_it(fleet: Fleet) -> None:
    root = fleet.root
    for node in ("n1", "n2", "n3"):
        root.ctl("create node", node)
    run(fleet, "apply --yes")
    root.ctl("create policy global/emergency --priority 100 --config sip:trunk=backup --reason 'trunk is cut'")
    root.ctl("set desired-state n3 --config sip:trunk=lab --reason testing")
    skip_days(fleet, 2)
    root.ctl("set policy global/emergency --config sip:ttl=1")
    fleet.advance(seconds=31)

    first, second = run(fleet, "diff --prune", code=ExitCode.HIDDEN).out.splitlines()
    prefix = f"! policy global/sip: {TRUNK} is hidden on"
    assert first == f"{prefix} 2 nodes by policy global/emergency, set by user:alice 2d ago (trunk is cut)"
    assert second == f"{prefix} 1 node by the override of n3, set by user:alice 2d ago (testing)"
    assert not root.attention("VALUES_HIDDEN")

    run(fleet, "apply --prune --yes")
    skip_days(fleet, 1)
    (item,) = root.attention("VALUES_HIDDEN")
    assert (item.resource, item.severity) == ("policies/sip", ATTENTION_SEVERITY_LOW)

    root.ctl(f"create waiver n3 {TRUNK} --any-value --reason lab --duration 1d")
    assert list_hidden(fleet) == [("emergency", 2, "trunk is cut")]
    run(fleet, "apply --yes", "owner: noc\n---\n" + POLICY % ("global/emergency", 100, "backup"))
    run(fleet, "diff --prune")
    fleet.advance(seconds=31)
    assert not root.attention("VALUES_HIDDEN")


def test_a_viewer_learns_only_about_its_own_nodes(fleet: Fleet) -> None:
    ctl, files = fleet.root.ctl, POLICY % ("site/sip", 0, "primary")
    ctl("create domain site --parent global")
    ctl("create node n1 --domain site")
    ctl("create node elsewhere --domain global")
    fleet.add_user("bob", "viewer", "site")
    run(fleet, "apply --yes", f"{FILES}\n---\n{files}")
    ctl("set desired-state elsewhere --config sip:trunk=lab")
    ctl("create policy global/emergency --enforced --config sip:trunk=backup --reason confidential")

    assert list_hidden(fleet, text=FILES + f"\n---\n{files}") == [("emergency", 1, "confidential")] * 2
    request = FindHiddenValuesRequest()
    (value,) = PolicyServiceStub(fleet.root.channel("bob")).FindHiddenValues(request).hidden_values
    assert (value.resource, value.node_count, value.reason) == ("domains/site/policies/sip", 1, "")


def test_nodes_with_the_same_policies_are_evaluated_once(fleet: Fleet) -> None:
    nodes = (f"node: {{name: nodes/n{index}, domain: global, spec: {{tags: [t{index}]}}}}" for index in range(20))
    run(fleet, "apply --yes", "\n---\n".join((FILES, *nodes)))
    fleet.root.ctl("create policy global/emergency --priority 100 --config sip:trunk=backup --yes")

    with patch.object(hidden_values, "find_hidden_values", wraps=hidden_values.find_hidden_values) as find:
        assert list_hidden(fleet) == [("emergency", 20, "")]
    assert find.call_count == 1


def test_an_exported_override_is_managed_although_apply_has_not_written_it(fleet: Fleet) -> None:
    override = ", desiredState: {components: {sip: {configuration: {trunk: lab}}}}"
    node = "\n---\nnode: {name: nodes/n1, domain: global%s}"
    fleet.root.ctl("create node n1")
    fleet.root.ctl("set desired-state n1 --config sip:trunk=lab")
    run(fleet, "apply --yes", FILES + node % override)
    skip_days(fleet, 3)

    run(fleet, "diff", FILES + node % override)
    assert not fleet.root.attention("VALUES_HIDDEN")
    assert list_hidden(fleet, text=FILES + node % "") == [("n1", 1, "")]

    run(fleet, "apply --yes --take-over", "owner: inventory" + node % override)
    run(fleet, "diff")
