"""Changes that arrive while a node soaks an update, and components that roll back together."""

import pytest

from souverix.v1 import drift_pb2
from tests.fleet.sites import Daemon, Sites

DAY = "86400s"


@pytest.fixture
def components(sites: Sites) -> tuple[Daemon, Daemon]:
    """The components `sip` and `exporter` of node n1, both at version 1.0 of the policy `global/app`."""
    sip = sites.add_node("n1")
    exporter = sites.add_exporter(sip)
    sites.wait(15)
    sites.ctl("create policy global/app --version sip=1.0 --version exporter=1.0 --soak-time 120s --yes")
    sites.wait_until(lambda: sites.get_state("global/app") == "COMPLETED")
    return sip, exporter


def start_soak(sites: Sites, soak_time: str = "120s") -> None:
    """Lets n1 soak version 2.0 of both components."""
    sites.ctl(f"set policy global/app --version exporter=2.0 --version sip=2.0 --soak-time {soak_time} --yes")
    sites.wait_until(lambda: get_step_state(sites) == "soaking")


def get_step_state(sites: Sites) -> str:
    return next((step.state for step in sites.fleet.root.node("n1").steps), "")


def get_delays(sites: Sites) -> str:
    return "; ".join(delay.message for delay in sites.fleet.root.node("n1").drift.delays)


def test_components_that_are_updated_together_end_on_one_revision(
    sites: Sites, components: tuple[Daemon, Daemon]
) -> None:
    sip, exporter = components
    start_soak(sites)
    plan = sites.ctl("set policy global/app --version sip=3.0 --yes")
    sites.wait(45)
    waiting = "the soak of exporter, which lasts until at least 20"
    assert "the change waits on soaking nodes, such as n1" in plan.out + plan.err
    assert waiting in get_delays(sites)
    assert waiting in sites.ctl("rollout status global/app").out

    exporter.crashes_on = "2.0"
    sites.wait(300)

    assert sip.versions[:2] == ["2.0", "1.0"]
    assert (sip.version, exporter.version) == ("1.0", "1.0")


def test_an_override_waits_until_the_soak_has_passed(sites: Sites, components: tuple[Daemon, Daemon]) -> None:
    sip, _ = components
    start_soak(sites)
    assert "waiting for the soak of sip" in sites.ctl("set desired-state n1 --version sip=2.1 --dry-run").err
    sites.ctl("set desired-state n1 --version sip=2.1")
    sites.wait(60)
    assert sip.versions == ["2.0"]
    assert sites.fleet.root.node("n1").drift.state == drift_pb2.DRIFT_STATE_OUT_OF_DATE
    assert "the change is waiting for the soak of sip, which lasts until at least" in get_delays(sites)

    sites.wait_until(lambda: sip.version == "2.1", timeout_s=120)
    assert sip.versions == ["2.0", "2.1"]


def test_a_step_that_meets_an_unreported_soak_waits_without_timing_out(
    sites: Sites, components: tuple[Daemon, Daemon]
) -> None:
    sip, _ = components
    sites.ctl("set policy global/app --version sip=2.0 --soak-time 300s --node-timeout 60s --yes")
    sites.wait_until(lambda: sip.version == "2.0", step_s=1)
    sites.wait(11)  # The daemon is up, and has yet to stay healthy.
    sites.ctl("set policy global/app --version sip=3.0 --soak-time 10s --yes")
    sites.wait(200)
    assert (sip.versions, get_step_state(sites)) == (["2.0"], "draining")
    assert "waiting for the soak of sip" in sites.ctl("rollout status global/app").out

    sites.wait_until(lambda: sites.get_state("global/app") == "COMPLETED")
    assert sip.versions == ["2.0", "3.0"]


@pytest.mark.parametrize("command", ["abort global/app --reason slow", "undo global/app --yes"])
def test_a_rollback_interrupts_a_soak_and_does_not_delay_the_fix(
    sites: Sites, components: tuple[Daemon, Daemon], command: str
) -> None:
    sip, exporter = components
    start_soak(sites, DAY)
    sites.ctl(f"rollout {command}")
    sites.wait(60)
    assert (sip.versions, exporter.versions) == (["2.0", "1.0"], ["2.0", "1.0"])
    assert get_step_state(sites) == "soaking"

    sites.ctl("set policy global/app --version sip=2.1 --version exporter=1.0 --yes")
    sites.wait_until(lambda: sip.version == "2.1", timeout_s=60)


