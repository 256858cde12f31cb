"""Diagnoses why a replica is not serving or cannot reach its parent."""

import asyncio
import contextlib
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import grpc

from controller.config.file import load_config, member_bind_address
from controller.config.sections import ConfigError, ControllerConfig, ParentSection
from controller.diagnosis.check import StartupCheckResult, check_startup
from controller.eventlog.errors import LogError
from controller.eventlog.membership import ADDRESS_CHANGE_ADVICE
from controller.replica.configured_log import external_log_exists
from souverix.diagnosis.findings import CheckOutcome, CheckStep, Finding, first_failure
from souverix.diagnosis.service import Service, explain_unbindable
from souverix.diagnosis.steps import Answer, Destination, RouteProbe
from souverix.diagnosis.walk import as_warnings, check_link_role, diagnose_destination
from souverix.dial.dialer import Dialer, run_blocking
from souverix.dial.routes import Route
from souverix.formatting import enum_field_name
from souverix.trust.channels import ClientTls
from souverix.trust.errors import KeyUnavailable
from souverix.v1 import authority_pb2, controller_pb2, controller_pb2_grpc

_RENEWAL_HINT = (
    "if the controller has its domain's CA, start it to renew the certificate; otherwise issue a "
    "certificate with: souverixctl pki issue controller"
)

#: Sync modes in which it is normal for the parent to be unreachable.
_INTERMITTENT_MODES = (authority_pb2.SYNC_MODE_MANUAL, authority_pb2.SYNC_MODE_OPPORTUNISTIC)


@dataclass(slots=True)
class ReplicaDiagnosis:
    """The diagnostic findings, and the status reported by the running replica."""

    findings: list[Finding]
    #: None if the replica did not respond.
    status: controller_pb2.GetStatusResponse | None = None
    #: None unless the replica is the leader.
    peers: controller_pb2.ListPeersResponse | None = None


def load_as_service(path: Path, service: Service) -> tuple[ControllerConfig, StartupCheckResult]:
    """Loads and checks the configuration as the service user. The first finding identifies that user.

    Raises `ConfigError`, `LogError` or `OSError`.
    """
    # A file that no systemd unit uses may be a draft that only its author can read, so load it before switching user.
    config = None if service.unit else load_config(path)
    with service.as_user() as user:
        config = config or load_config(path)
        startup = asyncio.run(check_startup(config))
    identity = config.controller
    message = f"controller {identity.id} of domain {identity.domain}, loaded as user {user}"
    startup.findings.insert(0, Finding(CheckStep.SETTINGS, CheckOutcome.OK, message))
    return config, startup


def diagnose(path: Path, service: Service, timeout_s: float) -> ReplicaDiagnosis:
    """Checks the configuration, the event log, the local listener and the connection to the parent."""
    try:
        config, startup = load_as_service(path, service)
    except (ConfigError, LogError, OSError) as error:
        remedy = "correct the setting or file, and make sure that the service user can read it"
        return ReplicaDiagnosis([Finding(CheckStep.SETTINGS, CheckOutcome.FAILED, str(error), remedy)])
    diagnosis = ReplicaDiagnosis([*startup.findings, *_test_log(config, timeout_s)])
    diagnosis.findings += _test_ca_key(config, startup, service)
    listener_findings = _test_own_listener(config, startup.tls(), service, timeout_s)
    if first_failure(listener_findings) is not None:
        diagnosis.findings += _test_member_address(config, timeout_s)
    diagnosis.findings += listener_findings
    _fetch_replica_status(diagnosis, config.listen.address, startup.tls(), timeout_s)
    if config.parent is not None:
        diagnosis.findings += _test_parent(config.parent, startup, diagnosis, service, timeout_s)
    return diagnosis


def _test_log(config: ControllerConfig, timeout_s: float) -> Iterator[Finding]:
    """Checks an external etcd cluster. A local event log is covered by the listener check."""
    if config.log.kind == "etcd" and config.log.endpoints:
        try:
            asyncio.run(asyncio.wait_for(external_log_exists(config.log), timeout_s))
        except (LogError, TimeoutError) as error:
            message = str(error) or f"etcd did not respond within {timeout_s:g} s"
            remedy = "restore etcd's quorum, or correct log.endpoints and [log.access]"
            yield Finding(CheckStep.SERVICE, CheckOutcome.FAILED, message, remedy, "event log")
        else:
            yield Finding(CheckStep.SERVICE, CheckOutcome.OK, "etcd is reachable", subject="event log")


def _test_member_address(config: ControllerConfig, timeout_s: float) -> Iterator[Finding]:
    """Checks whether a replica that is not serving has lost the address at which its etcd peers look for it.

    An address behind NAT is not local either, so the finding is only a warning while the member is stopped.
    """
    address = config.log.member_address
    if not address or not (problem := explain_unbindable(address)):
        return
    listener = member_bind_address(config)
    member = Destination(name="etcd member", setting="log.member_address", addresses=(listener,), tls=None)
    is_running = RouteProbe(member, Route(listener, listener), timeout_s).run().has_passed
    outcome = CheckOutcome.FAILED if is_running else CheckOutcome.WARNING
    message = f"the host's address may have changed: its etcd member is registered at {address} ({problem})"
    remedy = f"make that address reach this host again, for example in DNS. If you cannot: {ADDRESS_CHANGE_ADVICE}"
    yield Finding(CheckStep.SERVICE, outcome, message, remedy, "event log")


