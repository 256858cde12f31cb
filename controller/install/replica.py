"""The part of `souverix-controller join` that makes this host a further replica of a controller.

The leader sends a backup that only this host can open. The new settings are those in it, with what differs between
replicas replaced. The backup proves its origin, also if somebody has carried it: it has the key of the domain's
authority.
"""

from __future__ import annotations

import asyncio
import shutil
import tomllib
from pathlib import Path
from typing import Any, BinaryIO

from google.protobuf.message import DecodeError

from controller.config.editing import with_settings
from controller.config.named_files import KEY_DIRECTORY, list_referenced_files
from controller.config.sections import ControllerConfig
from controller.eventlog.errors import LogError
from controller.eventlog.etcd.program import find_etcd
from controller.eventlog.local_log import MEMBER_DIR
from controller.eventlog.membership import MEMBERSHIP_FILE as MEMBERSHIP_FILE
from controller.features.backup.making import MAX_FILE_BYTES
from controller.features.backup.restoring import restore_content
from controller.install.host import (
    Installation,
    as_service,
    say,
    service_user_id,
    write_beside_settings,
)
from controller.install.log_options import INSTALL_ETCD
from controller.pki.credentials import read_credentials
from controller.pki.key_store import KeyStore
from controller.replica.blobs import BlobStoreError
from controller.replica.configured_log import open_store
from controller.scheduling.steady_clock import utc_now
from souverix.agent.v1 import join_pb2
from souverix.diagnosis.service import why_unwritable
from souverix.formats.backup.layout import (
    FILES,
    MEMBERSHIP,
    ORIGIN_LABEL,
    ORIGIN_PROOF,
    TRUST_BUNDLE,
    BackupRefused,
)
from souverix.formats.backup.reader import BackupReader
from souverix.join.child import request_text
from souverix.join.errors import JoinRefused
from souverix.join.listener import Pinned
from souverix.join.replica import ask_leader
from souverix.join.token import Token
from souverix.payloads.errors import PayloadError
from souverix.settings.addresses import address_of, advertised, host_of, is_loopback
from souverix.trust.authority import Authority
from souverix.trust.certificates import fingerprint, parse_pem
from souverix.trust.files import write_file
from souverix.trust.keys import (
    EncryptionKey,
    NamedKey,
    is_signed_by_tls_key,
    read_encryption_key,
    to_pem,
)
from souverix.v1.trust_pb2 import TrustBundle

#: Listeners that `Installation` has no option for. They keep their ports.
_OTHER_LISTENERS = (
    ("listen", "user_address"),
    ("listen", "health_address"),
    ("telemetry", "prometheus_address"),
)


def join_as_replica(
    token: Token,
    installation: Installation,
    member_port: int,
    request_out: Path | None,
    answer: BinaryIO | None,
) -> None:
    """Installs and starts the replica that a token names, or only writes its request.

    Raises `JoinRefused`, and the other errors that `reported` takes.
    """
    if not _has_joined(installation, token):
        installation.check_host()
        log = _checked_log_settings(token, installation, member_port)
        installation.begin()
        installation.record_token(token)
        with as_service():
            key = _pending_key(installation.unfinished)
        request = join_pb2.JoinReplicaRequest(
            token=token.secret,
            recipient_public_key=key.public_key().public_bytes_raw(),
            host=installation.host,
            port=installation.port,
            enrollment_port=installation.enrollment_port,
            member_port=member_port,
        )
        if request_out is not None:
            write_file(request_out, request_text(token, request).encode(), private=True)
            say(f"carry {request_out} to an operator: souverixctl pki admit FILE --out ANSWER")
            return
        with as_service():
            file = answer or (installation.unfinished / "answer").open("w+b")
        with file:
            if answer is None:
                asyncio.run(ask_leader(token, request, file, installation.wait_s))
            try:
                reader = BackupReader(file, key)
                carried_to = None if answer is None else request.recipient_public_key
                _install(reader, token, installation, log, carried_to)
            except (BackupRefused, DecodeError, LogError, BlobStoreError, PayloadError) as error:
                raise JoinRefused(f"the answer cannot be installed: {error}") from error
    elif not installation.was_joined_with(token):
        raise JoinRefused(
            f"this host is already replica {token.details.name} of {token.domain}, so the token was not used. To join "
            f"again, stop the controller, move {installation.settings_file} and {installation.data_dir} away, and "
            "repeat this command"
        )
    installation.finish()
    say(f"replica {token.details.name} of {token.domain} has joined: {installation.settings_file}")
    installation.start()


