"""Implements `souverix-controller join` for an additional replica of an existing controller.

The leader sends a backup that is encrypted to this host. The new configuration is taken from the backup, with the
per-replica settings replaced. The backup contains the domain's CA key, which proves its origin even if it was
transferred offline.
"""

import asyncio
import shutil
from pathlib import Path
from typing import Any, BinaryIO

from google.protobuf.message import DecodeError

from controller.config.editing import with_settings
from controller.config.referenced_files import KEY_DIRECTORY, list_referenced_files
from controller.config.sections import ControllerConfig
from controller.content.blobs import BlobStoreError
from controller.eventlog.errors import LogError
from controller.eventlog.etcd.executable import find_etcd
from controller.eventlog.local_log import MEMBER_DIR
from controller.eventlog.membership import MEMBERSHIP_FILE as MEMBERSHIP_FILE
from controller.features.backup.builder import MAX_FILE_BYTES
from controller.features.backup.restoring import restore_content
from controller.install.host import Installation, as_service_user, print_status, service_user_id, write_to_config_dir
from controller.install.log_options import INSTALL_ETCD
from controller.pki.credentials import read_credentials
from controller.pki.key_store import KeyStore
from controller.replica.configured_log import open_store
from controller.scheduling.steady_clock import utc_now
from souverix.agent.v1 import join_pb2
from souverix.diagnosis.service import explain_unwritable
from souverix.dial.proxies import join_host_port
from souverix.formats.backup.layout import FILES, MEMBERSHIP, ORIGIN_LABEL, ORIGIN_PROOF, TRUST_BUNDLE, InvalidBackup
from souverix.formats.backup.reader import BackupReader
from souverix.inputs.text import decode_text
from souverix.inputs.toml import parse_toml
from souverix.join.child import format_request_file
from souverix.join.errors import JoinRejected
from souverix.join.listener import PinnedRoots
from souverix.join.replica import download_replica_backup
from souverix.join.token import Token
from souverix.payloads.errors import PayloadError
from souverix.settings.addresses import advertised_address, is_loopback, parse_host
from souverix.trust.anchors import get_ca_refs
from souverix.trust.ca import IssuingCa
from souverix.trust.certificates import fingerprint, parse_pem
from souverix.trust.files import write_file
from souverix.trust.keys import EncryptionKey, NamedKey, is_signed_by_tls_key, read_encryption_key, to_pem
from souverix.v1.build_pb2 import Build
from souverix.v1.trust_pb2 import TrustBundle
from souverix.version import FEATURE_LEVEL, VERSION

#: Listeners without a command-line option. They use the same ports as on the leader.
_OTHER_LISTENERS = (("listen", "user_address"), ("listen", "health_address"), ("telemetry", "prometheus_address"))


def join_as_replica(
    token: Token, installation: Installation, member_port: int, request_out: Path | None, answer: BinaryIO | None
) -> None:
    """Installs and starts a replica, or only writes its join request.

    Args:
        token: The replica join token.
        installation: The addresses and directories to use on this host.
        member_port: The peer port of the replica's etcd member.
        request_out: If set, write an offline join request to this file and stop.
        answer: The answer to an offline join request. If None, the leader is contacted over the network.

    Raises:
        JoinRejected: If the join is rejected or the answer is invalid. `report_errors` lists the other possible errors.
    """
    if not _has_joined(installation, token):
        installation.check_host()
        log = _resolve_log_settings(token, installation, member_port)
        installation.create_directories()
        installation.record_token(token)
        with as_service_user():
            key = _ensure_response_key(installation.staging_dir)
        request = join_pb2.JoinReplicaRequest(
            token=token.secret,
            recipient_public_key=key.public_key().public_bytes_raw(),
            build=Build(version=VERSION, feature_level=FEATURE_LEVEL),
            host=installation.host,
            port=installation.port,
            enrollment_port=installation.enrollment_port,
            member_port=member_port,
        )
        if request_out is not None:
            write_file(request_out, format_request_file(token, request).encode(), private=True)
            print_status(f"send {request_out} to an operator, who must run: souverixctl pki admit FILE --out ANSWER")
            return
        with as_service_user():
            file = answer or (installation.staging_dir / "answer").open("w+b")
        with file:
            if answer is None:
                asyncio.run(download_replica_backup(token, request, file, installation.wait_s))
            try:
                reader = BackupReader(file, key)
                offline_recipient = None if answer is None else request.recipient_public_key
                _install(reader, token, installation, log, offline_recipient)
            except (InvalidBackup, DecodeError, LogError, BlobStoreError, PayloadError) as error:
                raise JoinRejected(f"failed to install the data from the leader's join response: {error}") from error
    elif not installation.was_joined_with(token):
        raise JoinRejected(
            f"this host is already replica {token.details.name} of {token.domain}, so the token was "
            f"not used. To join again, stop the controller, move {installation.config_file} and "
            f"{installation.data_dir} elsewhere, and rerun this command"
        )
    installation.finish()
    print_status(
        f"replica {token.details.name} of {token.domain} has joined; configuration: {installation.config_file}"
    )
    installation.start()


