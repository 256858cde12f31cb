"""The root of certificates and every authority replaced in a running federation, by the ceremony of
docs/how-to/replace-authorities.md and the command line: nothing is restarted, no write is refused, no node is lost, and
what came before counts nowhere.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import grpc
import pytest

from souverix.trust.certificates import fingerprint, issuer_among, parse_pem
from souverix.trust.channels import ClientTls
from souverix.trust.files import AUTHORITY_FILE, AUTHORITY_KEY_FILE, IDENTITY_FILE, ROOTS_FILE
from souverix.trust.identity import Kind
from souverix.v1 import audit_pb2, connectivity_pb2, controller_pb2, node_pb2
from tests.e2e.ctl import Ctl
from tools.lab.certificates import TRUST_DOMAIN
from tools.lab.channels import served_certificate
from tools.lab.clients import Clients, reason_of
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.waiting import DEADLINE_S, wait_until

ROOT, ZONE = "global", "edge-zone-a1"
TREE = [
    DomainPlan(ROOT, kind="global", level="global", log="sqlite"),
    DomainPlan(ZONE, ROOT, log="sqlite"),
]
NODE, RELAYED, RELAY, OPERATOR = "n1", "n2", "relay-1", "operator"
QUICK = ("--report-interval", "0.5")
LIVE = connectivity_pb2.CONNECTIVITY_MODE_LIVE


@pytest.fixture(scope="module")
def federation(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalFederation]:
    running = LocalFederation(
        tmp_path_factory.mktemp("federation"),
        TREE,
        secured=True,
        admins=[f"user:{OPERATOR}"],
        enrolling=[ROOT, ZONE],
    )
    with running:
        running.start_all()
        running.start_relay(ZONE, RELAY, *QUICK)
        running.start_agent(ZONE, NODE, *QUICK)
        running.start_agent(ZONE, RELAYED, *QUICK, server=running.relay_address(RELAY))
        yield running


def as_operator(federation: LocalFederation, domain: str) -> Clients:
    """With the certificate of the moment."""
    return Clients(federation.address(domain), federation.certificates.client_tls(domain, OPERATOR))


def are_live(federation: LocalFederation) -> bool:
    with as_operator(federation, ZONE) as zone:
        for node in (NODE, RELAYED):
            request = node_pb2.GetNodeRequest(name=f"nodes/{node}")
            try:
                twin = zone.stub.GetNode(request, timeout=DEADLINE_S).node
            except grpc.RpcError as error:
                if error.code() is grpc.StatusCode.NOT_FOUND:
                    return False
                raise
            if twin.connectivity.link.mode != LIVE:
                return False
    return True


@dataclass
class Writer:
    """Creates policies at the zone without a pause, on a connection of each moment's certificate."""

    federation: LocalFederation
    written: list[str] = field(default_factory=list)
    failures: list[str] = field(default_factory=list)

    def __enter__(self) -> Writer:
        self._done = threading.Event()
        self._thread = threading.Thread(target=self._write)
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._done.set()
        self._thread.join()

    def _write(self) -> None:
        while not self._done.wait(0.05):
            name = f"load-{len(self.written)}"
            try:
                with as_operator(self.federation, ZONE) as zone:
                    zone.create_policy(ZONE, name, "1")
            except grpc.RpcError as error:
                self.failures.append(f"{name}: {error.code()} {error.details()}")
                return
            self.written.append(name)


def replaced(path: Path, data: bytes) -> None:
    """Puts a file in place as a whole, as `cp new tmp && mv tmp file` does."""
    staged = path.with_suffix(".new")
    staged.write_bytes(data)
    staged.chmod(path.stat().st_mode & 0o777)
    os.replace(staged, path)


def stated(federation: LocalFederation, authority: Path) -> bool:
    """Tells whether the root's audit log says that an authority is known now."""
    mine = fingerprint(parse_pem((authority / AUTHORITY_FILE).read_bytes())[0])
    with as_operator(federation, ROOT) as root:
        request = audit_pb2.ListAuditEntriesRequest(domain=ROOT, page_size=200)
        entries = root.stub.ListAuditEntries(request, timeout=DEADLINE_S).entries
    said = [
        entry.record.details["fingerprints"].split()
        for entry in entries
        if entry.record.action == "certificate_authority.stated"
    ]
    return any(mine in fingerprints for fingerprints in said)