def _has_joined(installation: Installation, token: Token) -> bool:
    """Tells whether an earlier run has written the settings of this replica."""
    if (config := installation.earlier_settings()) is None:
        return False
    credentials = read_credentials(config)
    return (
        credentials is not None
        and credentials.current.path == tuple(token.details.path)
        and Pinned.by(token).fingerprint in map(fingerprint, credentials.current.roots)
        and config.controller.replica == token.details.name
    )


def _checked_log_settings(
    token: Token, installation: Installation, member_port: int
) -> dict[str, str]:
    """Returns the `[log]` settings that differ between replicas. Raises `LogRefused` if a required etcd is missing."""
    installation.log.check_for_replica()
    if not token.details.runs_etcd:
        return {}
    with as_service():
        installation.check_log_files()
        binary = find_etcd(
            installation.log.etcd_binary, f"Each replica runs an etcd member. {INSTALL_ETCD}"
        )
    return {"etcd_binary": binary, "member_address": address_of(installation.host, member_port)}


def _pending_key(directory: Path) -> EncryptionKey:
    """Returns the key that opens the answer. A repeated join must present the same one."""
    path = directory / "answer-key.pem"
    if not path.exists():
        write_file(path, to_pem(EncryptionKey.generate()), private=True)
    return read_encryption_key(path.read_bytes())


def _install(
    reader: BackupReader,
    token: Token,
    installation: Installation,
    log: dict[str, str],
    carried_to: bytes | None,
) -> None:
    """Raises `JoinRefused` unless the backup is of the token's controller. `carried_to`: a file's recipient."""
    # This reads, and so verifies, the whole backup.
    files = {
        member.name.removeprefix(FILES): member.content(MAX_FILE_BYTES)
        for member in reader.members()
        if member.name.startswith(FILES)
    }
    if not files.keys() >= {"configuration", "keys.shared", "keys.roots"}:
        raise JoinRefused("the answer is not one for a new replica")
    with as_service():
        authority = _write_keys(files, token, installation)
    # Over the network, TLS has proved the origin, also under a root that has succeeded the token's.
    if carried_to is not None:
        check_origin(authority, files, token)
        check_has_key(authority, files, carried_to)
    # Only now: this loads the PKCS#11 module that the answer names.
    with as_service():
        store = KeyStore(installation.data_dir)
        installation.write_certificate(store, authority, reader.manifest.controller)
    text = _settings(files["configuration"].decode(), token, installation, log)
    write_named_files(files, installation.load_draft(text), installation.config_dir)
    config = installation.load_draft(text)  # Some of these files count as settings.
    with as_service():
        _write_data(reader, files, config)
    write_file(installation.settings_file, text.encode(), private=True, replace=False)


def check_origin(authority: Authority, files: dict[str, bytes], token: Token) -> None:
    """Raises `JoinRefused` unless an authority is below the token's root, or below one that has succeeded it."""
    bundle = TrustBundle.FromString(files.get(TRUST_BUNDLE, b""))
    Pinned.by(token).of(authority.certificates[-1:], bundle.successions)


def check_has_key(authority: Authority, files: dict[str, bytes], recipient: bytes) -> None:
    """Raises `JoinRefused` unless the manufacturer of an answer can use the authority's key. Anybody can write a URI."""
    if isinstance(authority.key, NamedKey) and not is_signed_by_tls_key(
        authority.certificate.public_key(), ORIGIN_LABEL + recipient, files.get(ORIGIN_PROOF, b"")
    ):
        raise JoinRefused(
            "the answer is not signed by the authority that it names: ask for another"
        )


