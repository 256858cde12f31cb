"""Tests which measurements may change before, during and after an update."""

from typing import Any, NamedTuple

import pytest

from controller.fleet.attestation.baseline import (
    MAX_UPDATES,
    Baseline,
    Update,
    accept_installed_updates,
    add_planned_update,
    compute_configuration_value,
)
from controller.fleet.attestation.policy import accept_measurements, appraise
from controller.fleet.attestation.statement import Measurements, format_digest
from controller.fleet.attestation.states import AttestationEvidence
from souverix.trust.agent_proofs import NOT_INSPECTED, extend_register
from souverix.v1 import node_pb2
from tests.unit.controller.fleet.attestation.attestations import KEY, NOW_MS, build_expectation, register_value

PINNED = build_expectation("agent.program", "configuration", "files")
GATEWAY, BESIDE = "/opt/gateway", "/etc/beside"


class Host(NamedTuple):
    """A node's measurements. Numbers represent files, the agent's program and the configuration."""

    gateway: int = 1
    beside: int = 1
    program: int = 1
    config: int = 1
    #: The configuration digest of a second component. Empty: it has none.
    db: str = ""

    def measurements(self) -> Measurements:
        files = [(BESIDE, register_value(self.beside)), (GATEWAY, register_value(self.gateway))]
        configs = ({"db": self.db} if self.db else {}) | {"gateway": register_value(self.config)}
        registers = {
            "agent.program": register_value(self.program),
            "configuration": compute_configuration_value(configs),
            "files": format_digest(extend_register(bytes.fromhex(d[7:]) for _, d in files)),
        }
        parts = {"files": files, "configuration": [*configs.items()]}
        return Measurements(registers, "ed25519", KEY, "instance-1", NOW_MS, lambda name: parts.get(name, []))


def update(version: int = 0, config: int = 0, program: int = 0) -> Update:
    """Returns an update to a configuration, or to a version that installs the gateway with the same number."""
    update = Update(component="gateway")
    if version:
        update.version = f"{version}.0"
        update.measurements.files.add(name=GATEWAY, digest=register_value(version))
        update.measurements.files.add(name="/not/measured/here", digest=register_value(9))
    if config:
        update.config_hash = register_value(config)
        update.measurements.registers.add(register="configuration", value=register_value(config))
    if program:
        update.measurements.registers.add(register="agent.program", value=register_value(program))
    return update


def reports(version: int, config: int = 1, last: Any = "SUCCEEDED") -> node_pb2.ActualState:
    """Returns the report of a node that was updated to a version from the previous one."""
    state = node_pb2.ActualState()
    state.components.add(name="gateway", version=f"{version}.0", config_hash=register_value(config)).updates.add(
        version=f"{version}.0", previous_version=f"{version - 1}.0", state=f"UPDATE_STATE_{last}"
    )
    return state


def first_baseline() -> Baseline:
    new_baseline = appraise(Host().measurements(), PINNED, Baseline()).new_baseline
    assert new_baseline is not None
    return new_baseline


V1, V2, V3 = update(1), update(2), update(3)
AT_1, AT_2 = reports(1), reports(2)


