"""Renews the user certificate in a context's TLS directory, and applies CA and root rotations.

A schedule file next to the certificate records when the next check is due, so most invocations do not need to parse the
certificate. The file also serves as a lock against concurrent renewals.
"""

from __future__ import annotations

import fcntl
import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, TextIO

from souverix.client import Client, Context
from souverix.client.contexts import ContextsFile
from souverix.client.errors import BadInput, ClientError

if TYPE_CHECKING:
    from souverix.trust.files import Credentials

#: Contains the time of the next check, in seconds since the epoch.
SCHEDULE_FILE = ".next-renewal"

#: Maximum interval between checks. A failing renewal delays at most one command per interval.
CHECK_INTERVAL_S = 3600.0

#: Timeout for fetching the trust bundle. Kept short because the check delays an unrelated command.
TRUST_BUNDLE_TIMEOUT_S = 5.0


def renew_if_due(context: Context, warn: Callable[[str], None]) -> None:
    """Renews the certificate once a third of its lifetime has passed.

    Failures are never fatal. They are reported through `warn` only during the last third of the certificate's lifetime.
    """
    if not context.tls:
        return
    directory = Path(context.tls)
    with suppress(OSError, ValueError):
        if 0 < float((directory / SCHEDULE_FILE).read_text()) - time.time() <= CHECK_INTERVAL_S:
            return
    _check_certificate(context, directory, warn)


def renew(context: Context) -> Credentials:
    """Renews the certificate now. Raises `ClientError`, `TrustError`."""
    from souverix.trust.files import TrustFiles

    if not context.tls:
        raise BadInput(
            "only certificates in a TLS directory can be renewed",
            "specify the directory with `tls`",
        )
    with _lock_schedule_file(Path(context.tls), wait=True):
        return _renew(context, TrustFiles.in_directory(Path(context.tls)).read())


def apply_ca_rotations(context: Context, warn: Callable[[str], None]) -> bool:
    """Installs new root and CA certificates, and renews the user certificate if its issuing CA has been rotated out.

    Returns whether any file changed. Failures are reported through `warn` instead of being raised.
    """
    from souverix.trust.errors import TrustError
    from souverix.trust.files import TrustFiles

    if not context.tls:
        return False
    files = TrustFiles.in_directory(Path(context.tls))
    try:
        with _lock_schedule_file(Path(context.tls), wait=True):
            credentials = files.read()
            try:
                _sync_trust_bundle(context, credentials)
            except ClientError as error:
                warn(
                    "failed to apply the CA rotation to the certificate of "
                    f"{credentials.identity.principal}: {error}"
                )
            return files.read() != credentials
    except (ClientError, TrustError) as error:
        warn(f"failed to apply the CA rotation to the certificate in {context.tls}: {error}")
        return False


def _sync_trust_bundle(context: Context, credentials: Credentials) -> None:
    """Installs the controller's trust bundle, then tells the controller which certificates are now installed. Raises
    `ClientError` or `TrustError`.
    """
    from souverix.trust.files import TrustFiles
    from souverix.trust.succession import (
        apply_trust_bundle,
        must_renew,
        summarize_installed_trust,
        write_credentials,
    )
    from souverix.v1.rotation_pb2 import GetTrustBundleRequest

    with suppress(BadInput):  # Any controller can provide roots and chains.
        context = _find_issuer_context(context, credentials)
    for _ in range(2):
        with Client(context) as client:
            bundle = client.call(
                GetTrustBundleRequest(held=summarize_installed_trust(credentials))
            ).bundle
        new_credentials = apply_trust_bundle(credentials, bundle)
        write_credentials(TrustFiles.in_directory(Path(context.tls)), credentials, new_credentials)
        if must_renew(new_credentials, bundle):
            new_credentials = _renew(context, new_credentials)
        if new_credentials == credentials:
            return
        credentials = new_credentials


