"""Finds out why a replica does not serve, or does not reach its parent."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import grpc

from controller.config.file import load_config
from controller.config.sections import ConfigError, ControllerConfig, ParentSection
from controller.diagnosis.check import Loaded, load
from controller.eventlog.errors import LogError
from controller.replica.configured_log import external_log_exists
from souverix.diagnosis.findings import Finding, Outcome, Step, first_failure
from souverix.diagnosis.service import Service
from souverix.diagnosis.steps import Answer, Destination, RouteTest
from souverix.diagnosis.walk import as_warnings, link_role, walk
from souverix.dial.dialer import Dialer, run_blocking
from souverix.dial.routes import Route
from souverix.formatting import enum_field_name
from souverix.trust.channels import ClientTls
from souverix.trust.errors import KeyUnavailable
from souverix.v1 import authority_pb2, controller_pb2, controller_pb2_grpc

_RENEWAL = (
    "start the controller if it has its domain's authority, so that it renews its certificate; otherwise issue one: "
    "souverixctl pki issue controller"
)

#: With these modes, there may be no way to the parent now.
_OCCASIONAL = (authority_pb2.SYNC_MODE_MANUAL, authority_pb2.SYNC_MODE_OPPORTUNISTIC)


@dataclass(slots=True)
class Examination:
    """The findings, and what the running replica has said about itself."""

    findings: list[Finding]
    #: None: it has not answered.
    status: controller_pb2.GetStatusResponse | None = None
    #: None: only the leader knows them.
    peers: controller_pb2.ListPeersResponse | None = None


def load_as_service(path: Path, service: Service) -> tuple[ControllerConfig, Loaded]:
    """Loads everything with the rights of the service. The first finding says so.

    Raises `ConfigError`, `LogError`, `OSError`.
    """
    # Only a unit is known to read this very file. Another may be a draft that only its author can read.
    config = None if service.unit else load_config(path)
    with service.as_user() as user:
        config = config or load_config(path)
        loaded = asyncio.run(load(config))
    own = config.controller
    message = f"controller {own.id} of domain {own.domain}, loaded as user {user}"
    loaded.findings.insert(0, Finding(Step.SETTINGS, Outcome.OK, message))
    return config, loaded


def examine(path: Path, service: Service, timeout_s: float) -> Examination:
    """Tests the settings, the log, the replica's own listener, and the path to the parent."""
    try:
        config, loaded = load_as_service(path, service)
    except (ConfigError, LogError, OSError) as error:
        cure = "correct the setting or the file; the service's user must be able to read it"
        return Examination([Finding(Step.SETTINGS, Outcome.FAILED, str(error), cure)])
    found = Examination([*loaded.findings, *_test_log(config, timeout_s)])
    found.findings += _test_authority_key(config, loaded, service)
    found.findings += _test_own_listener(config, loaded.tls(), service, timeout_s)
    _ask_replica(found, config.listen.address, loaded.tls(), timeout_s)
    if config.parent is not None:
        found.findings += _test_parent(config.parent, loaded, found, service, timeout_s)
    return found


def _test_log(config: ControllerConfig, timeout_s: float) -> Iterator[Finding]:
    """A log on this host is tested by the replica's answer."""
    if config.log.kind == "etcd" and config.log.endpoints:
        try:
            asyncio.run(asyncio.wait_for(external_log_exists(config.log), timeout_s))
        except (LogError, TimeoutError) as error:
            message = str(error) or f"etcd gives no answer within {timeout_s:g} s"
            cure = "start a majority of etcd's members, or correct log.endpoints and [log.access]"
            yield Finding(Step.SERVICE, Outcome.FAILED, message, cure, "event log")
        else:
            yield Finding(Step.SERVICE, Outcome.OK, "etcd answers", subject="event log")


def _test_authority_key(
    config: ControllerConfig, loaded: Loaded, service: Service
) -> Iterator[Finding]:
    """Makes one signature, if the key is in a PKCS#11 token."""
    finding = partial(Finding, Step.SERVICE, subject="authority key")
    if (key := loaded.pkcs11_key) is not None:
        try:
            with service.as_user():
                key.check()
        except KeyUnavailable as error:
            cure = "connect the PKCS#11 token, or correct its PIN or ca.key; issuing then goes on by itself"
            yield finding(Outcome.FAILED, str(error), cure)
        else:
            yield finding(Outcome.OK, f"{key.uri.name} signs")
    elif config.ca is not None and config.ca.key:
        cure = "restart the leader with this setting; if it stays so, `souverixctl get attention` says why"
        yield finding(Outcome.WARNING, "it is still in a file, although ca.key is set", cure)