@pytest.mark.parametrize(
    ("sent", "reported", "host", "holds"),
    [
        pytest.param([], AT_1, Host(), True, id="nothing changed"),
        pytest.param([], AT_2, Host(gateway=2), False, id="an update that was never sent"),
        pytest.param([V2], AT_1, Host(), True, id="not begun"),
        pytest.param([V2], AT_1, Host(gateway=2), True, id="the statement comes before the report"),
        pytest.param([V2], reports(2, last="VERIFYING"), Host(), True, id="in the middle, old"),
        pytest.param([V2], reports(2, last="VERIFYING"), Host(2), True, id="in the middle, new"),
        pytest.param([V2], AT_2, Host(gateway=2), True, id="installed"),
        pytest.param([V2], AT_2, Host(gateway=1), False, id="the old file came back"),
        pytest.param([V2], AT_2, Host(gateway=7), False, id="another file than stated"),
        pytest.param([V2], AT_2, Host(gateway=2, beside=2), False, id="a file beside it"),
        pytest.param([V2], AT_1, Host(gateway=1, beside=2), False, id="the new digest elsewhere"),
        pytest.param([V2], reports(1, last="ROLLED_BACK"), Host(), True, id="rolled back"),
        pytest.param([V2, V3], AT_2, Host(gateway=2), True, id="overtaken by the next"),
        pytest.param([V2, V3], AT_2, Host(gateway=3), True, id="already at the next"),
        pytest.param([V2, V3], reports(3), Host(gateway=3), True, id="two at a time"),
        pytest.param([V2, V3], reports(3), Host(gateway=2), False, id="back to one that is over"),
        pytest.param([V2, V1], AT_1, Host(gateway=1), True, id="called off"),
        pytest.param([V2, V1], AT_1, Host(gateway=2), False, id="called off, and installed"),
        pytest.param([update(config=2)], reports(1, 1), Host(config=2), True, id="configuration"),
        pytest.param([update(config=2)], reports(1, 2), Host(config=3), False, id="another one"),
        pytest.param([V2, update(config=2)], reports(2, 2), Host(2, config=2), True, id="one each"),
        pytest.param([update(2, program=2)], AT_2, Host(2, program=2), True, id="the agent"),
        pytest.param([update(2, program=2)], AT_2, Host(2, program=3), False, id="another agent"),
    ],
)
def test_only_measurements_declared_by_the_update_may_change(
    sent: list[Update], reported: node_pb2.ActualState, host: Host, holds: bool
) -> None:
    baseline = first_baseline()
    for update in sent:
        baseline = add_planned_update(baseline, update)
    verdict = appraise(host.measurements(), PINNED, accept_installed_updates(baseline, reported, NOW_MS))
    assert (verdict.evidence is AttestationEvidence.HOLDS) == holds


def test_only_the_unexpected_files_are_findings() -> None:
    baseline = add_planned_update(first_baseline(), V2)
    (finding,) = appraise(Host(gateway=2, beside=7).measurements(), PINNED, baseline).findings
    assert [(part.name, part.digest) for part in finding.parts] == [(BESIDE, register_value(7))]


def test_installed_update_is_no_longer_pending() -> None:
    baseline = accept_installed_updates(add_planned_update(first_baseline(), V2), AT_2, NOW_MS)
    assert appraise(Host(gateway=1).measurements(), PINNED, baseline).evidence is AttestationEvidence.CONTRADICTS
    assert baseline.updates[0].HasField("accept_time")
    # The node gets it again with each new link.
    assert add_planned_update(baseline, V2) is baseline
    assert accept_installed_updates(baseline, AT_2, NOW_MS + 1) is baseline


def test_late_artifact_measurements_apply_until_the_update_is_accepted() -> None:
    silent = Update(component="gateway", version="2.0")
    first = add_planned_update(first_baseline(), update(3))
    baseline = add_planned_update(add_planned_update(first, silent), V2)
    assert baseline.updates == (update(3), V2)


def test_update_that_changes_no_measurement_is_not_recorded() -> None:
    baseline = first_baseline()
    assert add_planned_update(baseline, Update(component="gateway", version="2.0")) is baseline
    assert add_planned_update(add_planned_update(baseline, V2), Update()).updates == (V2,)


def test_number_of_uninstalled_updates_is_limited() -> None:
    baseline = first_baseline()
    for version in range(2, 20):
        baseline = add_planned_update(baseline, update(version))
    assert [update.version for update in baseline.updates] == ["16.0", "17.0", "18.0", "19.0"]
    assert len(baseline.updates) == MAX_UPDATES


def test_operator_accepted_measurements_override_those_of_the_update() -> None:
    baseline = accept_installed_updates(add_planned_update(first_baseline(), V2), AT_2, NOW_MS)
    measurements = Host(gateway=7).measurements()
    after = accept_measurements(measurements.registers, KEY, PINNED, baseline)
    verdict = appraise(measurements, PINNED, accept_installed_updates(after, AT_2, NOW_MS))
    assert verdict.evidence is AttestationEvidence.HOLDS
    assert verdict.new_baseline is not None
    assert verdict.new_baseline.files[GATEWAY] == register_value(7)


