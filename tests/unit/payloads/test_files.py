"""The payload store is used by several threads at once."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from souverix.payloads.files import RETAINED, PayloadStore
from souverix.trust.documents import sha256_digest


@pytest.fixture
def store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> PayloadStore:
    """A store of ten bytes with two payloads. One is deleted right after the first directory listing."""
    store, glob = PayloadStore(tmp_path, max_bytes=10), Path.glob
    for data in (b"stays", b"goes"):
        draft = store.open_partial(sha256_digest(data))
        draft.append(data, len(data))
        store.finish(draft, RETAINED)
        draft.close()

    def list_then_delete(directory: Path, pattern: str) -> Iterator[Path]:
        paths = list(glob(directory, pattern))
        store.delete(sha256_digest(b"goes"))
        return iter(paths)

    monkeypatch.setattr(Path, "glob", list_then_delete)
    return store


def test_a_payload_deleted_during_a_listing_is_omitted(store: PayloadStore) -> None:
    assert store.list_retained() == {sha256_digest(b"stays"): 5}


def test_a_payload_deleted_during_a_listing_uses_no_space(store: PayloadStore) -> None:
    assert store.excess_bytes(5) == 0
