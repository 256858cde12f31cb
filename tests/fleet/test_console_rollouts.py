"""Following and controlling the rollouts of policies and jobs in the console."""

import html
import re

import pytest

from souverix.console.pages.attention import next_step_link
from souverix.v1 import attention_pb2
from tests.fleet.console import console_page
from tests.fleet.fleet import Fleet
from tests.fleet.node_config import delivered_config
from tests.fleet.wide import add_regions
from tests.process.console.consoles import visible_text

POLICY, PAGE = "domains/global/policies/sip", "/domains/global/rollouts/sip"


def button(fleet: Fleet, title: str) -> str:
    """Returns the address of a button on the rollout's page."""
    (address,) = re.findall(f'href="([^"]+)">{title}<', console_page(fleet, PAGE).text)
    return html.unescape(address)


def fix_button(domain: str, command: str) -> str:
    """Returns the address of the button of a vulnerability item that offers a command."""
    item = attention_pb2.AttentionItem(
        kind=attention_pb2.ATTENTION_KIND_VULNERABILITY, domain=domain, next_step=f"souverixctl {command}"
    )
    return next_step_link(item, "/").url


@pytest.mark.parametrize(("action", "is_degraded"), [("abort", True), ("undo", False)])
def test_a_revision_is_rolled_back(fleet: Fleet, action: str, is_degraded: bool) -> None:
    node = fleet.add_node("n1")
    fleet.root.ctl("create policy global/sip --config app:port=1 --soak-time 1s --yes")
    fleet.advance(seconds=30)
    fleet.root.ctl("set policy global/sip --config app:port=2 --soak-time 10m --yes")
    fleet.advance(seconds=30)
    assert delivered_config(node) == {"port": 2}
    assert f"/do/{action}-rollout" in console_page(fleet, PAGE).text

    console_page(fleet, f"/do/{action}-rollout?name={POLICY}", {})
    fleet.advance(seconds=30)

    assert delivered_config(node) == {"port": 1}
    for page in (PAGE, f"/{POLICY}"):
        assert ("policy is degraded" in console_page(fleet, page).text) is is_degraded
    assert ("aborted" in console_page(fleet, "/nodes/n1").text) is is_degraded


def test_an_unapproved_rollout_shows_where_it_waits_and_its_yaml(fleet: Fleet) -> None:
    fleet.root.ctl("create policy global/base --config app:port=1 --needs-approval --yes")
    fleet.advance(seconds=5)

    text = console_page(fleet, "/domains/global/rollouts/base").text

    assert "Not started" in text
    assert "user other than the author must approve" in text
    assert "before the first wave" in text
    assert "needsApproval: true" in text


def test_a_stable_revision_cannot_be_aborted(fleet: Fleet) -> None:
    fleet.add_node("n1")
    fleet.root.ctl("create policy global/sip --config app:port=1 --soak-time 1s --yes")
    fleet.advance(seconds=30)
    fleet.root.ctl("rollout pause global/sip")

    assert "/do/abort-rollout" not in console_page(fleet, PAGE).text
    assert "already stable" in console_page(fleet, f"/do/abort-rollout?name={POLICY}").text


def test_status_warns_of_a_misspelled_component(fleet: Fleet) -> None:
    fleet.add_node("n1")
    fleet.root.ctl("create policy global/sip --version spi=2 --config app:port=1 --soak-time 1s")
    fleet.advance(seconds=30)

    for text in (fleet.root.ctl("rollout status global/sip").err, console_page(fleet, PAGE).text):
        assert re.findall(r"selected node reports component (\w+)", text) == ["spi"]


def test_a_job_is_controlled_separately_from_a_policy_of_the_same_name(fleet: Fleet) -> None:
    fleet.root.ctl("create node offline")
    fleet.root.ctl("create policy global/sip --config app:port=1 --wave 10% --yes")
    fleet.root.ctl("create job global/sip --action restart --yes")
    fleet.advance(seconds=10)
    assert "selects this node" in console_page(fleet, "/nodes/offline").text

    console_page(fleet, "/do/pause-rollout?name=domains/global/jobs/sip&job=yes", {})

    assert "Pause reason" in console_page(fleet, "/domains/global/jobs/sip").text
    assert "Rollout status" in console_page(fleet, PAGE).text


