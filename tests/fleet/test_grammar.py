"""The generic `souverixctl` verbs: kubectl habits, edit, label, wait, and the confirmation of large changes."""

import re
import tempfile
from collections.abc import Callable
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from souverix.cli.confirmation import MAX_NODES_WITHOUT_PROMPT
from souverix.cli.exit_codes import ExitCode
from tests.fleet.fleet import Controller, Fleet

MANY = MAX_NODES_WITHOUT_PROMPT + 1


@pytest.fixture(autouse=True)
def _private_temporary_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A failed `edit` leaves its file behind."""
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))


def editor(change: Callable[[str], str]) -> AbstractContextManager[object]:
    """Replaces the user's editor with a function of the file's text."""

    def edit(filename: str) -> None:
        Path(filename).write_text(change(Path(filename).read_text()))

    return mock.patch("click.edit", edit)


def spec_of(controller: Controller, resource: str) -> Any:
    return next(iter(controller.ctl(f"get {resource} -o json").json.values()))["spec"]


def manifest(fleet: Fleet, *documents: str) -> Path:
    file = fleet.directory / "fleet.yaml"
    file.write_text("\n---\n".join(documents))
    return file


def test_kubectl_style_commands_work(fleet: Fleet) -> None:
    ctl = fleet.root.ctl
    fleet.add_node("edge-7", fleet.add_controller("zone"))

    assert "edge-7" in ctl("get nodes").out
    assert "DESIRED" in ctl("describe node edge-7").out
    assert "nothing was written" in ctl("delete node edge-7 --dry-run").out
    assert "edge-7" in ctl("get nodes edge-7").out
    assert ctl("get nodes -o name").out.split() == ["nodes/edge-7"]
    ctl("wait node edge-7 --for mode=LIVE")

    assert "edge-7" not in ctl("get nodes -l site=harbour").out
    ctl("label node edge-7 site=harbour")
    fleet.advance(seconds=1)
    assert "edge-7" in ctl("get nodes -l site=harbour").out

    fleet.ctl("config", "set-context", "other", "--server", fleet.root.address)
    fleet.ctl("config", "use-context", "other")
    assert 'default = "other"' in (fleet.directory / "users/contexts.toml").read_text()


def test_reads_include_subdomains_but_commands_do_not(fleet: Fleet) -> None:
    ctl = fleet.root.ctl
    ctl("create domain cell --parent global")
    ctl("create node n1 --domain cell")
    fleet.advance(seconds=1)

    assert "n1" in ctl("get nodes --domain global").out
    assert "add --subtree" in ctl("command ping --domain global", code=ExitCode.NOT_FOUND).err


def test_unsupported_syntax_suggests_the_equivalent_command(fleet: Fleet) -> None:
    for guess, suggestion in {
        "rollout list": "get rollouts",
        "cordon edge-7": "set lifecycle edge-7 enter-maintenance --duration 4h --reason TEXT",
        "events": "get events",
        "attention --domain global": "get attention --domain global",
        "node show edge-7": "describe node edge-7",
        "describe nodes/edge-7": "describe node edge-7",
        "label node/edge-7 rack=r12": "label node edge-7 rack=r12",
        "config view": "config get-contexts -o wide",
    }.items():
        error = fleet.ctl(*guess.split(), code=ExitCode.USAGE).err
        assert error.endswith(f"Use: souverixctl {suggestion}\n")


def test_edit_never_overwrites_a_concurrent_change(fleet: Fleet) -> None:
    root = fleet.root
    root.ctl("create policy global/base --version app=1.0.0")

    def edit_slowly(text: str) -> str:
        root.ctl("set policy global/base --priority 7")
        return text.replace("1.0.0", "2.0.0")

    with editor(edit_slowly):
        rejected = root.ctl("edit policy global/base", code=ExitCode.CONFLICT)

    spec = spec_of(root, "policy global/base")
    assert (spec["components"]["app"]["targetVersion"], spec["priority"]) == ("1.0.0", 7)
    [draft] = re.findall(r"saved to (\S+)", rejected.err)
    assert "2.0.0" in Path(draft).read_text()


@pytest.mark.parametrize(
    ("kind", "document"),
    [("supply-policy", "spec: {minSlsaBuildLevel: 2}"), ("attestation-policy", "spec: {pinnedRegisters: [boot.id]}")],
)
def test_the_first_edit_of_a_domain_policy_detects_a_concurrent_one(fleet: Fleet, kind: str, document: str) -> None:
    def edit_slowly(_: str) -> str:
        with editor(lambda _: document):
            assert "changed" in fleet.root.ctl(f"edit {kind} global").out
        return document

    with editor(edit_slowly):
        fleet.root.ctl(f"edit {kind} global", code=ExitCode.CONFLICT)


CREATIONS = {
    "node n": "node n --display-name old",
    "domain d": "domain d --parent global --display-name old",
    "policy global/r": "policy global/r --node-tag none --version app=1 --display-name old",
    "role-binding global/b": "role-binding global/b --role viewer --member user:x --reason old",
    "relationship global/e": "relationship edge-7 domains/global --type control --id e --description old",
    "artifact global/a": "artifact global/a --kind files --component c --component-version 1"
    f" --digest sha256:{'0' * 64} --payload-uri https://old.example/c",
}


@pytest.mark.parametrize("resource", CREATIONS)
def test_every_kind_can_be_edited_labeled_and_waited_for(fleet: Fleet, resource: str) -> None:
    ctl = fleet.root.ctl
    ctl("create node edge-7")
    ctl(f"create {CREATIONS[resource]}")
    fleet.advance(seconds=3)

    with editor(lambda text: text):
        assert "nothing was changed" in ctl(f"edit {resource}").err
    with editor(lambda text: re.sub(r"\bold\b", "new", text)):
        ctl(f"edit {resource}")
    ctl(f"label {resource} a=1 b=2 c=3")
    ctl(f"label {resource} a=4 b- d-")
    spec = spec_of(fleet.root, resource)
    assert spec["labels"] == {"a": "4", "c": "3"}
    assert "new" in str(spec)

    label = "labels.a" if resource.startswith("node") else "spec.labels.a"
    ctl(f"wait {resource} --for {label}=4")
    ctl(f"wait {resource} --for {label}=5 --wait-timeout 1s", code=ExitCode.TIMEOUT)
    ctl(f"delete {resource}")
    ctl(f"wait {resource} --for delete")


def test_wait_rejects_a_mistyped_condition(fleet: Fleet) -> None:
    fleet.root.ctl("create node edge-7")
    fleet.root.ctl("wait node edge-7 --for mode=LIFE", code=ExitCode.USAGE)
    fleet.root.ctl("wait node unseen --for mode=LIFE", code=ExitCode.USAGE)
    for condition in ("state=DONE", "status=COMPLETED", "COMPLETED"):
        fleet.root.ctl("wait rollout global/none --for", condition, code=ExitCode.USAGE)


def test_wait_is_not_satisfied_by_last_known_values(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    fleet.add_node("edge-7", zone)
    for_node = "wait node edge-7 --for domain=zone --wait-timeout 1s"
    for_summary = "wait domain global --for summary.subtree_node_count!=-1 --wait-timeout 1s"
    root.ctl(for_node)
    root.ctl(for_summary)

    fleet.partition(zone)
    fleet.advance(seconds=15)
    assert "was LIVE" in root.ctl("get node edge-7").out
    assert "unknown" in root.ctl(for_node, code=ExitCode.TIMEOUT).err
    assert "unknown" in root.ctl(for_summary, code=ExitCode.TIMEOUT).err
    zone.ctl("create node unseen")
    root.ctl("wait node unseen --for delete --wait-timeout 1s", code=ExitCode.TIMEOUT)

    fleet.heal(zone)
    root.ctl("wait node edge-7 --for domain=zone")


def test_changing_many_nodes_needs_confirmation(fleet: Fleet) -> None:
    ctl = fleet.root.ctl
    nodes = [f"node: {{name: m-{n}, domain: many, spec: {{tags: [m]}}}}" for n in range(MANY)]
    ctl("apply -f", manifest(fleet, "domain: {name: many, spec: {parent: global}}", *nodes))
    fleet.advance(seconds=1)
    policy = manifest(fleet, "policy: {name: many/filed, spec: {components: {app: {targetVersion: '3'}}}}")

    for line in (
        "create policy many/p --version app=1",
        "set policy many/p --version app=2",
        "delete policy many/p",
        f"apply -f {policy}",
        "create policy many/r --version app=4 --wave 10%",
        "set policy many/r --version app=5",
        "rollout undo many/r",
        "create job many/j --action restart",
        "set domain many --quarantine-drift-score 90",
        "command restart --domain many",
        "label nodes --domain many site=north",
        "set lifecycle quarantine --filter tags:m --reason drill --exit-condition over",
    ):
        assert f"up to {MANY} nodes" in ctl(line, code=ExitCode.USAGE).err, line
        assert fleet.root.node_ids("phase = QUARANTINED") == []
        # A creation or deletion would fail now if the first attempt had taken effect.
        confirmed = ctl(line, "--yes")
        assert f"{MANY} nodes" in confirmed.out + confirmed.err, line

    # These change few nodes, or none.
    ctl("create policy many/canary --version app=1 --node-tag canary")
    ctl("set policy many/filed --display-name Filed")
    ctl("label policy many/filed team=a")
    ctl("command ping --domain many")


def test_apply_counts_a_node_once(fleet: Fleet) -> None:
    initial = manifest(
        fleet,
        "domain: {name: outer, spec: {parent: global}}",
        "domain: {name: inner, spec: {parent: outer}}",
        *(f"node: {{name: o-{n}, domain: inner}}" for n in range(MANY)),
        "policy: {name: outer/a, spec: {components: {app: {targetVersion: '1'}}}}",
    )
    fleet.root.ctl("apply -f", initial)
    fleet.advance(seconds=1)

    overlapping = manifest(
        fleet,
        "policy: {name: outer/a, spec: {priority: 1}}",
        "policy: {name: outer/b, spec: {priority: 1}}",
        "policy: {name: inner/a, spec: {priority: 1}}",
        "node: {name: o-0, domain: inner, spec: {zone: north}}",
    )
    assert f"up to {MANY} nodes" in fleet.root.ctl("apply -f", overlapping, code=ExitCode.USAGE).err


def test_a_zone_that_never_synced_has_an_unknown_number_of_nodes(fleet: Fleet) -> None:
    root = fleet.root
    Controller(fleet, "zone", root).install("join", root.create_token("--child", "zone"))
    policy = manifest(fleet, "policy: {name: global/filed, spec: {components: {app: {targetVersion: '1'}}}}")

    for line in ("create policy global/p --version app=1", f"apply -f {policy}"):
        assert "unknown number of nodes" in root.ctl(line, code=ExitCode.USAGE).err, line
        root.ctl(line, "--yes")
    root.ctl("set policy global/p --display-name P")


def test_a_domain_includes_its_children_unless_excluded(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    zone.ctl("create policy zone/p --policy-version v1")
    fleet.add_node("edge-7", zone)
    fleet.partition(zone)
    fleet.advance(seconds=1)
    for controller in (zone, root):
        controller.ctl("set policy zone/p --policy-version", controller.id)
    fleet.heal(zone)
    command = root.ctl("command ping edge-7 -o json").json["command"]["id"]
    root.ctl(f"wait command {command} --for done=true")
    fleet.advance(seconds=1)

    for kind, text in {
        "conflicts": "policies/p",
        "commands": command,
        "streams": "zone",
        "audit": '"domain": "zone"',
    }.items():
        assert text not in root.ctl(f"get {kind} --domain global --no-subtree -o json").out, kind
        assert text in root.ctl(f"get {kind} --domain global -o json").out, kind


def test_removing_an_approval_required_by_the_parent_prints_a_warning(fleet: Fleet) -> None:
    ctl = fleet.root.ctl
    ctl("create domain strict --parent global --requires-approval")
    ctl("create domain lax --parent strict")
    assert "its ancestor strict requires" in ctl("set domain lax --no-requires-approval").err
    assert "approval" not in ctl("set domain strict --no-requires-approval").err
