"""`souverix-controller restore --replace-keys`: gives a restored root controller new keys, using the offline keys.

The command only prepares the key store. The controller publishes the new keys when it starts
(`controller.replica.root_replacement`).
"""

import secrets
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import BinaryIO

import click
from cryptography import x509

from controller.config.sections import ConfigError, ControllerConfig
from controller.features.backup.restoring import RestoreRejected
from controller.install.genesis import load_root_key
from controller.pki.credentials import load_signer
from controller.pki.domain_keys import is_seed_entry, new_seed, seed_entry_name
from controller.pki.issuing import get_extra_server_names
from controller.pki.key_store import CA_ENTRY, KeyStore, ca_to_pem
from controller.pki.signing import Ed25519Signer
from controller.replica.continuity import IncarnationFile
from controller.replica.genesis import create_later_genesis
from controller.replica.root_replacement import FORMER_STORAGE_KEY_PREFIX, REPLACEMENT_ENTRY, read_replacement
from controller.scheduling.steady_clock import utc_now, wall_clock_ms
from federation.events.incarnations import get_preceding_incarnation
from federation.rules.root_key_rotation import InvalidRootChain, RootChain
from souverix.diagnosis.service import Service
from souverix.formats.bundle.root_chain import MAX_GENESIS_BYTES, InvalidRootFile, read_chain, read_genesis
from souverix.inputs.secrets import read_passphrase
from souverix.internal.v1.records_pb2 import Genesis, RootReplacement
from souverix.pkcs11.keys import ensure_ca_key, read_ca_key
from souverix.pkcs11.options import ask_pin
from souverix.pkcs11.uri import KeyUri, is_uri
from souverix.trust import certificates
from souverix.trust.bounded_files import read_bounded
from souverix.trust.ca import IssuingCa, ServerNames
from souverix.trust.files import CA_KEY_FILE, is_ca_key_encrypted, read_ca, write_ca, write_file
from souverix.trust.generations import next_generation
from souverix.trust.identity import Kind
from souverix.trust.keys import MAX_KEY_BYTES, Ed25519Verifier, TlsKey, match_passphrase, new_tls_key, to_pem
from souverix.v1.backup_pb2 import Backup
from souverix.v1.signing_key_pb2 import RootKeyRotation

#: The files beside the offline keys that record what they signed last. A second replacement from the same backup must
#: outrank the first, even if the clock is wrong.
LAST_GENESIS_FILE = "last-genesis.bin"
LAST_CA_FILE = "last-domain-ca.pem"