def _has_joined(installation: Installation, token: Token) -> bool:
    """Returns whether this host is already configured as the replica in the token."""
    if (config := installation.load_existing_config()) is None:
        return False
    credentials = read_credentials(config)
    return (
        credentials is not None
        and credentials.current.path == tuple(token.details.path)
        and PinnedRoots.from_token(token).fingerprint in map(fingerprint, credentials.current.roots)
        and config.controller.replica == token.details.name
    )


def _resolve_log_settings(token: Token, installation: Installation, member_port: int) -> dict[str, str]:
    """Returns the `[log]` settings that differ between replicas. Raises `LogRequestRejected` if a required etcd
    is missing.
    """
    installation.log.check_for_replica()
    if not token.details.runs_etcd:
        return {}
    with as_service_user():
        installation.check_log_files()
        binary = find_etcd(installation.log.etcd_binary, f"Each replica runs an etcd member. {INSTALL_ETCD}")
    return {"etcd_binary": binary, "member_address": join_host_port(installation.host, member_port)}


def _ensure_response_key(directory: Path) -> EncryptionKey:
    """Loads or generates the key that decrypts the leader's join response. A retried join must present the same key."""
    path = directory / "answer-key.pem"
    if not path.exists():
        write_file(path, to_pem(EncryptionKey.generate()), private=True)
    return read_encryption_key(path.read_bytes())


def _install(
    reader: BackupReader, token: Token, installation: Installation, log: dict[str, str], offline_recipient: bytes | None
) -> None:
    """Installs keys, data and configuration from the leader's backup.

    `offline_recipient` is this host's public encryption key if the backup arrived as a file, and None otherwise. Raises
    `JoinRejected` unless the backup comes from the controller that issued the token.
    """
    # Reading all members also verifies the whole backup.
    files = {
        member.name.removeprefix(FILES): member.content(MAX_FILE_BYTES)
        for member in reader.members()
        if member.name.startswith(FILES)
    }
    if not files.keys() >= {"configuration", "keys.shared", "keys.roots"}:
        raise JoinRejected("the join response is not valid for a replica: it is missing the configuration or keys")
    with as_service_user():
        ca = _write_keys(files, token, installation)
    # For an online join, TLS has already verified the origin, even if the root CA was rotated after the token was
    # issued.
    if offline_recipient is not None:
        check_origin(ca, files, token)
        check_key_possession(ca, files, offline_recipient)
    # This loads the PKCS#11 module specified in the join response, so it must come after the origin check.
    with as_service_user():
        store = KeyStore(installation.data_dir)
        installation.write_certificate(store, ca, reader.manifest.controller)
    text = _adapt_config(decode_text(files["configuration"]), token, installation, log)
    write_referenced_files(files, installation.load_draft(text), installation.config_dir)
    # Reload: the files just written can affect the configuration.
    config = installation.load_draft(text)
    with as_service_user():
        _write_data(reader, files, config)
    write_file(installation.config_file, text.encode(), private=True, replace=False)


def check_origin(ca: IssuingCa, files: dict[str, bytes], token: Token) -> None:
    """Raises `JoinRejected` unless the CA chains to the token's root CA or to a successor of that root."""
    bundle = TrustBundle.FromString(files.get(TRUST_BUNDLE, b""))
    pinned_roots = PinnedRoots.from_token(token)
    pinned_roots.select_trusted(ca.certificates[-1:], bundle.rotations)
    if not pinned_roots.cas.accepts(get_ca_refs(ca.certificates)):
        raise JoinRejected("the join response contains a CA that has been replaced")


def check_key_possession(ca: IssuingCa, files: dict[str, bytes], recipient: bytes) -> None:
    """Raises `JoinRejected` unless the sender of the join response has proved possession of the CA key.

    The proof is required when the response contains only the key's URI, which anyone could supply.
    """
    if isinstance(ca.key, NamedKey) and not is_signed_by_tls_key(
        ca.certificate.public_key(), ORIGIN_LABEL + recipient, files.get(ORIGIN_PROOF, b"")
    ):
        raise JoinRejected("the join response is not signed by the CA that it contains; request a new response")


