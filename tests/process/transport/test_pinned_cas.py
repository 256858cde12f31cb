"""Clients pin a domain's CA, with real gRPC and TLS."""

import errno
from collections.abc import AsyncIterator
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from unittest import mock

import grpc.aio
import pytest

from souverix.client.connections import Connections
from souverix.client.contexts import Context
from souverix.client.pin_files import open_pin_file
from souverix.dial.contacts import ContactDialer
from souverix.dial.dialer import Dialer, Unreachable
from souverix.trust import keys
from souverix.trust.ca import IssuingCa, ServerNames, new_root
from souverix.trust.certificates import to_pem
from souverix.trust.channels import ClientTls, ListenerTls
from souverix.trust.files import ReloadedCredentials, TrustFiles, write_identity, write_roots
from souverix.trust.identity import Kind
from tests.support.builders.certificates import create_child_ca

REPLACED = "replaced by a newer generation"


class CaPinningHarness:
    """A region's stolen and rebuilt CAs, a user, and one listener that presents a certificate from any CA."""

    def __init__(self, directory: Path) -> None:
        self.directory, self.now = directory, datetime.now(UTC)
        root = new_root(keys.new_tls_key(), "fleet.example", "global", self.now)
        self.parent = create_child_ca(root, "global", self.now)
        self.stolen = create_child_ca(self.parent, "region", self.now, 1)
        self.rebuilt = create_child_ca(self.parent, "region", self.now, 2)
        self._served = ReloadedCredentials(self.issue(self.stolen, Kind.CONTROLLER))
        self.server = grpc.aio.server()
        port = self.server.add_secure_port("127.0.0.1:0", ListenerTls(self._served).credentials())
        self.user = self.issue(self.parent, Kind.USER)
        self.context = Context(server=f"127.0.0.1:{port}", tls=str(self.user.roots.parent))

    def issue(self, ca: IssuingCa, kind: Kind) -> TrustFiles:
        directory, key = self.directory / kind, keys.new_tls_key()
        directory.mkdir(exist_ok=True)
        servers = ServerNames(ip=["127.0.0.1"]) if kind is Kind.CONTROLLER else None
        leaf = ca.issue(key.public_key(), kind, "a", self.now, servers=servers)
        write_roots(directory, ca.certificates[-1:])
        write_identity(directory, keys.to_pem(key), (leaf, *ca.intermediates))
        return TrustFiles.in_directory(directory)

    def serve(self, ca: IssuingCa) -> None:
        self.issue(ca, Kind.CONTROLLER)
        self._served.reload()

    async def connect(self, ca: IssuingCa, server_name: str = "") -> None:
        self.serve(ca)
        connections = Connections(replace(self.context, server_name=server_name), is_blocking=False)
        try:
            async with connections.use(30) as connection:
                assert connection.is_ready()
        finally:
            await connections.close()


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[CaPinningHarness]:
    site = CaPinningHarness(tmp_path)
    await site.server.start()
    yield site
    await site.server.stop(0)


async def test_a_user_follows_rotations_and_rollbacks_but_never_returns_to_a_replaced_ca(
    site: CaPinningHarness,
) -> None:
    rotated = create_child_ca(site.parent, "region", site.now, 2)
    for ca in (site.stolen, site.rebuilt, rotated, site.rebuilt):
        await site.connect(ca)
    open_pin_file.cache_clear()  # As in a new process.
    with mock.patch("souverix.dial.attempts._fetch_chain", side_effect=OSError("needless fetch")):
        await site.connect(site.rebuilt)
    with pytest.raises(Unreachable, match=REPLACED):
        await site.connect(site.stolen)


async def test_an_open_connection_is_not_reused_once_its_ca_is_replaced(site: CaPinningHarness) -> None:
    connections = Connections(site.context, is_blocking=False)
    async with connections.use(30) as connection:
        await site.connect(site.rebuilt)
        assert not connection.is_ready()
    await connections.close()


async def test_pins_last_for_the_process_if_the_directory_is_read_only(site: CaPinningHarness) -> None:
    with mock.patch("souverix.client.pin_files.write_durably", side_effect=OSError(errno.EROFS, "read-only")):
        await site.connect(site.rebuilt)
        with pytest.raises(Unreachable, match=REPLACED):
            await site.connect(site.stolen)


async def test_a_child_cannot_answer_at_its_parents_ip_address(site: CaPinningHarness) -> None:
    await site.connect(site.rebuilt)
    with pytest.raises(Unreachable, match="was the controller region"):
        await site.connect(create_child_ca(site.rebuilt, "zone", site.now))