def reads(federation: LocalFederation) -> dict[str, int]:
    """How often agents and relay have read their files again."""
    return {
        name: federation.processes[f"agent/{name}"]
        .log_path.read_text()
        .count("certificate_renewed")
        for name in (NODE, RELAYED, RELAY)
    }


def have_read(federation: LocalFederation, before: dict[str, int]) -> bool:
    """Tells whether each has read them since."""
    return all(count > before[name] for name, count in reads(federation).items())


def goes_by(federation: LocalFederation, name: str, certificate: Path) -> bool:
    """Tells whether an agent has linked since it read this certificate: it is tried on
    another connection before the stream is left for it.
    """
    until = parse_pem(certificate.read_bytes())[0].not_valid_after_utc.isoformat()
    log = federation.processes[f"agent/{name}"].log_path.read_text()
    _, read, since = log.partition(f"certificate_renewed node={name} valid_until={until}")
    return bool(read) and f" linked node={name} " in since


def shows(federation: LocalFederation, domain: str, authority: Path) -> bool:
    """Tells whether a controller's certificate is of an authority."""
    issuers = parse_pem((authority / AUTHORITY_FILE).read_bytes())
    return issuer_among(served_certificate(federation.address(domain)), issuers) is not None


def test_root_and_authorities_are_replaced_under_load(
    federation: LocalFederation, tmp_path: Path
) -> None:
    wait_until(lambda: are_live(federation), "both nodes live")
    with Writer(federation) as writer:
        wait_until(lambda: len(writer.written) > 5 or writer.failures, "writes under way")
        successors = founded(tmp_path)
        trust_both_roots(federation, tmp_path / "root")
        state_both(federation, successors)
        before = federation.certificates.client_tls(ZONE, OPERATOR)
        take_over(federation, successors)
        wait_until(lambda: are_live(federation), "both nodes live by new certificates")
        forget(federation, successors)
        wait_until(lambda: refused(federation, before), "the old certificate refused")
        count = len(writer.written)
        wait_until(lambda: len(writer.written) > count + 5 or writer.failures, "writes go on")
    assert not writer.failures
    with as_operator(federation, ROOT) as top:
        top.wait_for_policy(ZONE, writer.written[-1], "1")
        assert all(top.policy(ZONE, name) is not None for name in writer.written)
    wait_until(lambda: are_live(federation), "both nodes live at the end")
    # Streams are left for new certificates, and by slow machines for silence; nobody was ever refused.
    for name in (NODE, RELAYED, RELAY):
        log = federation.processes[f"agent/{name}"].log_path.read_text()
        assert "LINK_END_IDENTITY" not in log, name
        assert "CERTIFICATE_" not in log, name


def founded(directory: Path) -> dict[str, Path]:
    """A new root on an offline machine, and the authorities below it."""
    ctl = Ctl("")
    passphrase = directory / "passphrase"
    passphrase.write_text("a passphrase for the new root\n")
    root, told = directory / "root", ("--passphrase-file", str(passphrase))
    ctl("pki", "init", "--trust-domain", TRUST_DOMAIN, *told, "--out", str(root))
    found = {domain: directory / f"ca-{domain}" for domain in (ROOT, ZONE)}
    top, zone = map(str, found.values())
    ctl("pki", "issue-ca", ROOT, "--authority", str(root), *told, "--out", top)
    ctl("pki", "issue-ca", ZONE, "--authority", top, "--out", zone)
    return found


def trust_both_roots(federation: LocalFederation, root: Path) -> None:
    """The new root beside the old one on every machine; until all have read it, nothing else is done."""
    before = reads(federation)
    fresh = (root / ROOTS_FILE).read_bytes()
    for roots in (federation.directory / "certificates").glob(f"*/{ROOTS_FILE}"):
        replaced(roots, roots.read_bytes() + fresh)
    wait_until(partial(have_read, federation, before), "the new root read by all")


