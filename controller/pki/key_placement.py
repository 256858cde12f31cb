"""Moves the domain's CA keys from the key store into the PKCS#11 token configured in `ca.key`."""

from dataclasses import replace
from pathlib import Path
from typing import cast

from controller.config.sections import CaSection
from souverix.pkcs11.keys import Pkcs11Key, import_key, key_from_uri
from souverix.pkcs11.uri import KeyUri, is_uri
from souverix.trust.bounded_files import read_bounded
from souverix.trust.errors import FilesUnusable
from souverix.trust.files import CA_KEY_FILE
from souverix.trust.keys import MAX_KEY_BYTES, TlsKey


def is_in_token(key: TlsKey, uri: KeyUri) -> bool:
    """Returns whether `key` is in the PKCS#11 token at `uri`. Ignores the label and ID, which rotation changes."""
    return isinstance(key, Pkcs11Key) and replace(key.uri, label=uri.label, id=uri.id) == uri


def move_to_token(key: TlsKey, uri: KeyUri) -> TlsKey:
    """Returns a handle to `key` in the PKCS#11 token at `uri`, verified by a test signature.

    A software key is imported. A PKCS#11 key must already be in the token under its current name. This call blocks, and
    raises `KeyUnavailable`.
    """
    if not isinstance(key, Pkcs11Key):
        return cast(TlsKey, import_key(key, uri))
    token_key = key_from_uri(replace(uri, label=key.uri.label, id=key.uri.id), key.public_key())
    token_key.check()
    return cast(TlsKey, token_key)


def find_leftover_key_file(section: CaSection) -> Path | None:
    """Returns the key file in `ca.directory` if it still contains a private key, which backups would include."""
    path = Path(section.directory) / CA_KEY_FILE
    try:
        return path if section.directory and not is_uri(read_bounded(path, MAX_KEY_BYTES)) else None
    except FilesUnusable:
        return None