@pytest.mark.parametrize("change", ["policy global/app --yes", "desired-state n1"])
def test_an_exception_interrupts_a_soak_and_the_node_rolls_back_first(
    sites: Sites, components: tuple[Daemon, Daemon], change: str
) -> None:
    sip, exporter = components
    start_soak(sites, DAY)
    sites.ctl(f"set {change} --version sip=2.1")
    sites.wait(20)
    sites.ctl("rollout override global/app --reason vulnerability")
    sites.wait(120)

    assert (sip.versions, exporter.versions) == (["2.0", "1.0", "2.1"], ["2.0", "1.0", "2.0"])
    assert (get_step_state(sites), sites.get_state("global/app")) == ("soaking", "RUNNING")


def test_a_component_that_rolled_back_with_another_follows_once_that_one_is_fixed(
    sites: Sites, components: tuple[Daemon, Daemon]
) -> None:
    sip, exporter = components
    sites.ctl("set policy global/app --version exporter=2.0 --version sip=2.0-bad --yes")
    sites.wait_until(lambda: sites.get_state("global/app") == "PAUSED")
    sites.wait(60)
    sites.ctl("set desired-state n1 --version sip=2.1")
    sites.wait(60)
    assert (sip.version, exporter.version) == ("2.1", "1.0"), "the new step obeys the pause"

    sites.ctl("rollout resume global/app --reason fixed")
    sites.wait_until(lambda: get_step_state(sites) == "soaking")
    assert (sip.versions, exporter.versions) == (["2.0-bad", "1.0", "2.1"], ["2.0", "1.0", "2.0"])


def test_an_edit_that_waited_for_a_failed_soak_needs_a_retry(sites: Sites, components: tuple[Daemon, Daemon]) -> None:
    sip, _ = components
    start_soak(sites)
    sites.ctl("set desired-state n1 --config sip:log=debug")
    sip.crashes_on = "2.0"
    sites.wait(200)
    assert sip.versions == ["2.0", "1.0"]
    assert "the change would repeat the failed update of sip" in get_delays(sites)

    sip.crashes_on = "bad"
    sites.ctl("rollout retry global/app")
    sites.wait_until(lambda: get_step_state(sites) == "soaking")
    assert sip.version == "2.0"


def test_an_exception_takes_a_component_over_from_the_soak_of_another_policy(
    sites: Sites, components: tuple[Daemon, Daemon]
) -> None:
    sip, exporter = components
    start_soak(sites, DAY)
    sites.ctl("create policy global/fix --version sip=1.1 --priority 9 --soak-time 60s --yes")
    sites.wait(30)
    assert sip.versions == ["2.0"]

    sites.ctl("rollout override global/fix --reason vulnerability")
    sites.wait_until(lambda: sites.get_state("global/fix") == "COMPLETED")
    assert (sip.versions, exporter.versions[:2]) == (["2.0", "1.0", "1.1"], ["2.0", "1.0"])
    sites.wait_until(lambda: (exporter.version, get_step_state(sites)) == ("2.0", "soaking"))
    assert sites.get_state("global/app") == "RUNNING"


@pytest.mark.parametrize(
    ("kind", "change", "versions"),
    [("policy", "--version sip=1.1 --priority 9", ["1.1"]), ("job", "--action 'restart sip'", ["1.0"])],
)
def test_an_exception_overtakes_the_soak_of_another_component(
    sites: Sites, components: tuple[Daemon, Daemon], kind: str, change: str, versions: list[str]
) -> None:
    sip, exporter = components
    sites.ctl(f"set policy global/app --version exporter=2.0 --soak-time {DAY} --yes")
    sites.wait_until(lambda: get_step_state(sites) == "soaking")
    sites.ctl(f"create {kind} global/fix {change} --soak-time 30s --yes")
    name = "global/fix" if kind == "policy" else "--job global/fix"
    sites.ctl(f"rollout override {name} --reason vulnerability")
    sites.wait(120)

    assert (sip.versions, exporter.versions) == (versions, ["2.0"])
    assert [step.state for step in sites.fleet.root.node("n1").steps] == ["succeeded", "soaking"]
