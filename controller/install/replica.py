"""The part of `souverix-controller join` that makes this host a further replica of a controller.

The master sends a backup that only this host can open. The new settings are those in it, with what differs between
replicas replaced. The backup proves its origin, also if somebody has carried it: it has the key of the domain's
authority.
"""

from __future__ import annotations

import asyncio
import shutil
import tomllib
from pathlib import Path
from typing import Any, BinaryIO

from controller.config.editing import with_settings
from controller.config.file import load_config
from controller.config.named_files import KEY_DIRECTORY, named_files
from controller.config.sections import ControllerConfig
from controller.eventlog.errors import LogError
from controller.eventlog.local_log import MEMBER
from controller.eventlog.membership import FILE as MEMBERSHIP_FILE
from controller.features.backup.making import MAX_FILE_BYTES
from controller.features.backup.restoring import restore_content
from controller.install.host import Installation, give_to_service, say
from controller.pki.credentials import read_credentials
from controller.pki.key_store import KeyStore
from controller.replica.blobs import BlobStoreError
from controller.replica.configured_log import open_store
from controller.scheduling.steady_clock import utc_now
from souverix.agent.v1 import join_pb2
from souverix.formats.backup.layout import FILES, MEMBERSHIP, BackupRefused
from souverix.formats.backup.reader import BackupReader
from souverix.join.child import request_text
from souverix.join.errors import JoinRefused
from souverix.join.listener import Pinned
from souverix.join.replica import ask_master
from souverix.join.token import Token
from souverix.payloads.errors import PayloadError
from souverix.settings.addresses import address_of, advertised, host_of, is_loopback
from souverix.trust.authority import Authority
from souverix.trust.certificates import parse_pem
from souverix.trust.files import write_file
from souverix.trust.keys import EncryptionKey, read_encryption_key, to_pem

#: Listeners that `Installation` has no option for. They keep their ports.
_OTHER_LISTENERS = (
    ("listen", "people_address"),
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
        installation.begin()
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
        with answer or (installation.unfinished / "answer").open("w+b") as file:
            if answer is None:
                asyncio.run(ask_master(token, request, file, installation.wait_s))
            try:
                reader = BackupReader(file, key)
                _install(reader, token, installation, member_port, was_carried=answer is not None)
            except (BackupRefused, LogError, BlobStoreError, PayloadError) as error:
                raise JoinRefused(f"the answer cannot be installed: {error}") from error
    installation.finish()
    say(f"replica {token.details.name} of {token.domain} has joined: {installation.settings_file}")
    installation.start()


def _has_joined(installation: Installation, token: Token) -> bool:
    """Tells whether an earlier run has written the settings of this replica."""
    if not installation.settings_file.exists():
        return False
    config = load_config(installation.settings_file)
    credentials = read_credentials(config)
    return (
        credentials is not None
        and credentials.current.path == tuple(token.details.path)
        and config.controller.replica == token.details.name
    )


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
    member_port: int,
    *,
    was_carried: bool,
) -> None:
    """Raises `JoinRefused` unless the backup is of the token's controller."""
    # This reads, and so verifies, the whole backup.
    files = {
        member.name.removeprefix(FILES): member.content(MAX_FILE_BYTES)
        for member in reader.members()
        if member.name.startswith(FILES)
    }
    if not files.keys() >= {"configuration", "keys.shared", "keys.roots"}:
        raise JoinRefused("the answer is not one for a new replica")
    authority = _write_keys(files, token, installation, reader.manifest.controller)
    # Over the network, TLS has proved the origin, also under a root that has succeeded the token's.
    if was_carried:
        Pinned.by(token).of(authority.certificates[-1:])
    text = _settings(files["configuration"].decode(), token, installation, member_port)
    draft = installation.unfinished / installation.settings_file.name
    write_file(draft, text.encode(), private=False)
    _write_named_files(files, load_config(draft))
    config = load_config(draft)  # Some of these files count as settings.
    if config.log.member_address:
        if shutil.which(config.log.etcd_binary) is None:
            raise JoinRefused(
                f"the replicas run {config.log.etcd_binary}, which this host lacks: install it (Debian's etcd-server), "
                "and repeat this command"
            )
        directory = installation.data_dir / MEMBER
        directory.mkdir(mode=0o700, exist_ok=True)
        write_file(directory / MEMBERSHIP_FILE, files[MEMBERSHIP], private=True)
    else:
        asyncio.run(_check_etcd(config, reader.manifest.log_nonce))
    asyncio.run(restore_content(reader, config))
    for directory in (config.archive_directory, config.blob_directory):
        give_to_service(directory, *directory.rglob("*"))
    write_file(installation.settings_file, text.encode(), private=False, replace=False)


def _write_keys(
    files: dict[str, bytes], token: Token, installation: Installation, controller: str
) -> Authority:
    """Returns the authority among them. Raises `JoinRefused` unless it is that of the token's domain."""
    shutil.rmtree(installation.data_dir / KEY_DIRECTORY, ignore_errors=True)
    store = KeyStore(installation.data_dir)
    store.install(files["keys.shared"])
    authority = store.authority(utc_now())
    if authority is None or authority.path != tuple(token.details.path):
        raise JoinRefused(f"the answer does not have the authority of {token.domain}")
    installation.write_certificate(store, authority, controller)
    store.write_roots(parse_pem(files["keys.roots"]))
    return authority


def _settings(text: str, token: Token, installation: Installation, member_port: int) -> str:
    """Returns the master's settings as those of the new replica."""
    before = tomllib.loads(text)
    changes: dict[str, dict[str, Any]] = {
        "controller": {"replica": token.details.name, "data_dir": str(installation.data_dir)},
        "listen": {
            "host": installation.host,
            "address": installation.bound(installation.port),
            "enrollment_address": installation.bound(installation.enrollment_port),
        },
        # All of these are in the key store.
        "tls": dict.fromkeys(("directory", "certificate", "key", "roots")),
        "authority": dict.fromkeys(("directory", "passphrase_file")),
        "trust": {"signing_key": None},
    }
    if before.get("log", {}).get("member_address"):
        changes["log"] = {"member_address": address_of(installation.host, member_port)}
    if before.get("backup", {}).get("directory"):
        changes["backup"] = {"directory": str(installation.backup_dir)}
    for section, name in _OTHER_LISTENERS:
        address = before.get(section, {}).get(name, "")
        if advertised(address, "") and not is_loopback(host_of(address)):
            port = int(address.rpartition(":")[2])
            changes.setdefault(section, {})[name] = installation.bound(port)
    return with_settings(text, changes)


def _write_named_files(files: dict[str, bytes], config: ControllerConfig) -> None:
    """Writes the files that the settings name, unless this host has its own."""
    for setting, path, is_secret in named_files(config):
        if setting in files and not path.exists():
            path.parent.mkdir(parents=True, exist_ok=True)
            write_file(path, files[setting], private=is_secret)
            give_to_service(path)


async def _check_etcd(config: ControllerConfig, nonce: bytes) -> None:
    """Raises `JoinRefused` if the endpoints lead to another etcd from here: the replica would begin a second log."""
    async with open_store(config) as store:
        if not (await store.exists() and (await store.head()).nonce == nonce):
            raise JoinRefused(
                f"the etcd at {', '.join(config.log.endpoints)} does not have the controller's log. Give the other "
                "replicas log.endpoints that are the same for all hosts, and repeat this command"
            )
