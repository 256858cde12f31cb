"""Encodes the node's script catalogue as a blob, which the node inventory references."""

from souverix.node.host.packages import CHUNK_BYTES, Blob, split_into_chunks
from souverix.scripts import CATALOG_BLOB_NAME
from souverix.v1 import script_pb2

MEDIA_TYPE = "application/protobuf"

_TOO_LARGE = f"the declarations exceed {CHUNK_BYTES} bytes in total, so the last scripts are not listed"


def build_catalog_blob(catalog: script_pb2.ScriptCatalog) -> Blob | None:
    """Returns a catalogue as a single chunk, or None if it is empty. Removes the scripts that do not fit, in place."""
    if catalog.ByteSize() > CHUNK_BYTES:
        catalog.problems.insert(0, _TOO_LARGE)
        while catalog.scripts and catalog.ByteSize() > CHUNK_BYTES:
            catalog.scripts.pop()
    content = catalog.SerializeToString(deterministic=True)
    return split_into_chunks(content, CATALOG_BLOB_NAME, MEDIA_TYPE) if content else None