@pytest.mark.parametrize(("back_to", "holds"), [("1.0", True), ("0.9", False)])
def test_previous_version_is_recognized_without_artifact_measurements(back_to: str, holds: bool) -> None:
    sent = update(2, config=2, program=2)
    baseline = accept_installed_updates(add_planned_update(first_baseline(), sent), reports(2, 2), NOW_MS)
    # A configuration change does not affect which version is the previous one.
    baseline = add_planned_update(baseline, update(config=3))
    baseline = accept_installed_updates(baseline, reports(2, 3), NOW_MS)
    baseline = add_planned_update(baseline, Update(component="gateway", version=back_to))
    verdict = appraise(Host(config=3).measurements(), PINNED, baseline)
    assert (verdict.evidence is AttestationEvidence.HOLDS) == holds


def test_version_that_was_never_attested_is_not_recognized() -> None:
    baseline = add_planned_update(add_planned_update(first_baseline(), V2), V3)
    baseline = accept_installed_updates(baseline, reports(3), NOW_MS)
    baseline = add_planned_update(baseline, Update(component="gateway", version="2.0"))
    assert appraise(Host(gateway=1).measurements(), PINNED, baseline).evidence is AttestationEvidence.CONTRADICTS


def beside(version: int) -> Update:
    """Returns an update of another component, which installs the other file with the same number."""
    update = Update(component="beside", version=f"{version}.0")
    update.measurements.files.add(name=BESIDE, digest=register_value(version))
    return update


def test_components_are_updated_and_accepted_separately() -> None:
    baseline = add_planned_update(add_planned_update(first_baseline(), V2), beside(2))
    only_gateway = reports(2)
    only_gateway.components.add(name="beside", version="1.0")
    baseline = accept_installed_updates(baseline, only_gateway, NOW_MS)
    for host, holds in ((Host(2, 1), True), (Host(2, 2), True), (Host(1, 2), False)):
        assert (appraise(host.measurements(), PINNED, baseline).evidence is AttestationEvidence.HOLDS) is holds
    both = reports(2)
    both.components.add(name="beside", version="2.0").updates.add(
        version="2.0", previous_version="1.0", state=node_pb2.UPDATE_STATE_SUCCEEDED
    )
    baseline = accept_installed_updates(baseline, both, NOW_MS)
    assert appraise(Host(2, 1).measurements(), PINNED, baseline).evidence is not AttestationEvidence.HOLDS
    back = add_planned_update(add_planned_update(baseline, Update(component="gateway", version="1.0")), beside(3))
    assert appraise(Host(1, 2).measurements(), PINNED, back).evidence is AttestationEvidence.HOLDS


def test_the_configuration_of_every_component_is_attested_until_its_removal() -> None:
    def holds(host: Host) -> bool:
        return appraise(host.measurements(), PINNED, baseline).evidence is AttestationEvidence.HOLDS

    baseline = first_baseline()
    assert not holds(Host(db=register_value(5)))

    added, reported = update(config=5), reports(1)
    added.component = "db"
    baseline = add_planned_update(baseline, added)
    assert holds(Host(db=register_value(5)))
    assert not holds(Host(config=5)), "the update is for another component"

    reported.components.add(name="db", config_hash=register_value(5))
    baseline = accept_installed_updates(baseline, reported, NOW_MS)
    assert [holds(Host(db=value)) for value in (register_value(5), register_value(6), "")] == [True, False, False]

    removal = Update(component="db", is_removal=True)
    removal.measurements.registers.add(register="configuration")
    baseline = add_planned_update(baseline, removal)
    assert holds(Host())
    baseline = accept_installed_updates(baseline, AT_1, NOW_MS)
    assert [holds(Host(db=value)) for value in (register_value(5), "")] == [False, True]


@pytest.mark.parametrize(
    ("host", "evidence"),
    [
        (Host(), AttestationEvidence.SILENT),
        (Host(config=2), AttestationEvidence.CONTRADICTS),
        (Host(program=2), AttestationEvidence.CONTRADICTS),
    ],
)
def test_an_uninspected_component_proves_nothing_and_hides_nothing(host: Host, evidence: AttestationEvidence) -> None:
    statement = host._replace(db=format_digest(NOT_INSPECTED)).measurements()
    assert appraise(statement, PINNED, first_baseline()).evidence is evidence
