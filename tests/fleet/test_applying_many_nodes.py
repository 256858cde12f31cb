"""`diff` and `apply` read and write many nodes with few RPCs, and treat each node as if it were alone."""

from collections import Counter
from collections.abc import Iterable
from functools import partialmethod
from pathlib import Path
from typing import Any

import pytest
import yaml

from souverix.cli.commands import fleet_files
from souverix.cli.commands.fleet_changes import plan_changes
from souverix.cli.commands.node_batches import BatchingWriter
from souverix.cli.exit_codes import ExitCode
from souverix.client import Client
from souverix.v1.node_pb2 import UpdateNodeRequest
from tests.fleet.fleet import Fleet

TWELVE = [f"n{number}" for number in range(12)]


@pytest.fixture
def rpcs(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Counts the CLI's reads and writes of nodes by method."""
    counts = Counter[str]()

    def count(client: Client, send: Any, request: Any, *arguments: Any) -> Any:
        method = type(request).__name__.removesuffix("Request")
        if "Node" in method and method != "CountNodes":
            counts[f"{method} (dry run)" if getattr(request, "validate_only", False) else method] += 1
        return send(client, request, *arguments)

    for name in ("call", "fetch_all"):
        monkeypatch.setattr(Client, name, partialmethod(count, getattr(Client, name)))
    return counts


def nodes(ids: Iterable[str], domain: str = "global", **spec: object) -> list[dict[str, Any]]:
    return [{"node": {"name": node_id, "domain": domain, "spec": spec}} for node_id in ids]


def write(fleet: Fleet, *documents: object) -> Path:
    file = fleet.directory / "fleet.yaml"
    file.write_text(yaml.safe_dump_all(documents))
    return file


def test_nodes_are_read_created_and_updated_in_batches(fleet: Fleet, rpcs: Counter[str]) -> None:
    ctl, ids = fleet.root.ctl, [f"{number:063}" for number in range(102)]
    domain = {"domain": {"name": "site", "spec": {"parent": "global"}}}
    created = ctl("apply -f", write(fleet, *nodes(ids, "site", zone="north"), domain))
    assert created.out.count("+ node ") == 102
    assert "103 changes applied" in created.err
    assert rpcs == {"ListNodes": 3, "BatchCreateNodes (dry run)": 2, "BatchCreateNodes": 2}

    rpcs.clear()
    file = write(fleet, *nodes(ids, "site", zone="south"), domain)
    assert ctl("apply --yes -f", file).out.count('spec.zone: "north" → "south"') == 102
    assert rpcs == {"ListNodes": 3, "BatchUpdateNodes": 2}

    rpcs.clear()
    assert "no changes" in ctl("apply -f", file).err
    assert rpcs == {"ListNodes": 3}


def test_each_node_gets_its_own_result(fleet: Fleet, rpcs: Counter[str]) -> None:
    ctl = fleet.root.ctl
    zone = fleet.add_controller("zone")
    ctl("apply -f", write(fleet, *nodes(["deleted", "elsewhere"])))
    ctl("delete node deleted --reason scrapped")
    rpcs.clear()

    ctl("set domain zone --requires-approval --yes")
    unapproved = nodes(["unapproved"], "zone")
    unapproved[0]["node"]["desiredState"] = {"components": {"app": {"targetVersion": "2.0"}}}
    file = write(fleet, *unapproved, *nodes(["deleted", "elsewhere", *TWELVE], "zone"))
    errors = ctl("apply -f", file, code=ExitCode.FAILED).err

    assert "12 changes applied" in errors
    assert "not applied: create node unapproved\nerror: FAILED_PRECONDITION" in errors
    assert "not applied: create node deleted\nerror: the resource was deleted manually" in errors
    assert "the node is in domain global, but the file specifies zone" in errors
    assert rpcs == {"ListNodes": 1, "BatchCreateNodes (dry run)": 1, "GetNode": 2, "BatchCreateNodes": 1}
    assert zone.node_ids(domain="zone") == sorted(TWELVE)


def test_a_concurrent_change_rejects_only_its_node(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    ctl = fleet.root.ctl
    ctl("apply -f", write(fleet, *nodes(TWELVE, zone="north")))

    def plan_then_edit(*arguments: Any, **options: Any) -> Any:
        plan = plan_changes(*arguments, **options)
        fleet.root.api.UpdateNode(UpdateNodeRequest(node={"name": "nodes/n3", "spec": {"region": "west"}}))
        return plan

    monkeypatch.setattr(fleet_files, "plan_changes", plan_then_edit)
    errors = ctl("apply --yes -f", write(fleet, *nodes(TWELVE, zone="south")), code=ExitCode.FAILED).err

    assert "11 changes applied" in errors
    assert "not applied: change node n3\nerror: ABORTED" in errors
    assert fleet.root.node("n3").spec.zone == "north"


def test_manual_changes_are_kept_until_they_are_committed(fleet: Fleet, rpcs: Counter[str]) -> None:
    ctl = fleet.root.ctl
    ctl("apply -f", write(fleet, *nodes(TWELVE, zone="north")))
    for node_id in TWELVE[:2]:
        ctl("set node", node_id, "--zone=south")
    ctl("apply --yes -f", write(fleet, *nodes(TWELVE, zone="north")), code=ExitCode.MANUAL_CHANGE)

    rpcs.clear()
    ctl("apply -f", write(fleet, *nodes(TWELVE[:2], zone="south"), *nodes(TWELVE[2:], zone="north")))
    assert rpcs == {"ListNodes": 1, "BatchUpdateNodes": 1}
    assert "12 changes applied" in ctl("apply --yes -f", write(fleet, *nodes(TWELVE, zone="east"))).err


def test_a_viewer_is_never_denied_and_an_operator_writes_only_its_own_domain(fleet: Fleet, rpcs: Counter[str]) -> None:
    ctl = fleet.root.ctl
    ctl("create domain site --parent global")
    user = fleet.add_user("bob", "viewer")
    ctl("create role-binding site/bob --role operator --member user:bob")
    file = write(fleet, *nodes(["g1", "g2"]), *nodes(TWELVE, "site"))

    ctl("diff -f", file, user=user, code=ExitCode.DIFFERENT)
    assert rpcs == {"ListNodes": 2, "GetNode": 14}

    errors = ctl("apply -f", file, user=user, code=ExitCode.FAILED).err
    assert errors.count("error: PERMISSION_DENIED") == 2
    assert fleet.root.node_ids() == sorted(TWELVE)


def test_an_operator_of_a_child_domain_creates_nodes_through_the_root(fleet: Fleet) -> None:
    ctl, zone = fleet.root.ctl, fleet.add_controller("zone")
    ctl("create node hidden")
    user = fleet.add_user("bob", "operator", "zone")

    hidden, new = (
        ctl("diff -f", write(fleet, *nodes([node_id], "zone")), user=user, code=ExitCode.DIFFERENT).out
        for node_id in ("hidden", "unused")
    )
    assert hidden == new.replace("unused", "hidden")

    assert "12 changes applied" in ctl("apply -f", write(fleet, *nodes(TWELVE, "zone")), user=user).err
    assert zone.node_ids(domain="zone") == sorted(TWELVE)

    # A node that the user may not read in its declared domain is not assumed to be new.
    assert "PERMISSION_DENIED" in ctl("diff -f", write(fleet, *nodes(["hidden"])), user=user, code=ExitCode.DENIED).err


def test_an_admin_of_a_child_domain_creates_subdomains_through_the_root(fleet: Fleet) -> None:
    ctl, zone = fleet.root.ctl, fleet.add_controller("zone")
    ctl("create domain hidden --parent global")
    user = fleet.add_user("bob", "domain-admin", "zone")

    def domain(domain_id: str, parent: str) -> dict[str, Any]:
        return {"domain": {"name": domain_id, "spec": {"parent": parent}}}

    policy = {"policy": {"name": "rack/base", "spec": {"priority": 1}}}
    file = write(fleet, domain("hall", "zone"), domain("rack", "hall"), policy, *nodes(TWELVE, "rack"))
    assert "15 changes applied" in ctl("apply -f", file, user=user).err
    assert zone.node_ids(domain="rack") == sorted(TWELVE)

    hidden, new = (
        ctl("diff -f", write(fleet, domain(domain_id, "zone")), user=user, code=ExitCode.DIFFERENT).out
        for domain_id in ("hidden", "unused")
    )
    assert hidden == new.replace("unused", "hidden")
    ctl("diff -f", write(fleet, domain("hidden", "global")), user=user, code=ExitCode.DENIED)


def test_a_malformed_name_is_reported_with_its_location(fleet: Fleet) -> None:
    file = write(fleet, *nodes([*TWELVE, "Edge_7"]))

    errors = fleet.root.ctl("apply -f", file, code=ExitCode.USAGE).err

    assert f"{file}, document 13: name 'nodes/Edge_7' is not of the form" in errors
    assert fleet.root.node_ids() == []


def test_an_interrupted_apply_reports_its_progress(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    send = BatchingWriter.write

    def interrupt(writer: BatchingWriter, request: Any) -> Any:
        if request.node_id == "n3":
            raise KeyboardInterrupt
        return send(writer, request)

    monkeypatch.setattr(BatchingWriter, "write", interrupt)
    errors = fleet.root.ctl("apply -f", write(fleet, *nodes(TWELVE)), code=ExitCode.INTERRUPTED).err

    assert "at least 3 of 12 changes applied" in errors
