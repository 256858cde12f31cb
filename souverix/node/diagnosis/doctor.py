"""Diagnoses why an agent or relay cannot reach its controller."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial

from souverix.diagnosis.findings import CheckOutcome, CheckStep, Finding, first_failure
from souverix.diagnosis.steps import Answer, Destination
from souverix.diagnosis.walk import as_warnings, check_link_role, diagnose_destination
from souverix.node.diagnosis.check import (
    Installation,
    LoadedInstallation,
    find_config_warnings,
    find_pin_warnings,
    load_installation,
)
from souverix.node.errors import OperatorActionRequired, StateUnavailable
from souverix.node.key_status import diagnose_key
from souverix.node.link.addresses import AddressBook
from souverix.node.status import is_running, link_status
from souverix.trust.channels import ClientTls
from souverix.trust.errors import FilesUnusable

_RENEWAL_ADVICE = "run `souverix-node recover`; if recovery is rejected, re-enroll this machine with a new token"


def diagnose(installation: Installation, timeout_s: float) -> list[Finding]:
    """Checks the configuration, the network path to each address and the running service, and returns the findings."""
    with installation.service.as_user() as user:
        try:
            loaded_installation = load_installation(installation)
        except (OperatorActionRequired, StateUnavailable) as error:
            remedy = f"fix the configuration, or give user {user} access to the file"
            if isinstance(error.__cause__, FilesUnusable):
                remedy += "; on a new machine, run `souverix-node join` with a token to get a certificate"
            return [Finding(CheckStep.SETTINGS, CheckOutcome.FAILED, str(error), remedy)]
        settings = loaded_installation.settings
        findings = [
            Finding(
                CheckStep.SETTINGS,
                CheckOutcome.OK,
                f"configuration of {settings.node} is valid (checked as user {user})",
            ),
            *find_config_warnings(settings),
            *find_pin_warnings(installation.file, settings),
        ]
        if settings.tls is not None:
            findings.append(diagnose_key(settings.tls.key))
            if findings[-1].outcome is CheckOutcome.FAILED:
                # Every TLS handshake would fail.
                return [*findings, _check_running_service(installation)]
    probe = partial(diagnose_destination, environment=installation.service.environment, timeout_s=timeout_s)
    with ThreadPoolExecutor() as pool:
        controller_findings, *enrollment_findings = pool.map(
            probe, _list_destinations(installation, loaded_installation)
        )
    failure = first_failure(controller_findings)
    if settings.connect_interval_s and failure is not None and failure.is_network_check:
        remedy = (
            f"if the uplink is powered off between scheduled connections, turn it on and retry; otherwise {failure.fix}"
        )
        controller_findings[controller_findings.index(failure)] = replace(failure, fix=remedy)
    findings += controller_findings
    findings += as_warnings(finding for group in enrollment_findings for finding in group)
    return [*findings, _check_running_service(installation)]


def _list_destinations(installation: Installation, loaded: LoadedInstallation) -> Iterator[Destination]:
    """Yields the destinations to test: first the controller, then its enrollment listener."""
    address_book, certificate, tls = AddressBook(loaded.settings), loaded.certificate, None
    if certificate is not None:
        tls = certificate.controller_tls() if installation.is_relay else certificate.agent_tls()
    yield Destination(
        name="controller",
        setting="controllers",
        addresses=tuple(address_book.controllers),
        tls=tls,
        renewal=_RENEWAL_ADVICE,
        check_role=partial(_check_role, loaded),
    )
    if certificate is not None and address_book.enrollment:
        controller_tls = certificate.controller_tls()
        yield Destination(
            name="enrollment listener",
            setting="enrollment",
            addresses=tuple(address_book.enrollment),
            tls=ClientTls(controller_tls.roots_pem, controller_tls.server_name, verifier=controller_tls.verifier),
            renewal=_RENEWAL_ADVICE,
        )


def _check_role(installation: LoadedInstallation, response: Answer) -> Finding:
    if response.link.agent_key not in (b"", installation.agent_key):
        node = installation.settings.node
        return Finding(
            CheckStep.ROLE,
            CheckOutcome.FAILED,
            f"the agent key in the state directory does not match the key that the controller has pinned for {node}",
            f"if the state directory was lost, run `souverixctl delete agent-key {node} --reason "
            f"TEXT`; if another machine is using the ID {node}, give this machine a different ID",
        )
    return check_link_role(response, "resolve the error reported by the controller")


def _check_running_service(installation: Installation) -> Finding:
    """Checks the running service, which may use an outdated configuration or fail only on a real link."""
    subject = "relay" if installation.is_relay else "agent"
    unit, state_dir = installation.service.unit, installation.state_dir
    if not is_running(state_dir):
        remedy = f"systemctl enable --now {unit}; journalctl --unit {unit}" if unit else f"start the {subject}"
        message = f"no {subject} is running with state directory {state_dir}"
        return Finding(CheckStep.SERVICE, CheckOutcome.FAILED, message, remedy, subject)
    is_healthy, message = link_status(state_dir)
    if is_healthy:
        return Finding(CheckStep.SERVICE, CheckOutcome.OK, message, subject=subject)
    remedy = "the service retries automatically; restart it if it is stuck or its configuration has changed"
    return Finding(CheckStep.SERVICE, CheckOutcome.FAILED, message, remedy, subject)
