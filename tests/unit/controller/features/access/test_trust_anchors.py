"""Authorities stated as files say: read again while the controller runs, and never from what cannot be used."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from controller.app import running
from controller.auth.client_identity import published_authorities
from controller.config.file import load_config
from controller.config.sections import ConfigError
from controller.features.access.trust_anchors import TrustAnchors
from controller.pki.authority_files import MAX_AUTHORITIES
from controller.replica.replica import Replica
from controller.scheduling.steady_clock import utc_now
from souverix.trust.authority import Authority
from souverix.trust.certificates import parse_pem, to_pem
from souverix.trust.files import read_authority, write_file
from tests.certificates import authority_below
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.waiting import until

pytestmark = pytest.mark.usefixtures("outside")

ROOT, ZONE, SIBLING = "global", "edge-zone-a1", "edge-zone-a2"
PLANS = [
    DomainPlan(ROOT, kind="global", level="global", log="sqlite"),
    DomainPlan(ZONE, ROOT, log="sqlite"),
    DomainPlan(SIBLING, ROOT, log="sqlite"),
]


class Top:
    """The root's controller as it runs, and the files of the authorities that it is told of."""

    def __init__(self, federation: LocalFederation, replica: Replica) -> None:
        self.certificates = federation.certificates
        self.replica = replica
        self.now = utc_now()

    def authority(self, domain: str) -> Authority:
        return read_authority(self.certificates.authority(domain), None, self.now)

    def successor(self, domain: str, above: str = ROOT) -> Authority:
        return authority_below(self.authority(above), domain, self.now)

    def keep(self, domain: str, *authorities: Authority) -> None:
        pem = to_pem(c for authority in authorities for c in authority.intermediates)
        write_file(self.certificates.authority_file(domain), pem, private=False)

    def known(self, domain: str) -> list[str]:
        """Serial numbers of the stated certificates, in their order."""
        stated = published_authorities(self.replica.state, domain)
        return [f"{certificate.serial_number:x}" for certificate in stated]

    def statements(self) -> int:
        actions = [item.write.body().action for item in self.replica.state.audits]
        return actions.count("certificate_authority.stated")


def serials(*authorities: Authority) -> list[str]:
    return [f"{authority.certificate.serial_number:x}" for authority in authorities]


@pytest.fixture
async def top(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Top]:
    monkeypatch.setattr("controller.features.access.trust_anchors.POLL_INTERVAL_S", 0.05)
    monkeypatch.setattr("controller.scheduling.work_queue.MAX_RETRY_S", 0.05)
    federation = LocalFederation(tmp_path, PLANS, secured=True)
    federation.lay_out()
    async with running(load_config(federation.config_path(ROOT))) as replica:
        found = Top(federation, replica)
        await until(lambda: found.statements() == len(PLANS), "what the files say at the start")
        yield found


async def test_a_successor_is_stated_beside_the_authority_and_then_alone(top: Top) -> None:
    old, new = top.authority(ZONE), top.successor(ZONE)
    assert top.known(ZONE) == serials(old)
    top.keep(ZONE, new, old)
    await until(lambda: top.known(ZONE) == serials(new, old), "both stated")
    top.keep(ZONE, new)
    await until(lambda: top.known(ZONE) == serials(new), "the successor alone")


async def test_root_and_authorities_may_all_have_successors_at_once(top: Top) -> None:
    """A zone's new authority rests on the new one of the root's domain, and that on a new root."""
    old = {domain: top.authority(domain) for domain in (ROOT, ZONE)}
    top.certificates.found_successors()
    await until(lambda: len(top.known(ROOT)) == len(top.known(ZONE)) == 2, "successors stated")
    top.certificates.succeed()
    for domain, before in old.items():
        assert top.known(domain) == serials(top.authority(domain), before)


async def test_what_cannot_be_used_leaves_what_was_stated(
    top: Top, caplog: pytest.LogCaptureFixture
) -> None:
    before, count = top.known(ZONE), top.statements()
    path = top.certificates.authority_file(ZONE)
    elsewhere = authority_below(top.authority(SIBLING), ZONE, top.now)
    many = [top.successor(ZONE) for _ in range(MAX_AUTHORITIES + 1)]
    for said, pem in (
        ("no certificate", b"-----BEGIN CERTIFICATE-----\nx\n-----END CERTIFICATE-----\n"),
        ("1 to 4 are expected", to_pem(top.authority(SIBLING).intermediates)),
        ("1 to 4 are expected", to_pem(each.certificate for each in many)),
        ("global > edge-zone-a2 > edge-zone-a1", to_pem(elsewhere.intermediates)),
    ):
        caplog.clear()
        write_file(path, pem, private=False)
        await until(
            lambda said=said: any(  # type: ignore[misc]
                said in str(getattr(record, "error", "")) for record in caplog.records
            ),
            said,
        )
    path.unlink()
    await until(lambda: "cannot be read" in str(caplog.records[-1].__dict__), "the file missed")
    assert (top.known(ZONE), top.statements()) == (before, count)
    top.keep(ZONE, top.successor(ZONE), top.authority(ZONE))
    await until(lambda: len(top.known(ZONE)) == 2, "a file that can be used again")


async def test_at_the_start_a_file_that_cannot_be_used_is_an_error_that_names_it(top: Top) -> None:
    path = top.certificates.authority_file(ZONE)
    path.write_text("nothing")
    with pytest.raises(ConfigError, match=path.name):
        await TrustAnchors(top.replica).publish_all(top.replica.journal())


async def test_what_is_stated_already_is_not_stated_again(top: Top) -> None:
    count = top.statements()
    top.keep(ZONE, top.authority(ZONE))
    await asyncio.wait_for(TrustAnchors(top.replica).publish_all(top.replica.journal()), 60)
    assert top.statements() == count
    assert len(parse_pem(top.certificates.authority_file(ZONE).read_bytes())) == 2
