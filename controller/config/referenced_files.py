"""Lists the key, certificate and password files that a configuration refers to and a controller needs to start."""

from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from controller.config.moves import FILE_NAME as MOVES_FILE
from controller.config.sections import ControllerConfig
from souverix.trust.files import CA_FILE, CA_KEY_FILE, IDENTITY_FILE, ROOTS_FILE

#: The key store directory in `data_dir`, and its file of keys shared by all replicas (`controller.pki.key_store`).
KEY_DIRECTORY = "keys"
SHARED_KEYS_FILE = "shared.json"

#: The name under which backups store the controller's recorded moves (`controller.config.moves`).
MOVES_SETTING = "keys.moves"


class ReferencedFile(NamedTuple):
    """A file and the setting that refers to it. Backups identify files by setting, because paths vary by host."""

    setting: str
    path: Path
    #: Whether the file contains a private key or a password.
    is_secret: bool

    @property
    def is_optional(self) -> bool:
        """Whether the file may legitimately be missing."""
        return self.setting.startswith("keys.")


def list_referenced_files(config: ControllerConfig) -> Iterator[ReferencedFile]:
    """Yields the key store files and every file that the configuration refers to, whether or not they exist."""
    trust, access, ca = config.trust, config.log.access, config.ca
    key_dir = config.controller.data_dir / KEY_DIRECTORY
    entries: list[tuple[str, str | Path | None, bool]] = [
        ("keys.shared", key_dir / SHARED_KEYS_FILE, True),
        ("keys.identity", key_dir / IDENTITY_FILE, True),
        ("keys.roots", key_dir / ROOTS_FILE, False),
        (MOVES_SETTING, config.controller.data_dir / MOVES_FILE, False),
        ("trust.signing_key", trust.signing_key, True),
        ("trust.genesis", trust.genesis, False),
        ("trust.certificate_authority", trust.certificate_authority, False),
        ("trust.bundle_key", trust.bundle_key, True),
        ("trust.root_chain", trust.root_chain, False),
        ("log.access.ca", access.ca, False),
        ("log.access.cert", access.cert, False),
        ("log.access.key", access.key, True),
        ("log.access.password_file", access.password_file, True),
    ]
    if config.tls is not None and (files := config.tls.files) is not None:
        # The certificate file may also contain the private key.
        entries += [
            ("tls.certificate", files.certificate, files.certificate == files.key),
            ("tls.roots", files.roots, False),
        ]
        if files.key != files.certificate:
            entries.append(("tls.key", files.key, True))
    if ca is not None and ca.directory:
        directory = Path(ca.directory)
        entries += [
            ("ca.key", directory / CA_KEY_FILE, True),
            ("ca.certificates", directory / CA_FILE, False),
            ("ca.roots", directory / ROOTS_FILE, False),
            ("ca.passphrase_file", ca.passphrase_file, True),
        ]
    if config.access.oidc is not None:
        entries.append(("access.oidc.jwks", config.access.oidc.jwks, False))
        entries.append(("access.oidc.ca", config.access.oidc.ca, False))
    for webhook in config.webhooks:
        entries += [
            (f"webhooks.{webhook.name}.secret_file", webhook.secret_file, True),
            (f"webhooks.{webhook.name}.ca", webhook.ca, False),
        ]
    entries += [(f"advisories.sources.{source.name}.ca", source.ca, False) for source in config.advisories.sources]
    if config.audit_receiver is not None:
        entries += [
            ("audit_receiver.ca", config.audit_receiver.ca, False),
            ("audit_receiver.identity", config.audit_receiver.identity, True),
        ]
    for setting, path, is_secret in entries:
        if path:
            yield ReferencedFile(setting, Path(path), is_secret)
