"""A zone administrator performs everyday tasks in a browser, with the zone both connected and disconnected.

Each task uses only visible text and takes at most five steps from the home page. Results are verified through the API.
"""

import csv
import re
import sys
from collections.abc import Iterator
from typing import Any, NamedTuple

import pytest
from playwright.sync_api import Browser, Locator, Page, expect

from souverix.trust.identity import Kind
from tests.process.console.stage import (
    CONTESTED,
    CRANE,
    GATEWAY,
    HARBOUR,
    HARBOUR_ADMIN,
    MINE,
    MINE_ADMIN,
    NODE,
    REGION,
    REGION_ADMIN,
    TOP,
    SampleFederation,
)
from tests.process.console.windows import open_console_page
from tests.process.ctl import Ctl
from tests.support.processes import forked_programs
from tools.lab.waiting import wait_until

#: A step is a click that leads to another page, or sends a form.
MAX_STEPS = 5

pytestmark = pytest.mark.timeout(300)


class Zone(NamedTuple):
    stage: SampleFederation
    #: "linked" or "apart". It is in the names of what a test creates.
    link: str

    def run(self, line: str) -> Any:
        return self.stage.run(line, HARBOUR)

    def get(self, kind: str, name: str) -> Any:
        return self.run(f"get {kind} {HARBOUR}/{name}")[kind]

    def wait_for_job(self, name: str, state: str) -> None:
        wait_until(lambda: self.get("job", name)["rollout"].get("state", "").endswith(state), state)


class Job:
    """One user task, which starts on the home page."""

    def __init__(self, page: Page) -> None:
        self.page, self.main = page, page.get_by_role("main")
        self._steps = 0
        page.goto("/")

    def open(self, entry: str) -> None:
        self.click(entry, within=self.page.get_by_role("navigation", name="Menu"))

    def click(self, *texts: str, within: Locator | None = None) -> None:
        part = within or self.main
        for text in texts:
            self._steps += 1
            assert self._steps <= MAX_STEPS, f"{text!r} is step {self._steps}"
            link = part.get_by_role("link", name=text, exact=True)
            with self.page.expect_event("load"):
                link.or_(part.get_by_role("button", name=text, exact=True)).first.click()

    def field(self, label: str) -> Locator:
        return self.main.get_by_label(label, exact=True)

    def sees(self, *texts: str) -> None:
        for text in texts:
            expect(self.main).to_contain_text(text, use_inner_text=True)


@pytest.fixture(scope="module", params=["linked", "apart"])
def zone(request: pytest.FixtureRequest, stage: SampleFederation) -> Zone:
    if request.param == "apart":
        stage.cut(HARBOUR)
    return Zone(stage, request.param)


@pytest.fixture(scope="module")
def page(browser: Browser, stage: SampleFederation) -> Iterator[Page]:
    """One window for all jobs, because a new one takes longer than a job."""
    with open_console_page(browser, stage.console(HARBOUR_ADMIN)) as page:
        yield page


@pytest.fixture
def job(page: Page, zone: Zone) -> Job:
    return Job(page)


def test_a_node_is_added(job: Job, zone: Zone) -> None:
    node, federation = f"new-{zone.link}", zone.stage.federation
    job.click("Add a node")
    job.field("Node name").fill(node)
    job.click("Preview")
    job.sees(f"souverixctl create token {HARBOUR}")
    job.click("Add a node")
    token = re.findall(r"echo (\S+) \| sudo souverix-node join", job.main.inner_text())[0]
    machine = federation.directory / node
    machine.mkdir()
    (machine / "token").write_text(token)
    agent = [sys.executable, "-m", "souverix.node.main"]
    files = ["--config", f"{machine}/node.toml", "--state-dir", f"{machine}/state"]
    join = [*agent, "join", "--token-file", f"{machine}/token", "--no-start", *files]
    forked_programs.run(join).check_returncode()
    federation.start_program(node, [*agent, "run", *files])
    wait_until(lambda: zone.stage.count(f"id = {node} AND mode = LIVE", HARBOUR), "the new node")


def test_enrollments_are_approved_in_bulk(job: Job, zone: Zone) -> None:
    *chosen, other = (f"{name}-{zone.link}" for name in ("tug", "ferry", "stranger"))
    zone.stage.request_enrollment(HARBOUR, *chosen, other)
    job.open("Enrollments")
    for node in chosen:
        job.field(node).check()
    job.click("Approve selected")
    job.sees(*chosen)
    job.click("Approve")
    stages = [zone.get("enrollment", node)["stage"] for node in (*chosen, other)]
    assert stages == [f"ENROLLMENT_STAGE_{stage_name}" for stage_name in ("APPROVED", "APPROVED", "PENDING")]