def _test_own_listener(
    config: ControllerConfig, tls: ClientTls | None, service: Service, timeout_s: float
) -> list[Finding]:
    address, unit = config.listen.address, service.unit
    destination = Destination(
        name="this replica",
        setting="listen.address",
        addresses=(address,),
        tls=tls,
        renewal=_RENEWAL,
        check_role=_own_role,
    )
    findings = RouteTest(destination, Route(address, address), timeout_s).run().findings
    if (last := findings[-1]).step is Step.ROUTE and last.outcome is Outcome.FAILED:
        start = f"systemctl enable --now {unit}; journalctl --unit {unit}" if unit else "start it"
        message = f"it does not run, or still replays its log ({last.message})"
        findings = [Finding(Step.SERVICE, Outcome.FAILED, message, start)]
    return [replace(each, subject=f"{destination.name} {address}") for each in findings]


def _own_role(answer: Answer) -> Finding:
    if not answer.HasField("standby"):
        return Finding(Step.ROLE, Outcome.OK, "it is the leader")
    if leader := answer.standby.leader_address:
        return Finding(Step.ROLE, Outcome.OK, f"it is a standby; the leader is {leader}")
    cure = "repeat in some seconds; if it stays so, the replica does not reach its log: read its log lines"
    return Finding(Step.ROLE, Outcome.FAILED, "it is not the leader, and knows none", cure)


def _ask_replica(found: Examination, address: str, tls: ClientTls | None, timeout_s: float) -> None:
    opening = Dialer(is_blocking=True, environment={}).open([address], tls, timeout_s)
    with contextlib.suppress(grpc.RpcError), run_blocking(opening).channel as channel:
        stub: Any = controller_pb2_grpc.ControllerServiceStub(channel)
        found.status = stub.GetStatus(controller_pb2.GetStatusRequest(), timeout=timeout_s)
        found.peers = stub.ListPeers(controller_pb2.ListPeersRequest(), timeout=timeout_s)


def _test_parent(
    parent: ParentSection, loaded: Loaded, found: Examination, service: Service, timeout_s: float
) -> list[Finding]:
    peers = found.peers.peers if found.peers else ()
    link = next((each for each in peers if each.role == controller_pb2.PEER_ROLE_PARENT), None)
    # The leader has also learned addresses. It names that of its link, or else all.
    dialled = link.address.split(",") if link and link.address else []
    addresses = dict.fromkeys((*parent.addresses, *dialled))
    cure = f"let this controller join at {parent.controller}, or correct [parent]"
    destination = Destination(
        name="parent",
        setting="parent.addresses",
        addresses=tuple(addresses),
        tls=loaded.tls(levels_up=1),
        renewal=_RENEWAL,
        unknown_ca=(
            f"keep this host's data and certificates. If {parent.controller} was restored from a backup, "
            "`souverixctl get attention --kind child-unknown` there shows how to admit this controller again"
        ),
        check_role=partial(link_role, cure=cure),
    )
    findings = [*walk(destination, service.environment, timeout_s), _link_finding(link)]
    failure = first_failure(findings)
    is_away = failure is not None and (failure.is_of_network or failure is findings[-1])
    if is_away and loaded.strategy.mode in _OCCASIONAL:
        message = "by its sync mode, this domain need not have a link now"
        return [
            *as_warnings(findings[:-1]),
            Finding(Step.SERVICE, Outcome.UNTESTED, message, subject="link"),
        ]
    return findings


def _link_finding(link: controller_pb2.Peer | None) -> Finding:
    if link is None:
        message = "only a running leader has a link to the parent"
        return Finding(Step.SERVICE, Outcome.UNTESTED, message, subject="link")
    if link.state == controller_pb2.PEER_STATE_DISCONNECTED:
        message = f"not linked to {link.controller}: {link.last_error or 'no answer yet'}"
        cure = "it tries again by itself; restart it if its settings have changed since its start"
        return Finding(Step.SERVICE, Outcome.FAILED, message, cure, "link")
    message = f"the link to {link.controller} is {enum_field_name(link, 'state')}"
    return Finding(Step.SERVICE, Outcome.OK, message, subject="link")
