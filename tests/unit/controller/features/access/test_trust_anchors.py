"""Tests that a file initializes the domain's CA record, after which the event log takes precedence."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from controller.app import run_replica
from controller.auth.client_identity import published_cas
from controller.config.file import load_config
from controller.config.sections import ConfigError
from controller.features.access.trust_anchors import publish_root_ca_if_missing
from controller.fleet.trust import MAX_CAS
from controller.pki.ca_files import CaFile, find_ca_mismatches, read_ca_file
from controller.replica.replica import Replica
from controller.scheduling.steady_clock import utc_now
from souverix.trust.ca import IssuingCa, new_root
from souverix.trust.certificates import to_pem
from souverix.trust.files import read_ca, write_file
from souverix.trust.keys import new_tls_key
from tests.support.builders.certificates import create_child_ca
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan, Setup
from tools.lab.waiting import until

ROOT = "global"
PLANS = [DomainPlan(ROOT, kind="global", level="global", log="sqlite")]


class RootHarness:
    """A running root controller, and its configured CA files."""

    def __init__(self, federation: LocalFederation, replica: Replica) -> None:
        self.certificates = federation.certificates
        self.replica = replica
        self.now = utc_now()

    def authority(self, domain: str) -> IssuingCa:
        return read_ca(self.certificates.authority(domain), None, self.now)

    def foreign(self) -> IssuingCa:
        """Returns a CA for the root domain of another federation."""
        return create_child_ca(new_root(new_tls_key(), "other.test", ROOT, self.now), ROOT, self.now)

    def keep(self, domain: str, *authorities: IssuingCa) -> None:
        pem = to_pem(c for authority in authorities for c in authority.intermediates)
        write_file(self.certificates.authority_file(domain), pem, private=False)

    def known(self, domain: str) -> list[str]:
        """Returns the serial numbers of the published certificates, in order."""
        stated = published_cas(self.replica.state, domain)
        return [f"{certificate.serial_number:x}" for certificate in stated]

    def statements(self) -> int:
        actions = [item.write.body().action for item in self.replica.state.audits]
        return actions.count("certificate_authority.published")


def serials(*authorities: IssuingCa) -> list[str]:
    return [f"{authority.certificate.serial_number:x}" for authority in authorities]


@pytest.fixture
async def root(tmp_path: Path) -> AsyncIterator[RootHarness]:
    federation = LocalFederation(tmp_path, PLANS, setup=Setup.OFFLINE_CA)
    federation.lay_out()
    async with run_replica(load_config(federation.config_path(ROOT))) as replica:
        found = RootHarness(federation, replica)
        await until(lambda: found.statements() == len(PLANS), "what the files say at the start")
        yield found


async def test_an_edited_file_changes_nothing_and_is_reported(root: RootHarness) -> None:
    before, count = root.known(ROOT), root.statements()
    file, state = CaFile(ROOT, root.certificates.authority_file(ROOT)), root.replica.state
    assert before == serials(root.authority(ROOT))
    assert not list(find_ca_mismatches(root.replica.config, state))
    root.keep(ROOT, root.foreign(), root.authority(ROOT))
    await publish_root_ca_if_missing(root.replica, root.replica.journal())
    settings = [mismatch.setting for mismatch in find_ca_mismatches(root.replica.config, state)]
    assert settings == ["trust.certificate_authority"]
    file.path.unlink()
    await publish_root_ca_if_missing(root.replica, root.replica.journal())
    assert (root.known(ROOT), root.statements()) == (before, count)


async def test_unusable_ca_file_is_rejected_with_its_path(root: RootHarness) -> None:
    file = CaFile(ROOT, root.certificates.authority_file(ROOT))
    zone = create_child_ca(root.authority(ROOT), "zone", root.now)
    many = [root.authority(ROOT)] * (MAX_CAS + 1)
    for expected_text, pem in (
        ("invalid PEM certificate", b"-----BEGIN CERTIFICATE-----\nx\n-----END CERTIFICATE-----\n"),
        ("expected 1 to 4", to_pem([zone.certificate])),
        ("expected 1 to 4", to_pem(authority.certificate for authority in many)),
        ("root", to_pem(root.foreign().intermediates)),
    ):
        write_file(file.path, pem, private=False)
        with pytest.raises(ConfigError, match=f"{file.path.name}.*{expected_text}"):
            read_ca_file(file, root.replica.credentials)
