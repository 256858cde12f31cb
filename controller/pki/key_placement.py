"""Where the keys of the domain's authority are: in the key store, or in the PKCS#11 token of `ca.key`."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import cast

from controller.config.sections import CaSection
from souverix.pkcs11.keys import Pkcs11Key, import_key, key_at
from souverix.pkcs11.uri import KeyUri, is_uri
from souverix.trust.bounded_files import read_bounded
from souverix.trust.errors import FilesUnusable
from souverix.trust.files import AUTHORITY_KEY_FILE
from souverix.trust.keys import MAX_KEY_BYTES, TlsKey


def is_placed(key: TlsKey, uri: KeyUri) -> bool:
    """Whether a key is in the PKCS#11 token of a URI, under any name: a rotation gives it another one."""
    return isinstance(key, Pkcs11Key) and replace(key.uri, label=uri.label, id=uri.id) == uri


def place(key: TlsKey, uri: KeyUri) -> TlsKey:
    """Returns the same key in the PKCS#11 token of a URI, after it has signed there. Blocks. Raises `KeyUnavailable`.

    A key in software is imported. Another must be there already, under its present name.
    """
    if not isinstance(key, Pkcs11Key):
        return cast(TlsKey, import_key(key, uri))
    found = key_at(replace(uri, label=key.uri.label, id=key.uri.id), key.public_key())
    found.check()
    return cast(TlsKey, found)


def leftover_file(section: CaSection) -> Path | None:
    """Returns the file of the settings that holds a private key, if there is one. Backups have it, too."""
    path = Path(section.directory) / AUTHORITY_KEY_FILE
    try:
        return path if section.directory and not is_uri(read_bounded(path, MAX_KEY_BYTES)) else None
    except FilesUnusable:
        return None