def _check_certificate(context: Context, directory: Path, warn: Callable[[str], None]) -> None:
    """Applies CA rotations, renews the user certificate if renewal is due, and schedules the next check."""
    # Imported lazily: these modules take longer to load than many commands take to run.
    from souverix.trust.ca import EARLIEST_RENEWAL_FRACTION, compute_renewal_time
    from souverix.trust.errors import TrustError
    from souverix.trust.files import TrustFiles
    from souverix.trust.identity import Kind

    files, now = TrustFiles.in_directory(directory), datetime.now(UTC)
    try:
        credentials = files.read()
        if credentials.identity.kind is not Kind.USER:
            return
    except TrustError:
        return  # The connection attempt will report the problem.
    expiry = f"{credentials.leaf.not_valid_after_utc:%Y-%m-%d %H:%M} UTC"
    if now >= credentials.leaf.not_valid_after_utc:
        warn(
            f"your certificate expired at {expiry}; ask a fleet-admin for a join token (souverixctl "
            f"create token --user {credentials.identity.name}) and pass it to `souverixctl auth join`"
        )
        return
    try:
        with _lock_schedule_file(directory, wait=False) as schedule_file:
            credentials = files.read()  # Another process may have just renewed it.
            leaf = credentials.leaf
            due_in_s = (
                compute_renewal_time(credentials.leaf, EARLIEST_RENEWAL_FRACTION) - now
            ).total_seconds()
            retry_in_s = (credentials.leaf.not_valid_after_utc - now).total_seconds() / 8
            schedule_file.truncate(0)
            schedule_file.write(
                str(time.time() + min(due_in_s if due_in_s > 0 else retry_in_s, CHECK_INTERVAL_S))
            )
            with suppress(ClientError):  # The command itself will report connection problems.
                _sync_trust_bundle(
                    replace(context, retry_for_s=0, timeout_s=TRUST_BUNDLE_TIMEOUT_S), credentials
                )
            if due_in_s <= 0 and (credentials := files.read()).leaf == leaf:
                _renew(context, credentials)
    except BlockingIOError:
        return  # Another process is renewing. The current certificate remains valid.
    except (ClientError, TrustError, OSError) as error:
        if now >= compute_renewal_time(credentials.leaf):
            warn(f"your certificate expires at {expiry}, and renewal failed: {error}")


@contextmanager
def _lock_schedule_file(directory: Path, *, wait: bool) -> Iterator[TextIO]:
    """Locks and yields the file that stores the time of the next renewal check.

    Raises `BadInput`, or `BlockingIOError` if `wait` is false and another process holds the lock.
    """
    hint = "run `souverixctl auth renew` as the certificate's owner, with write access to its directory"
    try:
        # If root renewed the certificate, its owner could no longer read the new file.
        if (directory / "identity.pem").stat().st_uid != os.geteuid():
            raise BadInput(f"the certificate in {directory} belongs to another user", hint)
        schedule_file = (directory / SCHEDULE_FILE).open("a")
    except OSError as error:
        raise BadInput(f"cannot write to {directory}: {error.strerror}", hint) from error
    with schedule_file:
        fcntl.flock(schedule_file, fcntl.LOCK_EX | (0 if wait else fcntl.LOCK_NB))
        yield schedule_file


def _renew(context: Context, credentials: Credentials) -> Credentials:
    """Generates a key, requests a certificate for it and stores both. Raises `ClientError`, `TrustError`."""
    from souverix.trust.ca import new_csr
    from souverix.trust.certificates import parse_der
    from souverix.trust.files import Credentials, write_identity
    from souverix.trust.keys import new_tls_key
    from souverix.trust.renewal import sign
    from souverix.v1 import enrollment_pb2

    key = new_tls_key()
    csr = new_csr(key)
    request = enrollment_pb2.RenewUserCertificateRequest(
        request=csr, signature=sign(credentials.key, b"", csr)
    )
    with Client(_find_issuer_context(context, credentials)) as client:
        reply = client.call(request)
    new_credentials = Credentials(key, tuple(map(parse_der, reply.certificates)), credentials.roots)
    # Verify no earlier than the start of the validity period, because the controller's clock may be ahead.
    verify_time = max(
        datetime.now(UTC),
        *(certificate.not_valid_before_utc for certificate in new_credentials.certificates),
        credentials.leaf.not_valid_before_utc,
    )
    chain = new_credentials.verify(verify_time)
    if (chain.identity, chain.path, chain.leaf.public_key()) != (
        credentials.identity,
        credentials.path,
        key.public_key(),
    ):
        raise ClientError(
            f"the issued certificate (for {chain.identity}) does not match the requested identity or key"
        )
    write_identity(Path(context.tls), new_credentials.key_pem, new_credentials.certificates)
    return new_credentials


def _find_issuer_context(context: Context, credentials: Credentials) -> Context:
    """Returns a context for the controller of the certificate's domain. Raises `BadInput` if none is known."""
    name = credentials.controller_name()
    if context.server_name in ("", name):
        return context
    file = ContextsFile.read()
    for fields in map(file.get_fields, file.contexts):
        if fields.get("server_name") == name:
            return replace(context, server=fields.get("server", ""), server_name=name)
    raise BadInput(
        f"this certificate can be renewed only by the controller of {credentials.identity.domain}",
        f"add a context for that controller with --server-name {name}",
    )