def test_the_policy_form_shows_the_plan_and_the_current_waves(fleet: Fleet) -> None:
    fleet.add_node("n1")
    wave = "canary: 10% tags:lab; min-succeeded=1"
    fleet.root.ctl(f"create policy global/sip --config app:port=1 --wave '{wave}' --yes")

    assert "minSucceeded: 1" in console_page(fleet, f"/do/edit-policy?name={POLICY}").text
    creation = "/do/create-policy?domain=global"
    spec = "{components: {db: {configuration: {port: 1}}}, strategy: {maxUnavailable: 1}}"
    typed = {"document": f"policy: {{name: global/db, spec: {spec}}}"}
    assert "node to update" in console_page(fleet, creation, typed).text


def test_the_job_form_shows_the_plan(fleet: Fleet) -> None:
    fleet.add_node("n1")
    form = "/do/create-job?domain=global&id=j&action=restart&needs-approval=yes"

    text = console_page(fleet, form).text
    assert "node to run the job" in text
    assert "job requires another user" in text

    console_page(fleet, form, {})
    assert "global/j" in fleet.root.ctl("get jobs").out


def test_a_deleted_policy_keeps_its_revisions(fleet: Fleet) -> None:
    fleet.root.ctl("create policy global/sip --version sip=2.0 --wave 10% --yes")
    fleet.root.ctl("delete policy global/sip --yes")

    assert "sip=2.0" in console_page(fleet, PAGE).text


def test_an_undo_shows_its_plan_and_warns_if_files_own_the_policy(fleet: Fleet) -> None:
    fleet.add_node("n1")
    fleet.root.ctl("create policy global/sip --config app:port=1")
    fleet.root.ctl("label policy global/sip souverix/owner=voice")
    fleet.root.ctl("set policy global/sip --config app:port=2 --soak-time 1s")
    fleet.advance(seconds=30)

    form = console_page(fleet, button(fleet, "Undo rollout")).text

    assert "node to update" in form
    assert "<ins><code>1</code></ins>" in form
    assert "managed by files owned by voice" in form


def test_a_rollout_is_promoted(fleet: Fleet) -> None:
    fleet.add_node("n1")
    fleet.root.ctl("create policy global/sip --config app:port=1 --wave tags:lab")
    fleet.advance(seconds=15)

    console_page(fleet, button(fleet, "Promote rollout"), {})

    assert "promotion of 1-" in fleet.root.ctl("rollout history global/sip").out


def test_a_strategy_is_removed(fleet: Fleet) -> None:
    fleet.root.ctl("create policy global/sip --config app:port=1 --wave 10%")

    console_page(fleet, button(fleet, "Remove strategy"), {})

    spec = fleet.root.ctl("get policy global/sip -o json").json["policy"]["spec"]
    assert spec == {"components": {"app": {"configuration": {"port": 1}}}}
    assert "Remove strategy" not in console_page(fleet, PAGE).text


def test_a_freeze_is_overridden_with_a_reason(fleet: Fleet) -> None:
    node = fleet.add_node("n1")
    fleet.root.ctl("create policy global/sip --config app:port=1 --soak-time 1s")
    fleet.advance(seconds=30)
    fleet.root.ctl("set domain global --freeze '2020-01-01/2099-01-01 audit' --yes")
    fleet.root.ctl("set policy global/sip --config app:port=2")

    console_page(fleet, button(fleet, "Override freezes"), {})
    fleet.advance(seconds=30)
    assert delivered_config(node) == {"port": 1}

    page = console_page(fleet, button(fleet, "Override freezes"), {"reason": "ticket 4711"})
    fleet.advance(seconds=30)
    assert delivered_config(node) == {"port": 2}
    assert "<q>ticket 4711</q>" in page.text


