"""The preview of a bundle equals what its import then does, for random edits on both sides of an air gap.

The oracle shares no logic with the preview. It compares the list methods before and after the real import, watches the
nodes' daemons, and remembers who made each edit. Use `--seeds` and `--first-seed` to run more histories.
"""

import json
import random
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from souverix.trust.secret_values import PREFIX
from tests.fleet.fleet import Controller
from tests.fleet.replication import create_policy, policy_versions, stream_heads, update_policy
from tests.fleet.sites import Sites

STRATEGY = {"maxUnavailable": 10, "soakTime": "5s"}
SECRET = "hunter2-hunter2"

#: Long enough for several rollouts on a few nodes.
SETTLE_S = 120

EDITS_PER_TRIP = 3

#: The `souverixctl get` arguments for each kind of resource that a preview must list. The root's commands do not count.
LISTINGS = ("policies", "artifacts", "jobs", "commands --domain island", "role-bindings", "revocations")

Resources = dict[str, Any]


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    first_seed, count = map(metafunc.config.getoption, ("--first-seed", "--seeds"))
    metafunc.parametrize("seed", range(first_seed, first_seed + count))


def test_the_preview_equals_what_the_import_does(sites: Sites, seed: int) -> None:
    choices = random.Random(seed)
    history = History(sites, choices)
    root, island, edits = history.root, history.island, history.list_edits()
    choices.shuffle(edits)
    in_transit: list[Path] = []

    for number, edit in enumerate(edits, 1):
        edit(f"{number + 1}.0")
        if number % EDITS_PER_TRIP:
            continue
        sites.wait(choices.choice((1, SETTLE_S)))
        in_transit += root.export_bundle(island)
        # Bundles arrive late, repeatedly, together and out of order.
        history.check_import(choices.sample(in_transit[-2:], 1) + in_transit[-1:] * choices.randrange(2))
        if choices.random() < 0.5:
            history.check_return()
    history.check_import(root.export_bundle(island))
    history.check_return()


class History:
    """A root with one node, and an air-gapped island with three."""

    def __init__(self, sites: Sites, choices: random.Random) -> None:
        self._sites, self._choices = sites, choices
        root = self.root = sites.fleet.root
        island = self.island = sites.fleet.add_air_gapped_controller("island")
        # The oracle must read the root's resources at the island, which the island's own users may not.
        user = sites.fleet.add_user("ida", "fleet-admin")
        root.send_bundle(island)
        island.admin = user
        sites.wait(1)
        sites.add_node("n1")
        self._daemons = [sites.add_node(name, island) for name in ("i1", "i2", "i3")]
        create_policy(island, "island/shared")
        create_policy(root, "global/old")
        island.send_bundle(root)
        root.ctl("create policy global/lab --node-tag lab --config sip:lab=1 --soak-time 5s --yes")
        sites.wait(10)
        root.send_bundle(island)

    def list_edits(self) -> list[Callable[[str], object]]:
        """Returns the edits of a history. Each takes a version that no other edit uses."""
        sites, root, island = self._sites, self.root, self.island

        def pick_node() -> str:
            return self._choices.choice(self._daemons).name

        def release(version: str) -> None:
            sites.publish(version)
            sites.push(version, STRATEGY)

        def edit_on_both_sides(version: str) -> None:
            for side in self._choices.sample((root, island), 2):
                update_policy(side, "island/shared", f"{side.id}-{version}")
                sites.wait(1)

        def toggle_policy(version: str) -> None:
            if "old" in policy_versions(root, "global"):
                root.ctl("delete policy global/old --yes")
            else:
                create_policy(root, "global/old", version)

        return [
            release,
            release,
            edit_on_both_sides,
            toggle_policy,
            toggle_policy,
            lambda version: create_policy(island, "island/local", version),
            lambda _: root.ctl("create policy global/db --node-tag db --secret db:key=- --yes", stdin=SECRET),
            lambda version: root.ctl(f"set desired-state {pick_node()} --version sip={version}"),
            lambda _: root.ctl(f"set node {pick_node()} --tag lab"),
            lambda _: root.ctl(f"command restart {pick_node()} --component sip --yes"),
            lambda _: root.ctl("command ping n1 i1 --ttl 1d"),
            lambda _: root.ctl("command ping n1"),
            lambda _: root.ctl(
                "create job global/restart --soak-time 5s --yes",
                *("--action", "restart sip", "--filter", f'id != "{pick_node()}"'),
            ),
            lambda _: root.ctl("create role-binding global --role viewer --member user:eve"),
            lambda _: root.ctl("pki revoke user:mallory --domain global --reason lost"),
        ]

    def check_import(self, files: list[Path]) -> None:
        """Previews and imports files at the island, and compares the predicted restarts with the real ones."""
        for daemon in self._daemons:
            daemon.restarts.clear()
        preview = check_changes(self.island, self.root, files)
        self._sites.wait(SETTLE_S)

        predicted = {node for restart in preview.get("restarts", ()) for node in restart["nodes"]}
        assert predicted == {daemon.name for daemon in self._daemons if daemon.restarts}
        assert "nodes/n1" not in json.dumps(preview)

    def check_return(self) -> None:
        """Previews and imports the island's bundle at the root."""
        files = self.island.export_bundle(self.root)
        assert "restarts" not in check_changes(self.root, self.island, files)