def _test_ca_key(config: ControllerConfig, startup: StartupCheckResult, service: Service) -> Iterator[Finding]:
    """Creates a test signature if the CA key is in a PKCS#11 token."""
    finding = partial(Finding, CheckStep.SERVICE, subject="CA key")
    if (key := startup.pkcs11_key) is not None:
        try:
            with service.as_user():
                key.check()
        except KeyUnavailable as error:
            remedy = (
                "connect the PKCS#11 token, or correct its PIN or ca.key; certificate issuance resumes automatically"
            )
            yield finding(CheckOutcome.FAILED, str(error), remedy)
        else:
            yield finding(CheckOutcome.OK, f"test signature with {key.uri.name} succeeded")
    elif config.ca is not None and config.ca.key:
        remedy = (
            "restart the leader with ca.key set; if the warning persists, run `souverixctl get attention` for the cause"
        )
        yield finding(CheckOutcome.WARNING, "ca.key is set, but the CA key is still stored in a file", remedy)


def _test_own_listener(
    config: ControllerConfig, tls: ClientTls | None, service: Service, timeout_s: float
) -> list[Finding]:
    """Checks that this replica accepts connections and that a leader is known."""
    address, unit = config.listen.address, service.unit
    destination = Destination(
        name="this replica",
        setting="listen.address",
        addresses=(address,),
        tls=tls,
        renewal=_RENEWAL_HINT,
        check_role=_check_leadership,
    )
    findings = RouteProbe(destination, Route(address, address), timeout_s).run().findings
    if (last_finding := findings[-1]).step is CheckStep.ROUTE and last_finding.outcome is CheckOutcome.FAILED:
        remedy = f"systemctl enable --now {unit}; journalctl --unit {unit}" if unit else "start the controller"
        message = f"the replica is not running or is still replaying its event log ({last_finding.message})"
        findings = [Finding(CheckStep.SERVICE, CheckOutcome.FAILED, message, remedy)]
    return [replace(finding, subject=f"{destination.name} {address}") for finding in findings]


def _check_leadership(response: Answer) -> Finding:
    if not response.HasField("standby"):
        return Finding(CheckStep.ROLE, CheckOutcome.OK, "the replica is the leader")
    if leader := response.standby.leader_address:
        return Finding(CheckStep.ROLE, CheckOutcome.OK, f"the replica is a standby; the leader is {leader}")
    remedy = "retry in a few seconds; if this persists, check the replica's logs for errors connecting to the event log"
    return Finding(CheckStep.ROLE, CheckOutcome.FAILED, "the replica is a standby, and no leader is known", remedy)


def _fetch_replica_status(diagnosis: ReplicaDiagnosis, address: str, tls: ClientTls | None, timeout_s: float) -> None:
    connect_attempt = Dialer(is_blocking=True, environment={}).open([address], tls, timeout_s)
    with contextlib.suppress(grpc.RpcError), run_blocking(connect_attempt).channel as channel:
        stub: Any = controller_pb2_grpc.ControllerServiceStub(channel)
        diagnosis.status = stub.GetStatus(controller_pb2.GetStatusRequest(), timeout=timeout_s)
        diagnosis.peers = stub.ListPeers(controller_pb2.ListPeersRequest(), timeout=timeout_s)


def _test_parent(
    parent: ParentSection, startup: StartupCheckResult, diagnosis: ReplicaDiagnosis, service: Service, timeout_s: float
) -> list[Finding]:
    """Checks the connection to the parent. An unreachable parent is not a failure in intermittent sync modes."""
    peers = diagnosis.peers.peers if diagnosis.peers else ()
    link = next((peer for peer in peers if peer.role == controller_pb2.PEER_ROLE_PARENT), None)
    # Include addresses that the leader has discovered. The leader reports the connected address, or all known addresses
    # while it is disconnected.
    discovered_addresses = link.address.split(",") if link and link.address else []
    addresses = dict.fromkeys((*parent.addresses, *discovered_addresses))
    remedy = f"join this controller to {parent.controller}, or correct [parent]"
    destination = Destination(
        name="parent",
        setting="parent.addresses",
        addresses=tuple(addresses),
        tls=startup.tls(levels_up=1),
        renewal=_RENEWAL_HINT,
        unknown_ca=(
            f"keep this host's data and certificates. If {parent.controller} was restored "
            "from a backup, run `souverixctl get attention --kind child-unknown` on the "
            "parent to see how to readmit this controller"
        ),
        check_role=partial(check_link_role, fix=remedy),
    )
    findings = [*diagnose_destination(destination, service.environment, timeout_s), _build_link_finding(link)]
    failure = first_failure(findings)
    is_unreachable = failure is not None and (failure.is_network_check or failure is findings[-1])
    if is_unreachable and startup.strategy.mode in _INTERMITTENT_MODES:
        message = "this domain's sync mode does not require a permanent link"
        return [*as_warnings(findings[:-1]), Finding(CheckStep.SERVICE, CheckOutcome.UNTESTED, message, subject="link")]
    return findings


def _build_link_finding(link: controller_pb2.Peer | None) -> Finding:
    """Returns the diagnostic finding for the sync link to the parent."""
    if link is None:
        message = "only a running leader connects to the parent"
        return Finding(CheckStep.SERVICE, CheckOutcome.UNTESTED, message, subject="link")
    if link.state == controller_pb2.PEER_STATE_DISCONNECTED:
        message = f"not connected to {link.controller}: {link.last_error or 'no response yet'}"
        remedy = "the controller retries automatically; restart it if you have changed its configuration"
        return Finding(CheckStep.SERVICE, CheckOutcome.FAILED, message, remedy, "link")
    message = f"the link to {link.controller} is {enum_field_name(link, 'state')}"
    return Finding(CheckStep.SERVICE, CheckOutcome.OK, message, subject="link")
