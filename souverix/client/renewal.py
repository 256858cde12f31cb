"""Renews the user certificate in a context's TLS directory, and applies CA and root rotations.

A schedule file next to the certificate records when the next check is due, so most invocations do not need to parse the
certificate. The file also serves as a lock against concurrent renewals.

`souverix.trust` is imported lazily, because it takes longer to load than many commands take to run.
"""

import fcntl
import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, TextIO

from souverix.client.contexts import SCHEDULE_FILE, Context, ContextsFile
from souverix.client.errors import BadInput, ClientError
from souverix.client.pin_files import find_context_pins
from souverix.trust.ca_pins import CaRef
lazy from souverix.trust.ca import EARLIEST_RENEWAL_FRACTION, compute_renewal_time, new_csr
lazy from souverix.trust.certificates import MAX_CHAIN_LENGTH, parse_der
lazy from souverix.trust.errors import TrustError
lazy from souverix.trust.files import Credentials, TrustFiles, write_identity
lazy from souverix.trust.identity import Kind
lazy from souverix.trust.keys import new_tls_key
lazy from souverix.trust.renewal import sign
lazy from souverix.trust.root_ca_rotation import (
    apply_trust_bundle,
    must_renew,
    summarize_installed_trust,
    write_credentials,
)
lazy from souverix.v1 import enrollment_pb2
lazy from souverix.v1.rotation_pb2 import GetTrustBundleRequest
lazy from souverix.v1.trust_pb2 import CaReference, TrustBundle

#: Maximum interval between checks. A failing renewal delays at most one command per interval.
CHECK_INTERVAL_S = 3600.0

#: Timeout for fetching the trust bundle. Kept short because the check delays an unrelated command.
TRUST_BUNDLE_TIMEOUT_S = 5.0

#: How long an automatic renewal waits for a leader. Kept short for the same reason; the next check tries again.
MAX_RETRY_FOR_S = 2.0

#: Size limit for the description of a downstream CA. Enough for the longest certificate chain.
MAX_CA_PATH_BYTES = 1024

#: Minimum interval between failed renewals.
MIN_RETRY_DELAY_S = 1.0