def test_policy_is_created_after_a_validation_error_and_a_preview(job: Job, zone: Zone) -> None:
    name = f"lights-{zone.link}"
    job.open("Policies")
    job.click("Create policy")
    editor, invalid = job.field("Policy YAML"), _policy(f"{HARBOUR}/{name}", "configuration: dimmed")
    editor.fill(invalid)
    job.click("Preview")
    expect(editor).to_have_value(invalid)
    expect(editor).to_have_attribute("aria-invalid", "true")
    editor.fill(invalid.replace("dimmed", f"{{{zone.link}: dimmed}}"))
    job.click("Preview")
    job.sees(f"{zone.stage.count(at=HARBOUR)} nodes")
    assert name not in str(zone.run("get policies"))
    job.click("Create policy")
    assert _configuration(zone, name) == {zone.link: "dimmed"}


def test_a_policy_is_read_and_edited_with_a_preview(job: Job, zone: Zone) -> None:
    before = _configuration(zone, "outdoor")["heater"]
    job.open("Policies")
    job.click("outdoor")
    job.sees("heater", before)
    job.click("Edit policy")
    editor = job.field("Policy YAML")
    editor.fill(re.sub("heater: .*", f"heater: {zone.link}", editor.input_value()))
    job.click("Preview")
    change = re.compile(rf"heater\W+{before}\W+{zone.link}.*{CRANE}.*{GATEWAY}")
    expect(job.main.get_by_role("row", name=change)).to_be_visible()
    assert _configuration(zone, "outdoor") == {"heater": before}
    job.click("Save policy")
    assert _configuration(zone, "outdoor") == {"heater": zone.link}


def _policy(name: str, app: str, *fields: str) -> str:
    """Returns the YAML of a policy, given one field of the component `app` and other fields of the spec."""
    return "\n    ".join([f"policy:\n  name: {name}\n  spec:", "components:", f"  app: {{{app}}}", *fields])


def _configuration(zone: Zone, policy: str) -> Any:
    return zone.get("policy", policy)["spec"]["components"]["app"]["configuration"]


def test_a_rollout_is_planned_and_started(job: Job, zone: Zone) -> None:
    name = f"next-{zone.link}"
    node = f"{HARBOUR}-n12" if zone.link == "linked" else f"{HARBOUR}-n13"
    zone.run(f"set node {node} --tag {name}")
    job.open("Rollouts")
    job.click("Create policy")
    fields = (f"tags: [{name}]", "strategy: {waves: [{percent: 10}]}")
    job.field("Policy YAML").fill(_policy(f"{HARBOUR}/{name}", "targetVersion: souverix-rempart-1.6.0", *fields))
    job.click("Preview")
    job.sees("1 node to update")
    assert name not in str(zone.run("get rollouts"))
    job.click("Create policy")
    wait_until(lambda: "rempart-1.6.0" in str(zone.run(f"get node {node}")), "the new version")


def test_paused_rollout_shows_the_reason_and_can_be_stopped_from_its_page(job: Job, zone: Zone) -> None:
    name = f"tune-{zone.link}"
    failing = f"--action 'run-script tune' --filter 'id = {GATEWAY}'"
    zone.run(f"create job {HARBOUR}/{name} {failing}")
    zone.wait_for_job(name, "PAUSED")
    job.open("Rollouts")
    job.click(name)
    job.sees("Pause reason", f"{GATEWAY}: ", "did not complete the command: ")
    job.click("Abort rollout")
    job.field("Reason (for the audit log)").fill("the script is missing")
    job.click("Abort rollout")
    zone.wait_for_job(name, "ABORTED")


def test_nodes_running_a_package_are_found_and_exported(job: Job, zone: Zone) -> None:
    question = f"get affected-nodes openssl --domain {HARBOUR}"
    wait_until(lambda: not zone.run(question)["counts"].get("unknownNotRead"), "the SBOMs")
    job.open("Software")
    job.field("Package").fill("openssl")
    job.click("Search")
    nodes = {node["node"] for node in zone.run(question)["nodes"]}
    assert NODE in nodes
    assert set(job.main.get_by_role("rowheader").all_inner_texts()) == nodes
    with job.page.expect_download() as download:
        job.main.get_by_text("Export as CSV").click()
    rows = csv.DictReader(download.value.path().read_text("utf-8-sig").splitlines())
    assert {row["Node"] for row in rows} == nodes


@pytest.mark.parametrize(("button", "channel"), [("Keep this value", 11), ("Restore this value", 36)])
def test_conflict_can_be_resolved_for_either_side(job: Job, zone: Zone, button: str, channel: int) -> None:
    policy = next(domain for domain in CONTESTED if _is_contested(zone, domain))
    job.open("Conflicts")
    conflict = job.main.get_by_role("heading", name=policy).locator("..")
    for key, marked in (("channel", ["11", "36"]), ("band", [])):
        expect(conflict.get_by_role("row", name=key).locator("mark")).to_have_text(marked)
    job.click(button, within=conflict)
    expect(job.main.get_by_role("row", name="channel")).to_contain_text(str(channel))
    job.click(button)
    wait_until(lambda: not _is_contested(zone, policy), "the end of the conflict")
    assert _configuration(zone, policy)["channel"] == channel


