"""The agent's part in verifying releases: it keeps successions of pins for the updating process, and reports."""

from __future__ import annotations

import contextlib
from pathlib import Path

from souverix.node.clock import timestamp
from souverix.node.errors import DiskUnwritable
from souverix.node.updates.pin_files import OFFERED_FILE, encode_successions, parse_successions
from souverix.node.updates.records import Verification
from souverix.trust.documents import message_digest
from souverix.trust.durable_files import write_durably
from souverix.v1.node_verification_pb2 import NodeVerification, PinSuccessions


class OfferedSuccessions:
    """The successions that the controller has sent. The agent does not read them."""

    def __init__(self, state_dir: Path) -> None:
        self._file = state_dir / OFFERED_FILE

    def digest(self) -> bytes:
        """Returns the digest of those that are stored. A damaged file holds none, so that they are sent again."""
        held = PinSuccessions()
        with contextlib.suppress(OSError, ValueError):
            documents = parse_successions(self._file.read_bytes())
            held.documents.extend(each.encode() for each in documents)
        return message_digest(held)

    def store(self, successions: PinSuccessions) -> None:
        """Replaces those that are stored; durable on return. Raises DiskUnwritable."""
        documents = (each.decode(errors="replace") for each in successions.documents)
        try:
            write_durably(self._file, encode_successions(documents), private=True)
        except OSError as error:
            raise DiskUnwritable(f"{self._file} cannot be written: {error.strerror}") from error


def verification_message(verification: Verification) -> NodeVerification:
    """Returns what the updating process has written down, for a report."""
    pins, refusal = verification.pins, verification.refusal
    message = NodeVerification(
        pinned=pins.is_pinned,
        pins=pins.name,
        generation=pins.generation,
        statement_required=pins.requires_statement,
        problem=pins.problem,
        grade=f"VERIFICATION_GRADE_{verification.grade}",
        signer=verification.signer,
        counter=verification.counter,
        highest_counter=verification.highest_counter,
    )
    if refusal is not None:
        refused = message.rejected
        refused.version, refused.digest = refusal.version, refusal.payload
        refused.reason = refusal.reason
        refused.reject_time.CopyFrom(timestamp(refusal.time_us))
    return message