def state_both(federation: LocalFederation, successors: dict[str, Path]) -> None:
    for domain, successor in successors.items():
        known = federation.certificates.authority_file(domain)
        replaced(known, (successor / AUTHORITY_FILE).read_bytes() + known.read_bytes())
    for domain, successor in successors.items():
        wait_until(partial(stated, federation, successor), f"the new authority of {domain} stated")


def take_over(federation: LocalFederation, successors: dict[str, Path]) -> None:
    """Controllers renew by what is put into their directories; others are given new certificates."""
    certificates = federation.certificates
    for domain, successor in successors.items():
        for name in (AUTHORITY_KEY_FILE, AUTHORITY_FILE):
            replaced(certificates.authority(domain) / name, (successor / name).read_bytes())
    for domain, successor in successors.items():
        what = f"the controller of {domain} renewed by its new authority"
        wait_until(partial(shows, federation, domain, successor), what)
    for domain, kind, name, more in (
        (ZONE, Kind.RELAY, RELAY, ("--ip", "127.0.0.1")),
        (ZONE, Kind.NODE, NODE, ()),
        (ZONE, Kind.NODE, RELAYED, ()),
        (ZONE, Kind.USER, OPERATOR, ()),
        (ROOT, Kind.USER, OPERATOR, ()),
    ):
        directory = certificates.leaf(domain, kind, name)
        authority = str(successors[domain])
        Ctl("")(
            *("pki", "issue", str(kind), name, "--authority", authority, *more),
            *("--replace", "--out", str(directory)),
        )
        assert len(parse_pem((directory / ROOTS_FILE).read_bytes())) == 2
    for kind, name in ((Kind.RELAY, RELAY), (Kind.NODE, NODE), (Kind.NODE, RELAYED)):
        file = certificates.leaf(ZONE, kind, name) / IDENTITY_FILE
        wait_until(
            partial(goes_by, federation, name, file), f"{name} linked by its new certificate"
        )


def forget(federation: LocalFederation, successors: dict[str, Path]) -> None:
    """First the old authorities, then the old root."""
    for domain, successor in successors.items():
        known = federation.certificates.authority_file(domain)
        replaced(known, (successor / AUTHORITY_FILE).read_bytes())
    for domain in successors:
        wait_until(partial(is_left_out, federation, domain), f"{domain} stated anew")
    fresh = (successors[ROOT] / ROOTS_FILE).read_bytes()
    for roots in (federation.directory / "certificates").glob(f"*/{ROOTS_FILE}"):
        replaced(roots, fresh)


def is_left_out(federation: LocalFederation, domain: str) -> bool:
    """Tells whether a domain has one authority again, by what was stated of it last."""
    with as_operator(federation, ROOT) as root:
        request = audit_pb2.ListAuditEntriesRequest(domain=ROOT, page_size=200)
        entries = root.stub.ListAuditEntries(request, timeout=DEADLINE_S).entries
    counts = [
        len(entry.record.details["fingerprints"].split())
        for entry in entries
        if entry.record.action == "certificate_authority.stated"
        and entry.record.resource == f"domains/{domain}"
    ]
    return counts.count(1) == 2


def refused(federation: LocalFederation, before: ClientTls) -> bool:
    """Tells whether a certificate of the old authority is refused, by who trusts the new root itself."""
    roots = (federation.certificates.leaf(ZONE, Kind.USER, OPERATOR) / ROOTS_FILE).read_bytes()
    tls = ClientTls(roots, before.server_name, before.key_pem, before.chain_pem)
    with Clients(federation.address(ZONE), tls) as clients:
        try:
            clients.stub.GetStatus(controller_pb2.GetStatusRequest(), timeout=5)
        except grpc.RpcError as error:
            if error.code() is grpc.StatusCode.UNAVAILABLE:
                return True
            return reason_of(error) == "CERTIFICATE_ISSUER_UNKNOWN"
    return False
