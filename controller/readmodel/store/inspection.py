"""Read-only access to the store file, whether or not its replica is running. Does not take the store's lock."""

import ast
import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path

from controller.readmodel.store import checksums
from controller.readmodel.store.compression import Compression
from controller.readmodel.store.connections import StoreError
from controller.readmodel.store.file import SCHEMA_VERSION, Provenance, read_index_page, read_startup_parts
from controller.readmodel.store.store import MERGE_RULES_DIGEST
from federation.rules.packed_columns import Columns
from federation.state.state import FederationState
from federation.storage.checkpoint_restore import restore
from federation.storage.stored_writes import unpack_aspects

_PINNED_SUBJECTS = """
SELECT name, subject, aspects, aspects_checksum FROM subjects LEFT JOIN domains ON domain = domains.id
WHERE pinned ORDER BY subjects.id
"""


def read_stored_state(path: Path, state: FederationState) -> None:
    """Loads everything except nodes and commands into an empty state. The store lags the log by a few seconds.

    Raises:
        StoreError: If the file is missing, corrupt or incompatible.
    """
    with _open_read_only(path) as connection:
        state.replace_with(_load_state(path, connection, state))


@contextmanager
def _open_read_only(path: Path) -> Iterator[sqlite3.Connection]:
    # If there is no WAL, the file is self-contained. Open it as immutable, because any other mode would create a WAL.
    mode = "mode=ro" if path.with_name(f"{path.name}-wal").exists() else "immutable=1"
    try:
        with closing(sqlite3.connect(f"{path.absolute().as_uri()}?{mode}", uri=True)) as connection:
            connection.execute("BEGIN")
            yield connection
    except checksums.CORRUPTION_ERRORS as error:
        raise StoreError(f"failed to read state store {path}: {error}") from error


def _load_index_page(path: Path, compression: Compression, name: str) -> Columns:
    # Stored pages never change, so they can be read in a later transaction than the state.
    with _open_read_only(path) as connection:
        return read_index_page(connection, compression, name)


def _load_state(path: Path, connection: sqlite3.Connection, empty_state: FederationState) -> FederationState:
    other_version = StoreError("the state store was written by a different Souverix version")
    if connection.execute("PRAGMA user_version").fetchone() != (SCHEMA_VERSION,):
        raise other_version
    meta, roots = checksums.read_meta(connection), empty_state.keys.roots
    provenance = Provenance(*ast.literal_eval(meta["grounds"].decode()))
    if provenance.merge_rules != MERGE_RULES_DIGEST:
        raise other_version
    if (provenance.controller, provenance.root_key) != (empty_state.controller, roots.fingerprint):
        raise StoreError(
            f"the state store was written by controller {provenance.controller} with a different "
            "controller.id, trust.root_public_key or trust.root_chain"
        )
    if "log_hash" not in meta:
        raise StoreError("the state store is still empty")
    compression = Compression(meta.get("dictionary", b""))
    state = FederationState(
        empty_state.controller, empty_state.keys.verifier, roots.root_key, root_chain=roots.configured_chain
    )
    restore(state, read_startup_parts(connection, compression), partial(_load_index_page, path, compression))
    checksums.verify_subject_totals(connection)
    for domain, subject, packed, checksum in connection.execute(_PINNED_SUBJECTS):
        checksums.verify(subject, packed, checksums.subject_seed(domain, subject), checksum)
        aspects = unpack_aspects(compression.unpack(packed), state.decoder)
        state.table.mutable_aspects(domain, subject).update(aspects)
    return state
