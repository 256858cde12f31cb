"""The Python client keeps its certificate valid, and its watches outlive the certificate that opened them."""

import asyncio
import errno
import os
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from cryptography import x509

from controller.pki.key_store import KeyStore
from souverix.client import ApiError, AsyncClient, Client, Context, audit_reason
from souverix.trust.files import TrustFiles, write_identity
from souverix.trust.identity import Kind
from souverix.trust.keys import new_tls_key, to_pem
from souverix.v1.access_pb2 import WhoAmIRequest
from souverix.v1.policy_pb2 import WatchPoliciesRequest
from tests.fleet.fleet import Fleet

#: At this lifetime, the controller's rate limit allows six renewals per test.
LIFETIME_S = 180


@pytest.fixture
def context(fleet: Fleet) -> Context:
    """The context of the viewer `robot`, who has a new, short-lived certificate."""
    fleet.add_user("robot", "viewer")
    issue_certificate(fleet)
    return Context(server=fleet.root.address, tls=str(fleet.credentials_of("robot")))


def issue_certificate(fleet: Fleet, lifetime_s: int = LIFETIME_S) -> None:
    now, key = datetime.now(UTC), new_tls_key()
    ca = KeyStore(fleet.root.data_dir).load_ca(now)
    assert ca is not None
    leaf = ca.issue(key.public_key(), Kind.USER, "robot", now, lifetime=timedelta(seconds=lifetime_s))
    write_identity(fleet.credentials_of("robot"), to_pem(key), (leaf, *ca.intermediates))


def read_certificate(context: Context) -> x509.Certificate:
    return TrustFiles.in_directory(Path(context.tls)).read().leaf


def start_watch(fleet: Fleet, context: Context, limit_s: float) -> asyncio.Task[list[str]]:
    """Watches policies in the background. The task returns the IDs of the changed policies."""

    async def watch() -> list[str]:
        async with AsyncClient(context) as client:
            replies = client.watch(WatchPoliciesRequest(domain="global"), limit_s)
            return [reply.changed.id async for reply in replies if reply.HasField("changed")]

    async def start() -> asyncio.Task[list[str]]:
        return asyncio.create_task(watch())

    task = fleet.clock.run(start())
    fleet.advance(seconds=1)
    return task


def create_policy(fleet: Fleet, name: str) -> None:
    fleet.root.ctl(f"create policy global/{name} --config {name}:port=1 --yes")


def test_short_script_renews_a_certificate_that_is_due(fleet: Fleet, context: Context) -> None:
    for _ in range(3):
        fleet.advance(seconds=0.6 * LIFETIME_S)
        with Client(context) as client:
            assert client.call(WhoAmIRequest()).principal == "user:robot"


def test_watch_delivers_every_change_once_across_renewals(fleet: Fleet, context: Context) -> None:
    watch, names = start_watch(fleet, context, 2.5 * LIFETIME_S), list("abcde")
    for name in names:
        create_policy(fleet, name)
        fleet.advance(seconds=LIFETIME_S / 2)

    assert watch.result() == names


def test_idle_client_renews_until_it_is_closed(fleet: Fleet, context: Context) -> None:
    client = AsyncClient(context)
    with audit_reason("only for the first call"):
        fleet.clock.run(client.call(WhoAmIRequest()))
    fleet.advance(seconds=2 * LIFETIME_S)
    assert fleet.clock.run(client.call(WhoAmIRequest())).principal == "user:robot"
    audit_log = fleet.root.ctl("get audit -o json").out
    assert "certificate.renewed" in audit_log
    assert "only for the first call" not in audit_log

    fleet.clock.run(client.close())
    certificate = read_certificate(context)
    fleet.advance(seconds=LIFETIME_S)
    assert read_certificate(context) == certificate


def test_watch_uses_a_certificate_from_another_program(fleet: Fleet, context: Context) -> None:
    watch = start_watch(fleet, replace(context, auto_renew=False), 2 * LIFETIME_S)
    create_policy(fleet, "before")
    issue_certificate(fleet, 3 * LIFETIME_S)
    certificate = read_certificate(context)
    fleet.advance(seconds=LIFETIME_S)
    create_policy(fleet, "after")
    fleet.advance(seconds=LIFETIME_S)

    assert watch.result() == ["before", "after"]
    assert read_certificate(context) == certificate


def test_client_keeps_its_credentials_while_their_file_is_incomplete(context: Context) -> None:
    with Client(context) as client:
        client.call(WhoAmIRequest())
        Path(context.tls, "identity.pem").write_text("-----BEGIN")
        assert client.call(WhoAmIRequest()).principal == "user:robot"


def test_failed_renewal_is_logged_and_ends_the_watch_at_expiry(
    fleet: Fleet, context: Context, caplog: pytest.LogCaptureFixture
) -> None:
    Path(context.tls, ".next-renewal").mkdir()  # File modes would not stop root from writing.
    watch = start_watch(fleet, context, 2 * LIFETIME_S)
    fleet.advance(seconds=LIFETIME_S + 1)

    with pytest.raises(ApiError, match="the certificate of user:robot expired"):
        watch.result()
    assert "WARNING" in {record.levelname for record in caplog.records if "renewal failed" in record.message}


def test_client_requests_no_certificate_until_it_can_store_one(fleet: Fleet, context: Context) -> None:
    """A file that is bind-mounted into a container cannot be replaced, even in a writable directory."""
    replace_file = os.replace

    def reject_identity_file(source: Path, target: Path) -> None:
        if Path(target) == Path(context.tls, "identity.pem"):
            raise OSError(errno.EBUSY, os.strerror(errno.EBUSY))
        replace_file(source, target)

    watch = start_watch(fleet, context, 1.5 * LIFETIME_S)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "replace", reject_identity_file)
        fleet.advance(seconds=0.9 * LIFETIME_S)
    assert "certificate.renewed" not in fleet.root.ctl("get audit -o json").out

    fleet.advance(seconds=0.3 * LIFETIME_S)
    create_policy(fleet, "after")
    fleet.advance(seconds=0.3 * LIFETIME_S)
    assert watch.result() == ["after"]


def test_watch_follows_a_ca_rotation_without_blocking_it(fleet: Fleet, context: Context) -> None:
    issue_certificate(fleet, 86_400)
    watch = start_watch(fleet, context, 300)
    root_ca = ("--ca-dir", fleet.offline_dir, "--passphrase-file", fleet.offline_dir / "passphrase")
    fleet.root.ctl("pki rotation start global", *root_ca)
    fleet.root.ctl("pki rotation switch global")
    fleet.advance(seconds=5)
    fleet.root.ctl("auth renew", user="robot")
    fleet.root.ctl("pki rotation finish global --wait-timeout 2m")
    create_policy(fleet, "after")
    fleet.advance(seconds=300)

    assert watch.result() == ["after"]
