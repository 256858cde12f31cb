"""The verbs of the command line, with real controllers: first guesses, edit, label, wait, and confirmations."""

from __future__ import annotations

import re
import shlex
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from souverix.cli.confirmation import FEW_NODES
from souverix.cli.exit_codes import ExitCode
from tests.process.ctl import Ctl, Printed
from tools.lab.clients import Clients
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.link_proxy import LinkProxy, linked_zone
from tools.lab.waiting import wait_until

TOP, ZONE, NODE = "global", "edge-zone-a1", "edge-7"
#: Short, so that a cut shows at once.
CONNECTIVITY = "[connectivity]\nautonomous_after_s = 1.0\n"
SOON = ("--wait-timeout", "100ms")


@pytest.fixture(scope="module")
def linked(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[LinkProxy, LocalFederation]]:
    with linked_zone(tmp_path_factory.mktemp("grammar"), TOP, ZONE, CONNECTIVITY) as (
        link,
        federation,
    ):
        federation.start_agent(ZONE, NODE)
        Ctl(federation.server(TOP))("wait", "node", NODE, "--for", "mode=LIVE")
        yield link, federation


@pytest.fixture
def top(linked: tuple[LinkProxy, LocalFederation]) -> Ctl:
    return Ctl(linked[1].server(TOP))


def run(ctl: Ctl, line: str, code: int = 0) -> Printed:
    return ctl(*shlex.split(line), code=code)


def spec_of(ctl: Ctl, kind: str, name: str) -> Any:
    resource = next(iter(ctl("get", kind, name, "-o", "json").json.values()))
    return resource["spec"]


def test_first_guesses_of_somebody_who_knows_kubectl(top: Ctl, tmp_path: Path) -> None:
    contexts = tmp_path / "contexts.toml"
    ctl = Ctl(top.server, SOUVERIX_CONTEXTS=str(contexts), EDITOR="sed -i s/1.0.0/1.1.0/")
    run(ctl, f"config set-context region-a --server {top.server}")
    run(ctl, "create policy global/base --target-version 1.0.0 --node-tag none")

    assert NODE in run(ctl, "get nodes").out
    assert "DESIRED" in run(ctl, "describe node edge-7").out
    assert "nothing was written" in run(ctl, "delete node edge-7 --dry-run").out
    assert NODE in run(ctl, "get nodes edge-7").out
    assert NODE not in run(ctl, "get nodes -l site=harbour").out
    assert f"nodes/{NODE}" in run(ctl, "get nodes -o name").out.split()
    with ctl.start("get", "nodes", "-w") as watch:
        assert watch.stdout is not None
        assert any(NODE in line for line in watch.stdout)
        watch.terminate()
    run(ctl, "label node edge-7 site=harbour")
    wait_until(lambda: NODE in run(ctl, "get nodes -l site=harbour").out, "the label")
    run(ctl, "edit policy global/base")
    assert spec_of(ctl, "policy", "global/base")["targetVersion"] == "1.1.0"
    run(ctl, "wait node edge-7 --for mode=LIVE")
    run(ctl, "config use-context region-a")
    assert 'default = "region-a"' in contexts.read_text()


@pytest.mark.parametrize(
    ("guess", "ours"),
    [
        ("rollout list", "get rollouts"),
        ("cordon edge-7", "set lifecycle edge-7 enter-maintenance --duration 4h --reason TEXT"),
        ("events", "get events"),
        ("attention --domain global", "get attention"),
        ("node show edge-7", "describe node edge-7"),
        ("describe nodes/edge-7", "describe node edge-7"),
        ("label node/edge-7 rack=r12", "label node edge-7 rack=r12"),
        ("config view", "config get-contexts -o wide"),
    ],
)
def test_other_guesses_are_answered_with_our_spelling(top: Ctl, guess: str, ours: str) -> None:
    assert run(top, guess, ExitCode.USAGE).err.endswith(f"Use: souverixctl {ours}\n")


def test_edit_never_overwrites_a_concurrent_change(top: Ctl, tmp_path: Path) -> None:
    run(top, "create policy global/raced --target-version 1.0.0 --node-tag none")
    editor = tmp_path / "editor"
    editor.write_text(
        f"{sys.executable} -m souverix.cli.main set policy global/raced --priority 7\n"
        'sed -i s/1.0.0/2.0.0/ "$1"\n'
    )
    ctl = Ctl(top.server, EDITOR=f"sh {editor}", TMPDIR=str(tmp_path))

    refused = run(ctl, "edit policy global/raced", ExitCode.CONFLICT)

    spec = spec_of(top, "policy", "global/raced")
    assert (spec["targetVersion"], spec["priority"]) == ("1.0.0", 7)
    [kept] = re.findall(r"kept in (\S+)", refused.err)
    assert "2.0.0" in Path(kept).read_text()


