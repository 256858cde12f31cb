"""Renews the user's certificate in the directory of a context, and follows rotations of authorities and roots.

A file beside the certificate says when to look at it again, so that most runs read no certificate. It is also the lock
that lets only one run renew.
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

#: The file with the time of the next look, in seconds since the epoch.
STAMP_FILE = ".next-renewal"

#: Longest time between two looks, in seconds. A renewal that fails delays at most one command in this time.
LOOK_INTERVAL_S = 3600.0

#: How long a look waits for news of rotations, in seconds. The command that is delayed has not asked for them.
FOLLOW_TIMEOUT_S = 5.0


def renew_if_due(context: Context, note: Callable[[str], None]) -> None:
    """Renews the certificate once a third of its lifetime is over. A failure is only a note, in the last third."""
    if not context.tls:
        return
    directory = Path(context.tls)
    with suppress(OSError, ValueError):
        if 0 < float((directory / STAMP_FILE).read_text()) - time.time() <= LOOK_INTERVAL_S:
            return
    _look(context, directory, note)


def renew(context: Context) -> Credentials:
    """Renews the certificate now. Raises `ClientError`, `TrustError`."""
    from souverix.trust.files import TrustFiles

    if not context.tls:
        raise BadInput("only a certificate in a directory is renewed", "give `tls`")
    with _locked(Path(context.tls), wait=True):
        return _renew(context, TrustFiles.in_directory(Path(context.tls)).read())


def follow_rotations(context: Context, note: Callable[[str], None]) -> bool:
    """Takes new roots and authorities, and renews if another authority issues now. A failure is only a note.

    Returns whether the files have changed.
    """
    from souverix.trust.errors import TrustError
    from souverix.trust.files import TrustFiles

    if not context.tls:
        return False
    files = TrustFiles.in_directory(Path(context.tls))
    try:
        with _locked(Path(context.tls), wait=True):
            own = files.read()
            try:
                _follow(context, own)
            except ClientError as error:
                note(f"the certificate of {own.identity.principal} does not follow yet: {error}")
            return files.read() != own
    except (ClientError, TrustError) as error:
        note(f"the certificate in {context.tls} cannot follow: {error}")
        return False


def _follow(context: Context, own: Credentials) -> None:
    """Stores what the controller sends, and then tells it so. Raises `ClientError`, `TrustError`."""
    from souverix.trust.files import TrustFiles
    from souverix.trust.succession import adopted, held_by, must_renew, write_credentials
    from souverix.v1.rotation_pb2 import GetTrustBundleRequest

    with suppress(BadInput):  # Roots and chains also come from other controllers.
        context = _context_of_issuer(context, own)
    for _ in range(2):
        with Client(context) as client:
            bundle = client.call(GetTrustBundleRequest(held=held_by(own))).bundle
        after = adopted(own, bundle)
        write_credentials(TrustFiles.in_directory(Path(context.tls)), own, after)
        if must_renew(after, bundle):
            after = _renew(context, after)
        if after == own:
            return
        own = after


def _look(context: Context, directory: Path, note: Callable[[str], None]) -> None:
    # Not at the top: these imports take longer than many commands.
    from souverix.trust.authority import RENEWABLE_AT, renewal_time
    from souverix.trust.errors import TrustError
    from souverix.trust.files import TrustFiles
    from souverix.trust.identity import Kind

    files, now = TrustFiles.in_directory(directory), datetime.now(UTC)
    try:
        own = files.read()
        if own.identity.kind is not Kind.USER:
            return
    except TrustError:
        return  # Connecting says what is wrong.
    ends = f"{own.leaf.not_valid_after_utc:%Y-%m-%d %H:%M} UTC"
    if now >= own.leaf.not_valid_after_utc:
        note(
            f"your certificate expired at {ends}; ask a fleet-admin for a token (souverixctl create token --user "
            f"{own.identity.name}), and give it to `souverixctl auth join`"
        )
        return
    try:
        with _locked(directory, wait=False) as stamp:
            own = files.read()  # Another run may have renewed it meanwhile.
            leaf = own.leaf
            due_in_s = (renewal_time(own.leaf, RENEWABLE_AT) - now).total_seconds()
            retry_in_s = (own.leaf.not_valid_after_utc - now).total_seconds() / 8
            stamp.truncate(0)
            stamp.write(
                str(time.time() + min(due_in_s if due_in_s > 0 else retry_in_s, LOOK_INTERVAL_S))
            )
            with suppress(
                ClientError
            ):  # The command itself says what is wrong with the controller.
                _follow(replace(context, retry_for_s=0, timeout_s=FOLLOW_TIMEOUT_S), own)
            if due_in_s <= 0 and (own := files.read()).leaf == leaf:
                _renew(context, own)
    except BlockingIOError:
        return  # Another run renews it. The present certificate stays valid.
    except (ClientError, TrustError, OSError) as error:
        if now >= renewal_time(own.leaf):
            note(f"your certificate expires at {ends}, and was not renewed: {error}")


@contextmanager
def _locked(directory: Path, *, wait: bool) -> Iterator[TextIO]:
    """Yields the stamp file, locked. Raises `BadInput`; without `wait`, `BlockingIOError` if another run has it."""
    advice = "renew it as its owner, where you can write it: souverixctl auth renew"
    try:
        # After a renewal by root, its owner could not read the certificate.
        if (directory / "identity.pem").stat().st_uid != os.geteuid():
            raise BadInput(f"the certificate in {directory} belongs to another user", advice)
        stamp = (directory / STAMP_FILE).open("a")
    except OSError as error:
        raise BadInput(f"{directory} cannot be written: {error.strerror}", advice) from error
    with stamp:
        fcntl.flock(stamp, fcntl.LOCK_EX | (0 if wait else fcntl.LOCK_NB))
        yield stamp


def _renew(context: Context, own: Credentials) -> Credentials:
    """Has a certificate issued for a new key, and stores both. Raises `ClientError`, `TrustError`."""
    from souverix.trust.authority import new_request
    from souverix.trust.certificates import parse_der
    from souverix.trust.files import Credentials, write_identity
    from souverix.trust.keys import new_tls_key
    from souverix.trust.renewal import sign
    from souverix.v1 import enrollment_pb2

    key = new_tls_key()
    request = new_request(key)
    call = enrollment_pb2.RenewUserCertificateRequest(
        request=request, signature=sign(own.key, b"", request)
    )
    with Client(_context_of_issuer(context, own)) as client:
        reply = client.call(call)
    new = Credentials(key, tuple(map(parse_der, reply.certificates)), own.roots)
    # As of its own beginning, because the controller's clock may be ahead.
    at = max(
        datetime.now(UTC),
        *(each.not_valid_before_utc for each in new.certificates),
        own.leaf.not_valid_before_utc,
    )
    chain = new.verified(at)
    if (chain.identity, chain.path, chain.leaf.public_key()) != (
        own.identity,
        own.path,
        key.public_key(),
    ):
        raise ClientError(
            f"the controller has issued a certificate for {chain.identity}, or for another key"
        )
    write_identity(Path(context.tls), new.key_pem, new.certificates)
    return new


def _context_of_issuer(context: Context, own: Credentials) -> Context:
    """Returns a context for the controller of the certificate's domain. Raises `BadInput` if none is known."""
    name = own.controller_name()
    if context.server_name in ("", name):
        return context
    file = ContextsFile.read()
    for fields in map(file.fields_of, file.contexts):
        if fields.get("server_name") == name:
            return replace(context, server=fields.get("server", ""), server_name=name)
    raise BadInput(
        f"only the controller of {own.identity.domain} renews the certificate",
        f"add a context for it, with --server-name {name}",
    )
