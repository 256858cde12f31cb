"""Transfers stop at the link's limits, and usage is persisted across restarts."""

import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import pytest

from souverix.payloads.errors import PayloadPostponed, PayloadUnavailable
from souverix.payloads.files import PayloadChunk, PayloadChunks
from souverix.payloads.limited_link import FILE_NAME, apply_link_limits, read_usage
from souverix.payloads.link_limits import KIB, MIB, NO_LIMITS, LinkLimits

DIGEST = f"sha256:{1:064x}"


async def three_pieces(digest: str, offset: int, limits: LinkLimits = NO_LIMITS) -> PayloadChunks:
    for at in range(offset, 3 * MIB, MIB):
        yield PayloadChunk(at, bytes(MIB), 3 * MIB)


async def no_delta(digest: str, bases: Sequence[str]) -> None:
    return None


async def fetch_until_limit(directory: Path, limits: LinkLimits, offset: int = 0) -> int:
    """Fetches the payload. Returns how much of it arrived before a limit was reached."""
    stored_bytes = offset
    source, _, _ = apply_link_limits(three_pieces, no_delta, limits, directory)
    with suppress(PayloadUnavailable):
        async for piece in source(DIGEST, offset):
            stored_bytes += len(piece.data)
    return stored_bytes


async def test_daily_quota_survives_restarts(tmp_path: Path) -> None:
    limits = LinkLimits(max_mib_per_day=2)
    assert await fetch_until_limit(tmp_path, limits) == 2 * MIB
    assert await fetch_until_limit(tmp_path, limits, 2 * MIB) == 2 * MIB
    usage = read_usage(tmp_path)
    assert usage.carried_bytes == 2 * MIB
    assert usage.waits.startswith(f"{DIGEST}: the daily transfer limit of 2 MiB has been reached")


async def test_no_delta_is_requested_over_a_closed_link(tmp_path: Path) -> None:
    source, find_delta, _ = apply_link_limits(three_pieces, no_delta, LinkLimits(max_mib_per_day=3), tmp_path)
    assert await find_delta(DIGEST, []) is None
    assert [piece async for piece in source(DIGEST, 0)]
    with pytest.raises(PayloadPostponed, match="has been reached"):
        await find_delta(DIGEST, [])


async def test_payload_that_exactly_fits_the_quota_completes(tmp_path: Path) -> None:
    assert await fetch_until_limit(tmp_path, LinkLimits(max_mib_per_day=3)) == 3 * MIB
    assert not read_usage(tmp_path).waits


async def test_transfer_respects_the_rate_limit(tmp_path: Path) -> None:
    began_s = time.monotonic()
    await fetch_until_limit(tmp_path, LinkLimits(max_kib_per_s=10 * MIB / KIB))
    assert round(time.monotonic() - began_s, 6) >= 0.2


async def test_usage_is_not_recorded_without_limits(tmp_path: Path) -> None:
    assert await fetch_until_limit(tmp_path, LinkLimits()) == 3 * MIB
    assert not (tmp_path / FILE_NAME).exists()


@pytest.mark.parametrize("content", ["", "[]", "{}", '{"day": 1, "carried_bytes": [], "waits": ""}'])
def test_corrupt_usage_file_is_ignored(tmp_path: Path, content: str) -> None:
    (tmp_path / FILE_NAME).write_text(content)
    assert read_usage(tmp_path).carried_bytes == 0
