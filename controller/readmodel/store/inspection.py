"""Reads the store's file beside the replica that owns it, or after its end. It takes no lock, and writes nothing."""

from __future__ import annotations

import ast
import sqlite3
from contextlib import closing
from pathlib import Path

from google.protobuf.message import DecodeError

from controller.readmodel.store.connections import StoreError
from controller.readmodel.store.file import SCHEMA_VERSION, Compression, Provenance
from controller.readmodel.store.store import MEANING
from federation.errors import CorruptStore
from federation.state.state import FederationState
from federation.storage.restoring import restore
from federation.storage.stored_writes import unpack_aspects

_PINNED_SUBJECTS = """
SELECT name, subject, aspects FROM subjects JOIN domains ON domain = domains.id WHERE pinned ORDER BY subjects.id
"""


def read_stored_state(path: Path, state: FederationState) -> None:
    """Fills an empty state with all that the file has, except nodes. It lags the log by some seconds at most.

    Raises `StoreError` if the file is missing, or a start would not use it either.
    """
    # Without a journal, the file is complete by itself, and any other mode would create one.
    mode = "mode=ro" if path.with_name(f"{path.name}-wal").exists() else "immutable=1"
    try:
        with closing(sqlite3.connect(f"{path.absolute().as_uri()}?{mode}", uri=True)) as file:
            file.execute("BEGIN")
            state.take_over(_restored(file, state))
    except (sqlite3.Error, CorruptStore, DecodeError, ValueError, KeyError) as error:
        raise StoreError(f"{path} cannot be read: {error}") from error


def _restored(file: sqlite3.Connection, empty: FederationState) -> FederationState:
    meta, roots = dict(file.execute("SELECT name, value FROM meta")), empty.keys.roots
    provenance = Provenance(*ast.literal_eval(meta["grounds"].decode()))
    version = file.execute("PRAGMA user_version").fetchone()[0]
    if (version, provenance.meaning) != (SCHEMA_VERSION, MEANING):
        raise StoreError("another release has written the store")
    if (provenance.controller, provenance.root_key) != (empty.controller, roots.fingerprint):
        raise StoreError(
            f"the last start was as {provenance.controller}, with another controller.id, trust.root_public_key or "
            "trust.root_chain"
        )
    if "log_hash" not in meta:
        raise StoreError("the store is still empty")
    unpack = Compression(meta.get("dictionary", b"")).unpack
    state = FederationState(
        empty.controller, empty.keys.verifier, roots.root_key, root_chain=roots.configured_chain
    )
    restore(
        state, {name: unpack(data) for name, data in file.execute("SELECT name, data FROM parts")}
    )
    for domain, subject, packed in file.execute(_PINNED_SUBJECTS):
        aspects = unpack_aspects(unpack(packed), state.decoder)
        state.table.aspects_to_change(domain, subject).update(aspects)
    return state
