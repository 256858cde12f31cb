"""The files that a configuration names: keys, certificates and passwords, without which a controller cannot start."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from controller.config.moved import FILE_NAME as MOVES_FILE
from controller.config.sections import ControllerConfig
from souverix.trust.files import AUTHORITY_FILE, AUTHORITY_KEY_FILE, IDENTITY_FILE, ROOTS_FILE

#: The key store in `data_dir`, and its file with the keys of all replicas (`controller.pki.key_store`).
KEY_DIRECTORY = "keys"
SHARED_KEYS_FILE = "shared.json"

#: The name in backups of the file with a controller's moves (`controller.config.moved`).
MOVES_SETTING = "keys.moves"


class NamedFile(NamedTuple):
    """A file, and the setting that names it. Backups use the setting, because the path may differ on another host."""

    setting: str
    path: Path
    #: Whether it holds a private key or a password.
    is_secret: bool

    @property
    def is_optional(self) -> bool:
        """Whether a controller may never have had the file."""
        return self.setting.startswith("keys.") or self.setting.endswith(".next")


def named_files(config: ControllerConfig) -> Iterator[NamedFile]:
    """Yields all files that a configuration names, and those of the key store, whether they exist or not."""
    trust, access, authority = config.trust, config.log.access, config.ca
    keys = config.controller.data_dir / KEY_DIRECTORY
    named: list[tuple[str, str | Path | None, bool]] = [
        ("keys.shared", keys / SHARED_KEYS_FILE, True),
        ("keys.identity", keys / IDENTITY_FILE, True),
        ("keys.roots", keys / ROOTS_FILE, False),
        (MOVES_SETTING, config.controller.data_dir / MOVES_FILE, False),
        ("trust.signing_key", trust.signing_key, True),
        ("trust.signing_key.next", trust.signing_key and f"{trust.signing_key}.next", True),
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
        # The certificate's file may hold the key, too.
        named += [
            ("tls.certificate", files.certificate, files.certificate == files.key),
            ("tls.roots", files.roots, False),
        ]
        if files.key != files.certificate:
            named.append(("tls.key", files.key, True))
    if authority is not None and authority.directory:
        directory = Path(authority.directory)
        named += [
            ("ca.key", directory / AUTHORITY_KEY_FILE, True),
            ("ca.certificates", directory / AUTHORITY_FILE, False),
            ("ca.roots", directory / ROOTS_FILE, False),
            ("ca.passphrase_file", authority.passphrase_file, True),
        ]
    if config.access.oidc is not None:
        named.append(("access.oidc.jwks", config.access.oidc.jwks, False))
        named.append(("access.oidc.ca", config.access.oidc.ca, False))
    for webhook in config.webhooks:
        named += [
            (f"webhooks.{webhook.name}.secret_file", webhook.secret_file, True),
            (f"webhooks.{webhook.name}.ca", webhook.ca, False),
        ]
    named += [(f"advisories.sources.{s.name}.ca", s.ca, False) for s in config.advisories.sources]
    if config.audit_receiver is not None:
        named += [
            ("audit_receiver.ca", config.audit_receiver.ca, False),
            ("audit_receiver.identity", config.audit_receiver.identity, True),
        ]
    for setting, path, is_secret in named:
        if path:
            yield NamedFile(setting, Path(path), is_secret)