@pytest.mark.parametrize(
    ("creation", "subject"),
    [
        ("create node n-edit --display-name old", "node n-edit"),
        ("create domain d-edit --parent global --display-name old", "domain d-edit"),
        (
            "create rollout global/r --filter tags:none --target-version 1 --display-name old",
            "rollout global/r",
        ),
        (
            "create role-binding global/b --role viewer --member user:x --reason old",
            "role-binding global/b",
        ),
        (
            f"create relationship {NODE} domains/global --type control --id e --description old",
            "relationship global/e",
        ),
        (
            "create artifact global/a --kind files --component c --component-version 1"
            f" --digest sha256:{'0' * 64} --payload-uri https://old.example/c",
            "artifact global/a",
        ),
    ],
)
def test_each_kind_can_be_edited_labeled_and_waited_for(
    top: Ctl, creation: str, subject: str
) -> None:
    run(top, creation)
    assert "nothing was changed" in run(Ctl(top.server, EDITOR="true"), f"edit {subject}").err

    run(Ctl(top.server, EDITOR=r"sed -i 's/\bold\b/new/'"), f"edit {subject}")
    run(top, f"label {subject} a=1 b=2 c=3")
    run(top, f"label {subject} a=4 b- d-")

    spec = spec_of(top, *subject.split())
    assert spec["labels"] == {"a": "4", "c": "3"}
    assert "new" in str(spec)
    label = "labels.a" if subject.startswith("node") else "spec.labels.a"
    run(top, f"wait {subject} --for {label}=4")
    top("wait", *subject.split(), "--for", f"{label}=5", *SOON, code=ExitCode.TIMEOUT)
    run(top, f"delete {subject}")
    run(top, f"wait {subject} --for delete")


@pytest.mark.parametrize(
    ("kind", "spec"),
    [
        ("supply-policy", "{minSlsaBuildLevel: 2}"),
        ("attestation-policy", "{pinnedRegisters: [boot.id]}"),
    ],
)
def test_the_first_edit_of_a_domains_policy_does_not_overwrite_another(
    top: Ctl, tmp_path: Path, kind: str, spec: str
) -> None:
    run(top, f"create domain {kind}-1 --parent global")
    edited, editor = tmp_path / "edited.yaml", tmp_path / "editor"
    edited.write_text(f"spec: {spec}")
    faster = f"EDITOR='cp {edited}' {sys.executable} -m souverix.cli.main edit {kind} {kind}-1"
    editor.write_text(f'{faster} && cp {edited} "$1"')
    ctl = Ctl(top.server, EDITOR=f"sh {editor}", TMPDIR=str(tmp_path))
    assert "changed" in run(ctl, f"edit {kind} {kind}-1", ExitCode.CONFLICT).out


def test_a_mistyped_condition_is_refused_at_once(top: Ctl) -> None:
    for line in (
        f"wait node {NODE} --for mode=LIFE",
        "wait rollout global/none --for state=DONE",
        "wait rollout global/none --for status=COMPLETED",
        "wait rollout global/none --for COMPLETED",
    ):
        run(top, line, ExitCode.USAGE)


def test_what_is_only_last_known_meets_no_condition(
    top: Ctl, linked: tuple[LinkProxy, LocalFederation]
) -> None:
    link, _ = linked
    condition = ("wait", "node", NODE, "--for", f"domain={ZONE}")
    summary = ("wait", "domain", TOP, "--for", "summary.subtree_node_count!=-1")
    top(*condition)
    top(*summary)
    link.cut()
    try:
        wait_until(lambda: "unknown" in top("get", "node", NODE).out, "the cut")
        assert "unknown" in top(*condition, *SOON, code=ExitCode.TIMEOUT).err
        assert "unknown" in top(*summary, *SOON, code=ExitCode.TIMEOUT).err
        Ctl(linked[1].server(ZONE))("create", "node", "unheard", "--domain", ZONE)
        top("wait", "node", "unheard", "--for", "delete", *SOON, code=ExitCode.TIMEOUT)
    finally:
        link.heal()
    top(*condition)


def test_a_change_of_many_nodes_says_how_many_and_needs_yes(top: Ctl, tmp_path: Path) -> None:
    count = FEW_NODES + 1
    nodes = [f"node: {{name: m-{n}, domain: many, spec: {{tags: [m]}}}}" for n in range(count)]
    fleet = tmp_path / "fleet.yaml"
    fleet.write_text("\n---\n".join(["domain: {name: many, spec: {parent: global}}", *nodes]))
    run(top, f"apply -f {fleet}")
    wait_until(
        lambda: len(run(top, "get nodes --domain many -o name").out.split()) == count, "the nodes"
    )
    fleet.write_text("policy: {name: many/filed, spec: {targetVersion: '3'}}")

    for line in (
        "create policy many/p --target-version 1",
        "set policy many/p --target-version 2",
        "delete policy many/p",
        f"apply -f {fleet}",
        "create rollout many/r --target-version 4",
        "set rollout many/r --target-version 5",
        "set domain many --quarantine-drift-score 90",
        "command restart --domain many",
        "label nodes --domain many site=north",
        "set lifecycle quarantine --filter tags:m --reason drill --exit-condition over",
    ):
        assert f"up to {count} nodes" in run(top, line, ExitCode.USAGE).err, line
        assert not run(top, "get nodes --domain many -o name --filter phase=QUARANTINED").out
        # A creation or deletion would fail now, if the first try had been carried out.
        confirmed = run(top, f"{line} --yes")
        assert f"{count} nodes" in confirmed.out + confirmed.err, line

    # These change few nodes, or none.
    run(top, "create policy many/canary --target-version 1 --node-tag canary")
    run(top, "set policy many/filed --display-name Filed")
    run(top, "label policy many/filed team=a")
    run(top, "command ping --domain many")