class KeyReplacement:
    """Replaces the keys of the root controller in `config`. The constructor unlocks the offline keys.

    The constructor and `run` raise `RestoreRejected`, `InvalidRootFile`, `TrustError` or `OSError`.
    """

    def __init__(
        self,
        config: ControllerConfig,
        root_key: Path,
        root_chain: Path | None,
        ca_dir: Path,
        passphrase_file: BinaryIO | None,
    ) -> None:
        if config.parent is not None:
            raise RestoreRejected(
                "--replace-keys applies only to the root controller; replace any other controller "
                "with a token from `souverixctl create token --replace` at its parent"
            )
        if is_uri(str(root_key)):
            raise RestoreRejected(
                f"--root-key must be a file, because {LAST_GENESIS_FILE} is kept beside it; for a key "
                "in an HSM, pass a file that contains its URI, such as offline/root-key.pem"
            )
        passphrase = read_passphrase(passphrase_file) if passphrase_file else None
        self._config, self._ca_dir = config, ca_dir
        self._root_key_file, self._root_key = root_key, load_root_key(str(root_key), passphrase)
        self._rotations: Sequence[RootKeyRotation] = read_chain(root_chain.read_bytes()).rotations if root_chain else ()
        self._root_ca: IssuingCa | None = None
        self._passphrase: bytes | None = None
        if config.tls is not None:
            if is_ca_key_encrypted(ca_dir):
                key_file = ca_dir / CA_KEY_FILE
                # The new CA key gets exactly the passphrase of this key.
                self._passphrase = match_passphrase(
                    read_bounded(key_file, MAX_KEY_BYTES), passphrase or ask_pin(f"Passphrase for {key_file}")
                )
            self._root_ca = read_ca(ca_dir, self._passphrase, utc_now(), partial(read_ca_key, ask_pin=ask_pin))

    def run(self, backup: Backup, service: Service) -> None:
        """Replaces the keys that were just restored from `backup`. Only the service user accesses those files."""
        config, signer = self._config, Ed25519Signer.generate()
        with service.as_user():
            store = KeyStore(config.controller.data_dir)
            known = [read_genesis(read_bounded(Path(config.trust.genesis), MAX_GENESIS_BYTES))]
            known += [earlier.genesis] if (earlier := read_replacement(store)) else []
            entries = self._collect_decryption_keys(store)
            files = [store.tls_files]
            if config.tls is not None and config.tls.files is not None:
                files.append(config.tls.files)
            old_chain = _read_first([tls.certificate for tls in files])
            roots = _read_first([tls.roots for tls in files])
            ca_key = self._generate_ca_key()
        genesis = self._grant(signer.public_key, known)
        generation = genesis.key.first_incarnation
        replacement = RootReplacement(genesis=genesis, commits=backup.commits, backup_time=backup.create_time)
        ca = self._issue_ca(self._root_ca, ca_key, old_chain[1:2], roots) if self._root_ca else None
        if ca is not None:
            replacement.ca_certificate, replacement.root_certificate = map(certificates.to_der, ca.certificates)
            if config.ca is not None:
                entries[CA_ENTRY] = ca_to_pem(ca)
            else:
                directory = self._ca_dir / f"domain-ca-{generation}"
                directory.mkdir(mode=0o700)
                write_ca(directory, ca.certificates, to_pem(ca.key, self._passphrase))
                click.echo(f"this controller has no [ca] section, so its new CA is in {directory}")
        entries[seed_entry_name(config.controller.id, get_preceding_incarnation(generation))] = new_seed()
        entries[REPLACEMENT_ENTRY] = replacement.SerializeToString().hex().encode()
        with service.as_user():
            IncarnationFile(config.controller.data_dir).end(generation)
            if ca is not None:
                store.write_roots(roots if ca.certificates[-1] in roots else ca.certificates[-1:])
                self._write_identity(store, ca, old_chain[0] if old_chain else None)
            store.initialize(signer, entries)

    def _grant(self, public_key: bytes, known: Sequence[Genesis]) -> Genesis:
        """Signs and records a genesis that follows the `known` ones and the last recorded one."""
        record, previous = self._root_key_file.with_name(LAST_GENESIS_FILE), list(known)
        with suppress(FileNotFoundError):
            previous.append(read_genesis(record.read_bytes()))
        rotations = max(self._rotations, *(prior.rotations for prior in previous), key=len)
        genesis = create_later_genesis(
            self._root_key, public_key, previous, wall_clock_ms(), rotations, revokes_former_keys=True
        )
        with suppress(InvalidRootChain):
            roots = RootChain(Ed25519Verifier(), self._root_key.public_key, rotations)
            if roots.is_genesis_valid(previous[0]) and roots.is_genesis_valid(genesis):
                write_file(record, genesis.SerializeToString(), private=False)
                return genesis
        raise InvalidRootFile(
            f"no keys were replaced, because {self._root_key_file} is not the current root key of this "
            "federation; if the root key was rotated, pass the latest key and --root-chain"
        )

    def _collect_decryption_keys(self, store: KeyStore) -> dict[str, bytes]:
        """Returns the entries that existing secrets and voided decisions need. Nothing new is encrypted with them."""
        entries = {
            name: value
            for name, value in store.shared.entries.items()
            if is_seed_entry(name) or name.startswith(FORMER_STORAGE_KEY_PREFIX)
        }
        with suppress(ConfigError):  # An unencrypted backup has no private keys.
            keys = load_signer(self._config)
            entries[FORMER_STORAGE_KEY_PREFIX + keys.key_id] = keys.storage_key.hex().encode()
        return entries

    def _generate_ca_key(self) -> TlsKey:
        """Generates the new CA's key, in the PKCS#11 token of `ca.key` if that is set."""
        if self._config.ca is None or not self._config.ca.key:
            return new_tls_key()
        # The thief had the PIN, and could have planted a key under any predictable label.
        return ensure_ca_key(KeyUri.for_service(self._config.ca.key).sibling(secrets.token_hex(8)))

    def _issue_ca(
        self, root: IssuingCa, key: TlsKey, old_cas: Sequence[x509.Certificate], old_roots: Sequence[x509.Certificate]
    ) -> IssuingCa:
        """Issues and records a CA with the constraints of the old one, and a higher generation."""
        is_current = root.certificate in old_roots or all(
            certificates.certificate_identity(old) == root.identity
            and old.not_valid_before_utc < root.certificate.not_valid_before_utc
            for old in old_roots
        )
        if not (root.identity.is_root and is_current):
            raise RestoreRejected(f"{self._ca_dir} does not contain this federation's current root CA")
        now, record = utc_now(), self._ca_dir / LAST_CA_FILE
        if former_cas := [*old_cas, *_read_first([record])]:
            certificate = root.issue_successor(key.public_key(), former_cas[0], now, supersedes=former_cas)
        else:
            domain, generation = self._config.controller.domain, next_generation((), now)
            certificate = root.issue_ca(key.public_key(), domain, now, generation=generation)
        write_file(record, certificates.to_pem([certificate]), private=False)
        return IssuingCa(key, (certificate, root.certificate))

    def _write_identity(self, store: KeyStore, ca: IssuingCa, old_leaf: x509.Certificate | None) -> None:
        key, servers = new_tls_key(), get_extra_server_names(ca, old_leaf) if old_leaf else ServerNames()
        leaf = ca.issue(key.public_key(), Kind.CONTROLLER, self._config.controller.id, utc_now(), servers=servers)
        store.write_identity(to_pem(key), (leaf, *ca.intermediates))


def _read_first(paths: Sequence[Path]) -> Sequence[x509.Certificate]:
    """Returns the certificates in the first file that exists, if any."""
    path = next(filter(Path.exists, paths), None)
    return certificates.parse_pem(read_bounded(path, certificates.MAX_PEM_BYTES)) if path else ()