def check_changes(at: Controller, exporter: Controller, files: list[Path]) -> Any:
    """Previews and imports files, compares the listed changes with the real ones, and returns the preview."""
    before, storage = read_resources(at), read_storage(at)

    review = at.ctl("bundle import --dry-run -o json", *files)

    assert (read_resources(at), read_storage(at)) == (before, storage)
    assert SECRET not in review.out
    assert PREFIX not in review.out

    results = map(json.loads, at.ctl("bundle import -o json", *files).out.splitlines())
    after = read_resources(at)

    for expected, result in zip(review.json["results"], results, strict=True):
        for count in ("eventsApplied", "eventsRepeated", "rejectedBatches"):
            assert expected.get(count) == result.get(count)
    changes = {
        change["name"]: change for change in review.json["preview"].get("changes", ()) if is_visible_in_listings(change)
    }
    operations = {name: change["operation"].rpartition("_")[2] for name, change in changes.items()}
    assert operations == find_operations(before, after)
    for name, change in changes.items():
        check_change(change, before.get(name, {}), after.get(name, {}), at, exporter)
    return review.json["preview"]


def check_change(change: Any, old: Any, new: Any, at: Controller, exporter: Controller) -> None:
    """Checks a listed change against a resource before and after the import. A missing resource is empty."""
    # The island's jobs issue commands of their own.
    author = new.get("principal") or f"user:{exporter.admin}"
    assert change["authors"] == [author]
    assert ("conflicts" in change) == is_new_conflict(old, new)
    for conflict in change.get("conflicts", ()):
        assert conflict["localAuthor"] == f"user:{at.admin}"
        assert conflict.get("localWins", False) == (old["spec"] == new["spec"])
    if change["kind"] == "BUNDLE_CHANGE_KIND_POLICY":
        old_fields, new_fields = (flatten("policy", policy.get("spec", {})) for policy in (old, new))
        assert {
            normalize(field_change["field"]): (field_change.get("oldValue"), field_change.get("newValue"))
            for field_change in change.get("fields", ())
            if field_change["field"].startswith("policy.")
        } == {
            path: (old_fields.get(path), new_fields.get(path))
            for path in old_fields | new_fields
            if old_fields.get(path) != new_fields.get(path)
        }
    elif change["kind"] == "BUNDLE_CHANGE_KIND_RELEASE":
        assert change["release"]["version"] == new["spec"]["version"]


def is_visible_in_listings(change: Any) -> bool:
    """Returns False for the changes to nodes and rollouts, which the daemons reveal instead."""
    paths = [field_change["field"] for field_change in change.get("fields", ())]
    is_rollout = paths and all(path.startswith("rollout.") for path in paths)
    return change["kind"] != "BUNDLE_CHANGE_KIND_OTHER" and not is_rollout


def is_new_conflict(old: Any, new: Any) -> bool:
    return "conflictedAspects" in new and "conflictedAspects" not in old


def find_operations(before: Resources, after: Resources) -> dict[str, str]:
    operations = dict.fromkeys(after.keys() - before.keys(), "CREATE")
    operations |= dict.fromkeys(before.keys() - after.keys(), "DELETE")
    for name in before.keys() & after.keys():
        old, new = before[name], after[name]
        if old.get("spec") != new.get("spec") or is_new_conflict(old, new):
            operations[name] = "UPDATE"
    return operations


def normalize(path: str) -> str:
    """Makes the JSON and protobuf spellings of a field path equal."""
    return path.replace("_", "").replace('"', "").lower()


def flatten(path: str, value: Any) -> dict[str, str]:
    """Returns the leaves of a JSON value by path, as a review displays them."""
    if isinstance(value, dict):
        leaves = (flatten(f"{path}.{key}", item) for key, item in value.items())
        return {path: text for leave in leaves for path, text in leave.items()}
    text = ", ".join(value) if isinstance(value, list) else str(value)
    return {normalize(path): '"(hidden)"' if text.startswith(PREFIX) else text}


def read_resources(at: Controller) -> Resources:
    """Returns the resources that the public API shows, by name."""
    resources: Resources = {}
    for kind in LISTINGS:
        document = at.ctl(f"get {kind} -o json").json
        for items in (value for value in document.values() if isinstance(value, list)):
            resources |= {item["name"]: item for item in items if "name" in item}
    return resources


def read_storage(at: Controller) -> object:
    """Returns the heads of all streams, and the content of all files in the data directory."""
    files = {path: path.read_bytes() for path in at.data_dir.rglob("*") if path.is_file()}
    return files, [stream_heads(at, domain) for domain in ("global", "island")]