@pytest.mark.parametrize(
    "command",
    [
        "set policy global/sip --version sip=2 --wave 10%",
        "create policy global/fix-sip --version sip=2 --node-tag a --node-tag b --priority -1 --wave 10%",
    ],
)
def test_the_fix_button_writes_the_same_policy_as_the_offered_command(fleet: Fleet, command: str) -> None:
    fleet.root.ctl("create policy global/sip --version sip=1 --version db=1 --config sip:port=1")
    expected = fleet.root.ctl(command, "--dry-run", "-o", "json").json["policy"]

    console_page(fleet, fix_button("global", command), {})

    written = fleet.root.ctl("get policy -o json", expected["name"]).json["policy"]
    assert written["spec"] == expected["spec"]


def test_button_for_an_already_declared_fix_links_to_its_rollout_or_node(fleet: Fleet) -> None:
    fleet.root.ctl("create domain zone --parent global --kind edge-zone")
    fleet.root.ctl("create node n1 --domain zone")
    fleet.root.ctl("create policy global/sip --version sip=2 --wave 10%")
    fleet.advance(seconds=10)

    for domain in ("global", "zone"):
        page = console_page(fleet, fix_button(domain, "rollout status global/sip"))
        assert "Rollout status" in page.text
    assert fix_button("zone", "command apply-desired n1") == "/nodes/n1"


def test_the_page_shows_where_a_rollout_is_waiting(fleet: Fleet) -> None:
    zone, island = fleet.add_controller("zone"), fleet.add_air_gapped_controller("island")
    fleet.root.send_bundle(island)
    for name, controller in (("n1", fleet.root), ("z1", zone), ("i1", island)):
        fleet.add_node(name, controller)
    fleet.root.ctl("create policy global/sip --config app:port=1 --soak-time 1s --yes")
    for sender, receiver in ((fleet.root, island), (island, fleet.root)):
        fleet.advance(seconds=30)
        sender.send_bundle(receiver)
    fleet.root.ctl("set policy global/sip --config app:port=2 --soak-time 1h --wave 'lab: id = n1'")
    fleet.advance(seconds=10)
    fleet.partition(zone)
    fleet.advance(seconds=180)

    text = " ".join(re.sub("<[^>]+>", "", console_page(fleet, PAGE).text).split())

    assert "Not safe to advance yet" in text
    assert "Waiting in global (wave: lab)" in text
    # The island has completed only the previous revision.
    assert re.search(
        "zone ◆ autonomous unreachable Last known.* global updating .* island ◆ autonomous air-gapped", text
    )
    share = console_page(fleet, "/domains/zone/rollouts/global.sip").text
    assert "No failures known in zone, but the data is not current" in share
    assert "<dt>Waiting in" not in share
    assert "sign mode-autonomous" not in console_page(fleet, PAGE, at=zone).text


def test_rows_agree_with_the_total_before_a_region_reports(fleet: Fleet) -> None:
    add_regions(fleet, regions=1, zones=4)
    fleet.root.ctl("create policy global/sip --config gateway:port=1 --soak-time 1h --yes")
    fleet.advance(seconds=10)

    text = visible_text(console_page(fleet, PAGE))

    assert "0 of 4 4 deferred" in text
    assert text.count("0 of 1 1 deferred") == 4
    assert "z0000-gw-0 deferred no report on this rollout yet from z0000" in text


def test_a_zone_user_sees_the_outcome_of_only_that_zone(fleet: Fleet) -> None:
    fleet.add_node("z1", fleet.add_controller("zone"))
    fleet.add_node("elsewhere")
    user = fleet.add_user("zoe", "viewer", "zone")
    fleet.root.ctl("create policy global/sip --config app:port=1 --soak-time 1m --wave 'id != elsewhere'")

    for headline in ("No failures in zone so far", "Finished in zone without failures"):
        fleet.advance(seconds=50)
        page = console_page(fleet, "/domains/zone/rollouts/global.sip", user=user).text
        assert headline in page
        assert "elsewhere" not in page
