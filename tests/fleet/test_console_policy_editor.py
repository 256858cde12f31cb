"""The policy editor writes only its own policy, and never loses the user's edits or a concurrent edit."""

import html
import re
from pathlib import Path
from typing import Any

import httpx

from tests.fleet.console import console_page
from tests.fleet.fleet import Fleet
from tests.fleet.wide import add_regions

EDIT, CREATE = "/do/edit-policy?name=global/sip", "/do/create-policy?domain=global"


def get_form(page: httpx.Response) -> dict[str, str]:
    fields = re.findall(r'name="(etag|before|previewed)" value="([^"]*)"', page.text)
    fields += re.findall(r'name="(document)"[^>]*>([^<]*)', page.text)
    return {name: html.unescape(value) for name, value in fields}


def get_spec(fleet: Fleet) -> Any:
    return fleet.root.ctl("get policy global/sip -o json").json["policy"]["spec"]


def test_an_edit_of_the_exported_file_keeps_secrets_and_the_owner(fleet: Fleet, tmp_path: Path) -> None:
    (tmp_path / "secret").write_text("hunter2")
    fleet.root.ctl(f"create policy global/sip --priority 1 --secret app:key={tmp_path}/secret")
    fleet.root.ctl("label policy global/sip souverix/owner=voice")
    fleet.root.ctl("export", tmp_path / "files")
    text, before = (tmp_path / "files/global/policies/sip.yaml").read_text(), get_spec(fleet)
    assert get_form(console_page(fleet, EDIT))["document"] == text
    assert "No changes to save" in console_page(fleet, EDIT, {}).text

    edit = {"document": text.replace("priority: 1", "priority: 2")}
    assert "owned by voice" in console_page(fleet, EDIT, edit).text
    unseen_edit = {"document": text.replace("priority: 1", "priority: 3")}
    assert "No changes were made" in console_page(fleet, EDIT, edit, unseen_edit).text
    assert get_form(console_page(fleet, EDIT, edit, {"token": "expired"})).items() >= edit.items()
    assert get_spec(fleet) == before

    console_page(fleet, EDIT, edit, {})
    assert get_spec(fleet) == before | {"priority": 2}


def test_a_rejected_document_is_kept_and_marked(fleet: Fleet) -> None:
    fleet.root.ctl("create domain zone --parent global --kind edge-zone")
    fleet.root.ctl("create policy global/sip --priority 1")
    for url, name, spec, line in (
        (EDIT, "global/other", "priority: 2", "2"),
        (CREATE, "zone/other", "priority: 2", "2"),
        (CREATE, "global/sip", "priority: 2", "2"),
        (CREATE, "global/NAME", "priority: 2", "2"),
        (EDIT, "global/sip", "labels: {souverix/owner: me}", "4"),
        (EDIT, "global/sip", "strategy:\n\n      onFailure: panic # Why not?", "6"),
    ):
        text = f"policy:\n  name: {name}\n  spec:\n    {spec}"
        page = console_page(fleet, url, {"document": text}, {})
        assert re.findall(r">Line (\d+)<", page.text) == [line], text
        assert get_form(page)["document"] == text
    assert get_spec(fleet) == {"priority": 1}
    assert "other" not in fleet.root.ctl("get policies").out


def test_a_concurrent_edit_or_deletion_loses_nothing(fleet: Fleet) -> None:
    fleet.root.ctl("create policy global/sip --priority 1 --config app:a=1")
    text = get_form(console_page(fleet, EDIT))["document"].replace(": 1", ": 2")
    confirmed = get_form(console_page(fleet, EDIT, {"document": text}))
    fleet.root.ctl("set policy global/sip --priority 7 --config app:b=3")

    assert "also changed policy.spec.priority" in console_page(fleet, EDIT, confirmed).text
    assert get_spec(fleet)["priority"] == 7
    console_page(fleet, EDIT, confirmed, {})
    assert get_spec(fleet)["components"]["app"]["configuration"] == {"a": 2, "b": 3}

    fleet.root.ctl("delete policy global/sip --yes")
    page = console_page(fleet, f"{EDIT}&document=x", confirmed)
    assert "was deleted while" in page.text
    assert get_form(page)["document"] == text


def test_a_large_policy_is_saved_or_else_kept(fleet: Fleet) -> None:
    fleet.root.ctl("create policy global/sip --config app:a=VALUE")
    text = get_form(console_page(fleet, EDIT))["document"]

    for size in (70_000, 300_000):  # Too large for the controller, and for the editor.
        edit = {"document": text.replace("VALUE", "x" * size)}
        page = console_page(fleet, EDIT, edit)
        assert 'role="alert"' in page.text
        assert get_form(page).items() >= edit.items()

    comment = "#" * 100_000  # URL encoding triples its size.
    console_page(fleet, EDIT, {"document": text.replace("VALUE", "new") + comment}, {})
    assert get_spec(fleet)["components"]["app"]["configuration"] == {"a": "new"}


def test_markup_in_a_document_is_escaped(fleet: Fleet) -> None:
    markup = "</textarea><img>"
    for spec in (f"{markup}: 1", f"components: {{app: {{configuration: {{a: {markup}}}}}}}"):
        text = f"policy: {{name: global/sip, spec: {{{spec}}}}}"
        page = console_page(fleet, CREATE, {"document": text, "reason": f'">{markup}'})
        assert "<img>" not in page.text
        assert get_form(page)["document"] == text


def test_a_link_with_a_malformed_name_is_a_bad_request(fleet: Fleet) -> None:
    for url in (
        f"{CREATE}&id=../x",
        f"{CREATE}&id=..",
        f"{CREATE}&id=a/b&version=app=1",
        "/do/create-policy?domain=..&id=x",
        "/do/create-policy?domain=../x",
        "/do/edit-policy?name=global/..",
    ):
        assert console_page(fleet, url).status_code == 400, url


def test_a_malformed_name_in_the_text_is_not_blamed_on_the_controller(fleet: Fleet) -> None:
    document = "policy: {name: global/.., spec: {priority: 1}}"

    page = console_page(fleet, CREATE, {"document": document})

    assert get_form(page)["document"].strip() == document
    assert "the controller returned" not in page.text


def test_the_plan_names_only_a_few_unreachable_domains(fleet: Fleet) -> None:
    (region,) = add_regions(fleet, regions=1, zones=10)
    region.set_links(range(10), is_up=False)
    fleet.advance(seconds=15)

    document = "policy: {name: global/sip, spec: {components: {sip: {targetVersion: '2'}}}}"
    plan = console_page(fleet, CREATE, {"document": document}).text
    assert plan.count("cannot be reached") == 8
    assert "current data from 2 more domains" in plan