def _write_data(reader: BackupReader, files: dict[str, bytes], config: ControllerConfig) -> None:
    """Restores the replica's data. Raises `JoinRejected` if a configured directory or etcd cluster is unusable."""
    for directory in (config.archive_directory, config.blob_directory):
        if problem := explain_unwritable(directory):
            raise JoinRejected(
                f"cannot use data directory {directory}: {problem}; create it with the service user "
                "as the owner and rerun this command"
            )
    if config.log.member_address:
        directory = config.controller.data_dir / MEMBER_DIR
        directory.mkdir(mode=0o700, exist_ok=True)
        write_file(directory / MEMBERSHIP_FILE, files[MEMBERSHIP], private=True)
    else:
        asyncio.run(_check_etcd(config, reader.manifest.log_nonce))
    asyncio.run(restore_content(reader, config))


def _write_keys(files: dict[str, bytes], token: Token, installation: Installation) -> IssuingCa:
    """Installs the key store and returns its CA. Raises `JoinRejected` unless the CA belongs to the token's domain."""
    shutil.rmtree(installation.data_dir / KEY_DIRECTORY, ignore_errors=True)
    store = KeyStore(installation.data_dir)
    store.install(files["keys.shared"])
    ca = store.load_ca(utc_now())
    if ca is None or ca.path != tuple(token.details.path):
        raise JoinRejected(f"the join response does not contain the CA of domain {token.domain}")
    store.write_roots(parse_pem(files["keys.roots"]))
    return ca


def _adapt_config(text: str, token: Token, installation: Installation, log: dict[str, str]) -> str:
    """Adapts the leader's configuration file for the new replica."""
    leader_config = parse_toml(text.encode())
    if bool(leader_config.get("log", {}).get("member_address")) != token.details.runs_etcd:
        raise JoinRejected(
            "the controller's log backend has changed since the token was created. Run `souverixctl delete replica "
            f"{token.details.name}`, and create a new token"
        )
    changes: dict[str, dict[str, Any]] = {
        "controller": {"replica": token.details.name, "data_dir": str(installation.data_dir)},
        "listen": {
            "host": installation.host,
            "address": installation.bind_address(installation.port),
            "enrollment_address": installation.bind_address(installation.enrollment_port),
        },
        "log": log,
        # Remove the file settings, because the replica reads these keys and certificates from its key store.
        "tls": dict.fromkeys(("directory", "certificate", "key", "roots")),
        "ca": dict.fromkeys(("directory", "passphrase_file")),
        "trust": {"signing_key": None},
    }
    if leader_config.get("backup", {}).get("directory"):
        changes["backup"] = {"directory": str(installation.backup_dir)}
    for section, name in _OTHER_LISTENERS:
        address = leader_config.get(section, {}).get(name, "")
        if advertised_address(address, "") and not is_loopback(parse_host(address)):
            port = int(address.rpartition(":")[2])
            changes.setdefault(section, {})[name] = installation.bind_address(port)
    return with_settings(text, changes)


def write_referenced_files(files: dict[str, bytes], config: ControllerConfig, config_dir: Path) -> None:
    """Writes the files that the configuration refers to, unless they already exist. Raises `JoinRejected`.

    The leader controls both paths and contents, so the destinations are restricted to keep it from gaining root access
    to this host.
    """
    for file in list_referenced_files(config):
        setting, path = file.setting, file.path
        if setting not in files or path.exists():
            continue
        with as_service_user():
            if not explain_unwritable(path.parent):
                path.parent.mkdir(parents=True, exist_ok=True)
                write_file(path, files[setting], private=file.is_secret)
                continue
        if not write_to_config_dir(file, files[setting], config_dir, service_user_id()):
            raise JoinRejected(
                f"{setting} refers to {path}, which this command cannot write safely; copy the file "
                "from another replica and rerun this command"
            )


async def _check_etcd(config: ControllerConfig, nonce: bytes) -> None:
    """Raises `JoinRejected` unless the etcd cluster that this host reaches contains the controller's event log."""
    async with open_store(config) as store:
        if not (await store.exists() and (await store.head()).nonce == nonce):
            raise JoinRejected(
                f"etcd at {', '.join(config.log.endpoints)} does not contain the controller's event "
                "log. On the existing replicas, set log.endpoints to addresses that reach the same "
                "cluster from every host, and rerun this command"
            )
