"""Finds out why an agent or a relay does not reach its controller."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial

from souverix.diagnosis.findings import CheckOutcome, CheckStep, Finding, first_failure
from souverix.diagnosis.steps import Answer, Destination
from souverix.diagnosis.walk import as_warnings, check_link_role, diagnose_destination
from souverix.node.diagnosis.check import Installation, Loaded, load, warnings_about
from souverix.node.diagnosis.pins import warnings_about_pins
from souverix.node.errors import OperatorActionRequired, StateUnavailable
from souverix.node.key_status import key_finding
from souverix.node.link.addresses import AddressBook
from souverix.node.status import is_running, link_status
from souverix.trust.channels import ClientTls
from souverix.trust.errors import FilesUnusable

_RENEWAL = (
    "run `souverix-node recover`; if that is refused, enroll this machine again with a new token"
)


def examine(installation: Installation, timeout_s: float) -> list[Finding]:
    """Returns the findings about the settings, the path to each address, and the running program."""
    with installation.service.as_user() as user:
        try:
            loaded = load(installation)
        except (OperatorActionRequired, StateUnavailable) as error:
            cure = f"correct the settings, or give user {user} access to the file"
            if isinstance(error.__cause__, FilesUnusable):
                cure += "; a new machine gets its certificate by a token: souverix-node join"
            return [Finding(CheckStep.SETTINGS, CheckOutcome.FAILED, str(error), cure)]
        settings = loaded.settings
        findings = [
            Finding(CheckStep.SETTINGS, CheckOutcome.OK, f"{settings.node}, loaded as user {user}"),
            *warnings_about(settings),
            *warnings_about_pins(installation.file, settings),
        ]
        if settings.tls is not None:
            findings.append(key_finding(settings.tls.key))
            if findings[-1].outcome is CheckOutcome.FAILED:
                return [*findings, _running_program(installation)]  # each handshake would fail
    test = partial(
        diagnose_destination, environment=installation.service.environment, timeout_s=timeout_s
    )
    with ThreadPoolExecutor() as pool:
        to_controller, *to_enrollment = pool.map(test, _destinations(installation, loaded))
    failure = first_failure(to_controller)
    if settings.connect_interval_s and failure is not None and failure.is_of_network:
        cure = f"if the uplink is off between visits, switch it on and repeat; otherwise {failure.cure}"
        to_controller[to_controller.index(failure)] = replace(failure, cure=cure)
    findings += to_controller
    findings += as_warnings(finding for each in to_enrollment for finding in each)
    return [*findings, _running_program(installation)]


def _destinations(installation: Installation, loaded: Loaded) -> Iterator[Destination]:
    """Yields the listeners for the link, and then those for enrollment."""
    book, certificate, tls = AddressBook(loaded.settings), loaded.certificate, None
    if certificate is not None:
        tls = certificate.to_controller() if installation.is_relay else certificate.agent_tls()
    yield Destination(
        name="controller",
        setting="controllers",
        addresses=tuple(book.controllers),
        tls=tls,
        renewal=_RENEWAL,
        check_role=partial(_check_role, loaded),
    )
    if certificate is not None and book.enrollment:
        own = certificate.to_controller()
        yield Destination(
            name="enrollment listener",
            setting="enrollment",
            addresses=tuple(book.enrollment),
            tls=ClientTls(own.roots_pem, own.server_name),
            renewal=_RENEWAL,
        )


def _check_role(loaded: Loaded, answer: Answer) -> Finding:
    if answer.link.agent_key not in (b"", loaded.agent_key):
        node = loaded.settings.node
        return Finding(
            CheckStep.ROLE,
            CheckOutcome.FAILED,
            f"the controller has pinned another agent key of {node} than the one in the state directory",
            f"if the state directory was lost: souverixctl delete agent-key {node} --reason TEXT; "
            f"if another machine is {node}, "
            "give this one another id",
        )
    return check_link_role(answer, "do what the message says")


def _running_program(installation: Installation) -> Finding:
    """The running program may have older settings than the file, or be refused for a cause that only a link shows."""
    subject = "relay" if installation.is_relay else "agent"
    unit, state_dir = installation.service.unit, installation.state_dir
    if not is_running(state_dir):
        cure = f"systemctl enable --now {unit}; journalctl --unit {unit}" if unit else "start it"
        message = f"no {subject} runs with {state_dir}"
        return Finding(CheckStep.SERVICE, CheckOutcome.FAILED, message, cure, subject)
    is_in_order, message = link_status(state_dir)
    if is_in_order:
        return Finding(CheckStep.SERVICE, CheckOutcome.OK, message, subject=subject)
    cure = "it tries again by itself; restart it if it hangs, or if its settings have changed since its start"
    return Finding(CheckStep.SERVICE, CheckOutcome.FAILED, message, cure, subject)