def _write_data(reader: BackupReader, files: dict[str, bytes], config: ControllerConfig) -> None:
    """Raises `JoinRefused` if this host lacks what the settings name."""
    for directory in (config.archive_directory, config.blob_directory):
        if problem := why_unwritable(directory):
            raise JoinRefused(
                f"the replicas keep data in {directory}, but {problem}: make it for that user, and repeat this command"
            )
    if config.log.member_address:
        directory = config.controller.data_dir / MEMBER_DIR
        directory.mkdir(mode=0o700, exist_ok=True)
        write_file(directory / MEMBERSHIP_FILE, files[MEMBERSHIP], private=True)
    else:
        asyncio.run(_check_etcd(config, reader.manifest.log_nonce))
    asyncio.run(restore_content(reader, config))


def _write_keys(files: dict[str, bytes], token: Token, installation: Installation) -> Authority:
    """Returns the authority among them. Raises `JoinRefused` unless it is that of the token's domain."""
    shutil.rmtree(installation.data_dir / KEY_DIRECTORY, ignore_errors=True)
    store = KeyStore(installation.data_dir)
    store.install(files["keys.shared"])
    authority = store.authority(utc_now())
    if authority is None or authority.path != tuple(token.details.path):
        raise JoinRefused(f"the answer does not have the authority of {token.domain}")
    store.write_roots(parse_pem(files["keys.roots"]))
    return authority


def _settings(text: str, token: Token, installation: Installation, log: dict[str, str]) -> str:
    """Returns the leader's settings as those of the new replica."""
    before = tomllib.loads(text)
    if bool(before.get("log", {}).get("member_address")) != token.details.runs_etcd:
        raise JoinRefused(
            "the controller's log backend has changed since the token was created. Run `souverixctl delete replica "
            f"{token.details.name}`, and create a new token"
        )
    changes: dict[str, dict[str, Any]] = {
        "controller": {"replica": token.details.name, "data_dir": str(installation.data_dir)},
        "listen": {
            "host": installation.host,
            "address": installation.bound(installation.port),
            "enrollment_address": installation.bound(installation.enrollment_port),
        },
        "log": log,
        # All of these are in the key store.
        "tls": dict.fromkeys(("directory", "certificate", "key", "roots")),
        "ca": dict.fromkeys(("directory", "passphrase_file")),
        "trust": {"signing_key": None},
    }
    if before.get("backup", {}).get("directory"):
        changes["backup"] = {"directory": str(installation.backup_dir)}
    for section, name in _OTHER_LISTENERS:
        address = before.get(section, {}).get(name, "")
        if advertised(address, "") and not is_loopback(host_of(address)):
            port = int(address.rpartition(":")[2])
            changes.setdefault(section, {})[name] = installation.bound(port)
    return with_settings(text, changes)


def write_named_files(files: dict[str, bytes], config: ControllerConfig, config_dir: Path) -> None:
    """Writes the files that the settings name, unless this host has its own. Raises `JoinRefused`.

    The leader has chosen paths and content. That must not make it root on this host.
    """
    for file in list_referenced_files(config):
        setting, path = file.setting, file.path
        if setting not in files or path.exists():
            continue
        with as_service():
            if not why_unwritable(path.parent):
                path.parent.mkdir(parents=True, exist_ok=True)
                write_file(path, files[setting], private=file.is_secret)
                continue
        if not write_beside_settings(file, files[setting], config_dir, service_user_id()):
            raise JoinRefused(
                f"{setting} names {path}, which this command does not write: copy it from another replica, and repeat "
                "this command"
            )


async def _check_etcd(config: ControllerConfig, nonce: bytes) -> None:
    """Raises `JoinRefused` if the endpoints lead to another etcd from here: the replica would begin a second log."""
    async with open_store(config) as store:
        if not (await store.exists() and (await store.head()).nonce == nonce):
            raise JoinRefused(
                f"the etcd at {', '.join(config.log.endpoints)} does not have the controller's log. Give the other "
                "replicas log.endpoints that are the same for all hosts, and repeat this command"
            )
