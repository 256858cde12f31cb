"""A stored policy name or `apply-config` changes no node, and tells the operator what to do."""

import re
from pathlib import Path
from unittest import mock

from souverix.v1 import attention_pb2
from tests.fleet.early_data.early_fleet import EarlyFleet
from tests.fleet.node_config import delivered_config

#: From the named policy and the node's override. The policy `base`, which selects all nodes, has another port.
NAMED_CONFIG = {"port": 5070, "site": "harbour"}


def find_items(early: EarlyFleet, subject: str) -> list[attention_pb2.AttentionItem]:
    return [item for item in early.root.attention("UNSUPPORTED_DATA") if item.resource.endswith(subject)]


def remove_policy_line(filename: str) -> None:
    file = Path(filename)
    file.write_text(re.sub(r" +policy: special\n", "", file.read_text()))


def test_a_node_that_names_a_policy_keeps_its_configuration(early: EarlyFleet) -> None:
    root, node = early.root, early.start("relay", "named")
    assert delivered_config(node) == NAMED_CONFIG

    root.ctl("set policy global/base --config app:port=5061 --yes")
    root.ctl("command apply-desired named --wait", code=1)
    root.restart()
    early.fleet.advance(seconds=60)

    assert delivered_config(node) == NAMED_CONFIG
    assert "names the policy special" in root.ctl("get drift named").out
    [item] = find_items(early, "nodes/named")
    assert "names the policy special" in item.cause


def test_an_edit_that_keeps_the_policy_name_says_how_to_remove_it(early: EarlyFleet) -> None:
    early.start()

    error = " ".join(early.root.ctl("set desired-state named --config app:site=quay", code=4).err.split())

    assert "names the policy special" in error
    assert "souverixctl edit node named" in error


def test_tags_replace_the_policy_name(early: EarlyFleet) -> None:
    root, node = early.root, early.start("relay", "named")
    [item] = find_items(early, "nodes/named")

    assert delivered_config(node) == NAMED_CONFIG
    root.ctl("set node named --tag special")
    with mock.patch("click.edit", remove_policy_line):
        root.ctl(item.next_step.removeprefix("souverixctl "))
    early.fleet.advance(seconds=60)

    assert not find_items(early, "nodes/named")
    assert delivered_config(node) == NAMED_CONFIG
    root.ctl("set policy global/special --config app:port=5071 --yes")
    early.fleet.advance(seconds=10)
    assert delivered_config(node) == NAMED_CONFIG | {"port": 5071}


def test_an_applied_configuration_stays_and_is_reported_as_drift(early: EarlyFleet) -> None:
    node = early.start("configured")

    assert early.get_outcome("applied config") == "SUCCEEDED"
    assert delivered_config(node) == {"port": 5080}
    assert "5080" in early.root.ctl("get drift configured").out


def test_a_queued_apply_config_is_rejected(early: EarlyFleet) -> None:
    early.start("configured")

    assert early.get_outcome("unsent config") == "REJECTED ACTION_REMOVED"
    subjects = [item.resource for item in early.root.attention("COMMAND_UNSUCCESSFUL")]
    assert f"commands/{early.command_ids['unsent config']}" in subjects


def test_a_job_with_apply_config_waits_until_it_is_deleted(early: EarlyFleet) -> None:
    root, node = early.root, early.start("configured")
    [item] = find_items(early, "jobs/configure")
    assert "apply-config is no longer supported" in item.cause
    assert "apply-config is no longer supported" in root.ctl("rollout status --job global/configure -o json").out

    root.ctl(item.next_step.removeprefix("souverixctl "))
    early.fleet.advance(seconds=10)

    assert not find_items(early, "jobs/configure")
    assert "command_accepted" not in node.log