class Renewer:
    """Maintains the TLS directory of a context. All methods block. Create an instance with `create_renewer`.

    Args:
        context: The controller's addresses and the TLS directory.
        call: Sends one request with the given context, and returns the reply. Raises `ClientError`.
    """

    def __init__(self, context: Context, call: Callable[[Context, Any], Any]) -> None:
        # Renewal must not trigger another renewal, and must work during a partition.
        self._context = replace(context, auto_renew=False, current=False)
        self._directory = Path(context.tls)
        self._call = call

    def renew_if_due(self, warn: Callable[[str], None]) -> float:
        """Renews the certificate once a third of its lifetime has passed. Returns the seconds until the next check.

        Failures are never fatal. They are reported through `warn` only during the last third of the lifetime.
        """
        with suppress(OSError, ValueError):
            delay_s = float((self._directory / SCHEDULE_FILE).read_text()) - time.time()
            if 0 < delay_s <= CHECK_INTERVAL_S:
                return delay_s
        return self._check_certificate(warn)

    def renew(self) -> Credentials:
        """Renews the certificate now. Raises `ClientError`, `TrustError`."""
        if not self._context.tls:
            raise BadInput("only certificates in a TLS directory can be renewed", "specify the directory with `tls`")
        with _lock_schedule_file(self._directory, wait=True):
            return self._renew(self._context, TrustFiles.in_directory(self._directory).read())

    def apply_ca_rotations(self, warn: Callable[[str], None]) -> bool:
        """Installs new root and CA certificates, and renews the user certificate if its CA has been rotated out.

        Returns whether the credentials or a downstream CA changed. Failures are reported through `warn`.
        """
        if not self._context.tls:
            return False
        files = TrustFiles.in_directory(self._directory)
        try:
            with _lock_schedule_file(self._directory, wait=True):
                credentials, has_new_pins = files.read(), False
                try:
                    has_new_pins = self._sync_trust_bundle(self._context, credentials)
                except ClientError as error:
                    warn(
                        "failed to apply the CA rotation to the certificate of "
                        f"{credentials.identity.principal}: {error}"
                    )
                return has_new_pins or files.read() != credentials
        except (ClientError, TrustError) as error:
            warn(f"failed to apply the CA rotation to the certificate in {self._context.tls}: {error}")
            return False

    def refresh_pins(self) -> bool:
        """Pins the downstream CAs that the context's own controller reports. The certificate is left unchanged.

        Returns whether a CA has a new generation, and false if the request fails.
        """
        if not self._context.tls:
            return False
        try:
            _, has_new_pins = self._fetch_trust_bundle(self._context, GetTrustBundleRequest())
        except ClientError, TrustError:
            return False
        return has_new_pins

    def _check_certificate(self, warn: Callable[[str], None]) -> float:
        """Applies CA rotations and renews a user certificate that is due. Returns the seconds until the next check."""
        files, now = TrustFiles.in_directory(self._directory), datetime.now(UTC)
        try:
            credentials = files.read()
            if credentials.identity.kind is not Kind.USER:
                return CHECK_INTERVAL_S
        except TrustError:
            return CHECK_INTERVAL_S  # The connection attempt will report the problem.
        expiry = f"{credentials.leaf.not_valid_after_utc:%Y-%m-%d %H:%M} UTC"
        if now >= credentials.leaf.not_valid_after_utc:
            warn(
                f"your certificate expired at {expiry}; ask a fleet-admin for a join token (souverixctl "
                f"create token --user {credentials.identity.name}) and pass it to `souverixctl auth join`"
            )
            return CHECK_INTERVAL_S
        try:
            with _lock_schedule_file(self._directory, wait=False) as schedule_file:
                credentials = files.read()  # Another process may have just renewed it.
                schedule_file.truncate(0)
                schedule_file.write(str(time.time() + _compute_check_delay_s(credentials)))
                with suppress(ClientError):  # The caller's own RPCs will report connection problems.
                    self._sync_trust_bundle(
                        replace(self._context, retry_for_s=0, timeout_s=TRUST_BUNDLE_TIMEOUT_S), credentials
                    )
                if _compute_due_in_s(credentials := files.read()) <= 0:
                    retry_for_s = min(self._context.retry_for_s, MAX_RETRY_FOR_S)
                    self._renew(replace(self._context, retry_for_s=retry_for_s), credentials)
        except BlockingIOError:
            pass  # Another process is renewing. The current certificate remains valid.
        except (ClientError, TrustError, OSError) as error:
            if now >= compute_renewal_time(credentials.leaf):
                warn(f"your certificate expires at {expiry}, and renewal failed: {error}")
        return _compute_check_delay_s(credentials)

    def _sync_trust_bundle(self, context: Context, credentials: Credentials) -> bool:
        """Installs the controller's trust bundle, then tells the controller which certificates are now installed.

        Returns whether a downstream CA has a new generation. Raises `ClientError` or `TrustError`.
        """
        with suppress(BadInput):  # Any controller can provide roots and chains.
            context = _find_issuer_context(context, credentials)
        has_new_pins = False
        for _ in range(2):
            request = GetTrustBundleRequest(held=summarize_installed_trust(credentials))
            bundle, has_risen = self._fetch_trust_bundle(context, request)
            has_new_pins |= has_risen
            new_credentials = apply_trust_bundle(credentials, bundle)
            write_credentials(TrustFiles.in_directory(self._directory), credentials, new_credentials)
            if must_renew(new_credentials, bundle):
                new_credentials = self._renew(context, new_credentials)
            if new_credentials == credentials:
                break
            credentials = new_credentials
        return has_new_pins

    def _fetch_trust_bundle(self, context: Context, request: Any) -> tuple[TrustBundle, bool]:
        """Fetches the trust bundle and pins the downstream CAs. Also returns whether their generations have risen.

        The CAs are ranked under the sender's own, so that a thief's claims end with its replacement. The sender is
        known only if its pin was the same before and after the call.
        """
        file, server = find_context_pins(context)
        for _ in range(2):
            before = file.read().anchors.get(server)
            reply = self._call(context, request)
            if not reply.descendants and not reply.HasField("bundle"):  # No CA has ever changed.
                break
            with file.update() as pins:
                after, old_generations = pins.anchors.get(server), pins.get_generations()
                if before and after and before.cas == after.cas and pins.accepts(after.cas):
                    descendants = [
                        [_decode_ca(ca) for ca in path.cas]
                        for path in reply.descendants
                        if path.ByteSize() <= MAX_CA_PATH_BYTES
                        and len(path.cas) <= MAX_CHAIN_LENGTH
                        and not any("/" in ca.domain for ca in path.cas)
                    ]
                    pins.learn_descendants(after.cas, descendants)
                    return reply.bundle, pins.get_generations() != old_generations
        return reply.bundle, False

    def _renew(self, context: Context, credentials: Credentials) -> Credentials:
        """Generates a key, requests a certificate for it and stores both. Raises `ClientError`, `TrustError`."""
        # Renewals are rate limited, so prove that the file can be replaced before requesting a certificate.
        write_identity(self._directory, credentials.key_pem, credentials.certificates)
        key = new_tls_key()
        csr = new_csr(key)
        request = enrollment_pb2.RenewUserCertificateRequest(request=csr, signature=sign(credentials.key, b"", csr))
        reply = self._call(_find_issuer_context(context, credentials), request)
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
        write_identity(self._directory, new_credentials.key_pem, new_credentials.certificates)
        return new_credentials


def _compute_due_in_s(credentials: Credentials) -> float:
    return compute_renewal_time(credentials.leaf, EARLIEST_RENEWAL_FRACTION).timestamp() - time.time()


def _compute_check_delay_s(credentials: Credentials) -> float:
    """Returns the time until renewal is due. After that, attempts become more frequent as the expiry approaches."""
    delay_s = _compute_due_in_s(credentials)
    if delay_s <= 0:
        delay_s = max((credentials.leaf.not_valid_after_utc.timestamp() - time.time()) / 8, MIN_RETRY_DELAY_S)
    return min(delay_s, CHECK_INTERVAL_S)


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


def _decode_ca(ca: CaReference) -> CaRef:
    return CaRef(ca.domain, ca.generation, ca.key_sha256.hex(), is_revoked=not ca.key_sha256)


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