def test_apply_counts_a_node_once(top: Ctl, tmp_path: Path) -> None:
    count = FEW_NODES + 1
    fleet = tmp_path / "fleet.yaml"

    def declare(*documents: str) -> str:
        fleet.write_text("\n---\n".join(documents))
        return f"apply -f {fleet}"

    domains = [
        "domain: {name: outer, spec: {parent: global}}",
        "domain: {name: inner, spec: {parent: outer}}",
    ]
    nodes = [f"node: {{name: o-{n}, domain: inner}}" for n in range(count)]
    policy = "policy: {name: outer/a, spec: {targetVersion: '1'}}"
    run(top, declare(*domains, *nodes, policy))
    wait_until(
        lambda: len(run(top, "get nodes --domain inner -o name").out.split()) == count, "the nodes"
    )

    overlapping = declare(
        *(
            f"policy: {{name: {name}, spec: {{priority: 1}}}}"
            for name in ("outer/a", "outer/b", "inner/a")
        ),
        "node: {name: o-0, domain: inner, spec: {zone: north}}",
    )
    assert f"up to {count} nodes" in run(top, overlapping, ExitCode.USAGE).err


def test_a_zone_is_refused_a_policy_above_it_and_not_asked(
    linked: tuple[LinkProxy, LocalFederation],
) -> None:
    refused = Ctl(linked[1].server(ZONE)).run("create", "policy", "global/below")
    assert "DOMAIN_OUT_OF_REACH" in refused.err


def test_the_nodes_of_a_controller_that_has_never_synced_are_an_unknown_number(
    tmp_path: Path,
) -> None:
    plans = [
        DomainPlan(TOP, kind="global", level="global", log="sqlite"),
        DomainPlan(ZONE, TOP, log="sqlite"),
    ]
    fleet = tmp_path / "fleet.yaml"
    fleet.write_text("policy: {name: global/filed, spec: {targetVersion: '1'}}")
    with LocalFederation(tmp_path / "federation", plans) as federation:
        federation.start_controller(TOP)
        federation.wait_for_master(TOP)
        top = Ctl(federation.server(TOP))
        wait_until(lambda: ZONE in run(top, "get domains").out, "the zone")
        for line in ("create policy global/p --target-version 1", f"apply -f {fleet}"):
            assert "unknown number of nodes" in run(top, line, ExitCode.USAGE).err, line
            run(top, f"{line} --yes")
        run(top, "set policy global/p --display-name P")


def test_a_domain_selects_itself_and_the_subtree_adds_those_below(
    top: Ctl, linked: tuple[LinkProxy, LocalFederation]
) -> None:
    link, federation = linked
    with Clients(federation.address(TOP)) as above, Clients(federation.address(ZONE)) as zone:
        zone.create_policy(ZONE, "p", "v1")
        above.wait_for_policy(ZONE, "p", "v1")
        link.cut()
        try:
            zone.update_policy(ZONE, "p", "by-the-zone")
            wait_until(lambda: "unknown" in top("get", "node", NODE).out, "the cut")
            above.update_policy(ZONE, "p", "by-the-top")
        finally:
            link.heal()
    wait_until(lambda: top("get", "conflicts", "-o", "name").out, "the conflict")
    command = top("command", "ping", NODE, "-o", "json").json["command"]["id"]
    top("wait", "command", command, "--for", "done=true")

    for kind, mark in {
        "conflicts": "policies/p",
        "commands": command,
        "streams": ZONE,
        "audit": f'"domain": "{ZONE}"',
    }.items():
        assert mark not in top("get", kind, "--domain", TOP, "-o", "json").out, kind
        assert mark in top("get", kind, "--domain", TOP, "--subtree", "-o", "json").out, kind


def test_lifting_an_approval_that_a_domain_above_requires_warns(top: Ctl) -> None:
    run(top, "create domain strict --parent global --requires-approval")
    run(top, "create domain lax --parent strict")
    assert "strict above it requires" in run(top, "set domain lax --no-requires-approval").err
    assert "approval" not in run(top, "set domain strict --no-requires-approval").err