def _is_contested(zone: Zone, policy: str) -> bool:
    return bool(zone.get("policy", policy).get("conflictedAspects"))


def test_audit_log_shows_who_changed_what_and_why(job: Job, zone: Zone) -> None:
    zone.run(f"label node {CRANE} berth=east-{zone.link} --reason 'moved while {zone.link}'")
    job.open("Audit log")
    job.field("Resource").fill(CRANE)
    job.click("Apply")
    entry = job.main.get_by_role("row", name=f"moved while {zone.link}")
    for text in ("ada", "berth", f"east-{zone.link}"):
        expect(entry).to_contain_text(text)
    expect(job.main).not_to_contain_text(NODE)


def test_a_colleague_gets_access(job: Job, zone: Zone) -> None:
    name, federation = f"colin-{zone.link}", zone.stage.federation
    tls = str(federation.certificates.leaf(TOP, Kind.USER, name))
    colleague = Ctl(federation.server(HARBOUR), SOUVERIX_TLS=tls)
    job.open("Access")
    job.click("Grant access")
    job.field("Members").fill(f"user:{name}")
    job.field("Role").select_option(label="Viewer")
    job.click("Preview")
    colleague("get", "node", NODE, code=5)
    job.click("Grant access")
    colleague("get", "node", NODE)
    colleague("command", "ping", NODE, code=5)


def test_outage_report_can_be_viewed(job: Job, zone: Zone) -> None:
    zone.run(f"create policy {HARBOUR}/fog-{zone.link} --node-tag horn --config app:horn=on")
    job.open("Outages")
    job.sees(CONTESTED[0] if zone.link == "linked" else "fog-apart")
    expect(job.main).not_to_contain_text("fog-linked")


def test_zone_explains_why_it_cannot_transfer_its_own_authority(job: Job) -> None:
    job.click(HARBOUR)
    job.sees(f"{HARBOUR}-control is the master-of-record for {HARBOUR}", f"administrator of {REGION}")
    expect(job.main.get_by_role("link", name="Transfer to")).to_have_count(0)


def test_region_transfers_domain_authority(browser: Browser, zone: Zone) -> None:
    def record() -> Any:
        return zone.stage.run(f"get domain {HARBOUR}", REGION)["domain"]["authority"]["record"]

    def hand_over(receiver: str) -> None:
        with open_console_page(browser, zone.stage.console(REGION_ADMIN)) as page:
            job = Job(page)
            job.click(HARBOUR, f"Transfer to {receiver}")
            job.sees(receiver)
            job.field("Reason (for the audit log)").fill("works at the site")
            job.click("Transfer authority")
            job.sees(f"{receiver} is the master-of-record" if zone.link == "linked" else "Transfer pending")

    region, site = f"{REGION}-control", f"{HARBOUR}-control"
    if zone.link == "apart":
        hand_over(region)
        assert (record()["masterOfRecord"], record()["nextMaster"]) == (site, region)
        return
    for receiver in (region, site):
        hand_over(receiver)
        assert record()["masterOfRecord"] == receiver
    wait_until(lambda: zone.run(f"get domain {HARBOUR}")["domain"]["authority"]["record"] == record(), "the zone")


@pytest.fixture(scope="module")
def bound_site(stage: SampleFederation) -> SampleFederation:
    """The mine is partitioned, and has no autonomy to change policies or versions."""
    stage.heal(MINE)
    stage.run(f"set authority {MINE} --autonomy isolated --reason unstaffed", REGION)
    wait_until(lambda: "unstaffed" in str(stage.run(f"get domain {MINE}", MINE)), "limits")
    stage.cut(MINE)
    return stage


@pytest.mark.parametrize(
    ("entry", "button", "field", "limit"),
    [
        ("Policies", "Create policy", "Policy YAML", "change policies"),
        ("Rollouts", "Create policy", "Policy YAML", "change policies"),
    ],
)
def test_action_beyond_the_sites_autonomy_is_rejected_with_a_reason(
    browser: Browser, bound_site: SampleFederation, entry: str, button: str, field: str, limit: str
) -> None:
    with open_console_page(browser, bound_site.console(MINE_ADMIN)) as page:
        job = Job(page)
        job.sees(f"{MINE} is disconnected from {REGION}", f"may not {limit}", "may not set versions")
        job.open(entry)
        job.click(button)
        job.field(field).fill(_policy(f"{MINE}/forbidden", "targetVersion: souverix-rempart-1.6.0"))
        job.click("Preview")
        expect(job.main.get_by_role("alert")).to_contain_text(f"may not {limit}")
        expect(job.main.get_by_role("button", name=button)).to_have_count(0)
    assert "forbidden" not in str(bound_site.run(f"get {entry.lower()}", MINE))