async def test_name_constraints_apply_below_a_pinned_ca(site: CaPinningHarness) -> None:
    await site.connect(site.rebuilt)
    zone = create_child_ca(site.rebuilt, "zone", site.now)
    with (
        mock.patch("souverix.trust.ca.get_domain_dns_name", return_value="region.global.fleet.example"),
        mock.patch.object(IssuingCa, "_check_permitted"),
        pytest.raises(Unreachable, match="not trusted"),
    ):
        await site.connect(zone)


async def test_a_moved_site_keeps_its_address(site: CaPinningHarness) -> None:
    await site.connect(site.rebuilt)
    moved = site.parent.issue_ca(site.rebuilt.key.public_key(), "moved", site.now, generation=3)
    await site.connect(IssuingCa(site.rebuilt.key, (moved, *site.parent.certificates)))


async def test_a_pinned_zone_survives_its_parents_replacement(site: CaPinningHarness) -> None:
    zone, name = create_child_ca(site.stolen, "zone", site.now), "zone.region.global.fleet.example"
    await site.connect(zone, name)
    await site.connect(site.rebuilt)
    await site.connect(zone, name)
    with pytest.raises(Unreachable, match=REPLACED):
        await site.connect(create_child_ca(site.stolen, "zone", site.now, 99), name)
    signed_again = site.rebuilt.issue_successor(zone.key.public_key(), zone.certificate, site.now)
    await site.connect(IssuingCa(zone.key, (signed_again, *site.rebuilt.certificates)), name)


async def test_a_ca_file_without_a_federation_root_is_used_as_it_is(site: CaPinningHarness) -> None:
    site.user.roots.write_bytes(to_pem([site.rebuilt.certificate]))
    await site.connect(site.rebuilt)
    with pytest.raises(Unreachable, match="CERTIFICATE_VERIFY_FAILED"):
        await site.connect(site.stolen)


async def test_a_machine_with_an_old_certificate_pins_the_replacement(site: CaPinningHarness) -> None:
    node = site.issue(site.stolen, Kind.NODE).read()
    tls = ClientTls.from_credentials(node, node.controller_name())
    async with Dialer(environment={}) as dialer:
        connection = await dialer.open([site.context.server], tls)
        await connection.close()
        site.serve(site.rebuilt)
        await (await dialer.reopen(connection.route, tls)).close()
        site.serve(site.stolen)
        with pytest.raises(Unreachable, match=REPLACED):
            await dialer.open([site.context.server], tls)


async def test_a_configured_pin_file_outlives_the_process(site: CaPinningHarness) -> None:
    file = site.directory / "pins.json"
    site.context = replace(site.context, ca_pins=str(file))
    await site.connect(site.rebuilt)
    # Nothing is cached for another path, as in a new process.
    site.context = replace(site.context, ca_pins=str(file.rename(file.with_stem("restarted"))))
    with pytest.raises(Unreachable, match=REPLACED):
        await site.connect(site.stolen)


async def test_a_replacement_also_supersedes_the_name_from_before_a_move(site: CaPinningHarness) -> None:
    former_name, name = "region.global.fleet.example", "moved.global.fleet.example"
    moved = site.parent.issue_ca(site.stolen.key.public_key(), "moved", site.now, generation=2)
    await site.connect(site.stolen, former_name)
    await site.connect(IssuingCa(site.stolen.key, (moved, *site.parent.certificates)), name)
    await site.connect(create_child_ca(site.parent, "moved", site.now, 3), name)
    open_pin_file.cache_clear()

    for ca, server_name in (
        (site.stolen, former_name),
        (site.stolen, ""),
        (create_child_ca(site.stolen, "child", site.now, 99), ""),
    ):
        with pytest.raises(Unreachable, match=REPLACED):
            await site.connect(ca, server_name)


async def test_an_opportunistic_machine_pins_the_replacement(site: CaPinningHarness) -> None:
    node = site.issue(site.stolen, Kind.NODE).read()
    tls = ClientTls.from_credentials(node, node.controller_name())
    async with ContactDialer(lambda: 5.0, environment={}) as dialer:
        for ca in (site.stolen, site.rebuilt):
            site.serve(ca)
            async with await dialer.open([site.context.server], tls) as connection:
                assert connection.is_ready()
        site.serve(site.stolen)
        with pytest.raises(Unreachable, match=REPLACED):
            await dialer.open([site.context.server], tls)
