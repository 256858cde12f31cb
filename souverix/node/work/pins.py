"""The agent's part in release verification: storing key rotations for the updater service and reporting results."""

import contextlib
from pathlib import Path

from souverix.files import write_durably
from souverix.node.clock import timestamp
from souverix.node.errors import DiskUnwritable
from souverix.node.updates.pin_files import OFFERED_FILE, encode_rotations, parse_rotations
from souverix.node.updates.records import Verification
from souverix.trust.documents import message_digest
from souverix.v1.node_verification_pb2 import NodeVerification, PinRotations


class OfferedRotations:
    """Stores the pin rotations sent by the controller. The agent does not interpret them."""

    def __init__(self, state_dir: Path) -> None:
        self._file = state_dir / OFFERED_FILE

    def digest(self) -> bytes:
        """Returns the digest of the stored signer key rotations. A corrupt file is treated as empty, to trigger a
        resend.
        """
        rotations = PinRotations()
        with contextlib.suppress(OSError, ValueError):
            documents = parse_rotations(self._file.read_bytes())
            rotations.documents.extend(document.encode() for document in documents)
        return message_digest(rotations)

    def store(self, rotations: PinRotations) -> None:
        """Durably replaces the stored signer key rotation documents. Raises DiskUnwritable."""
        documents = (document.decode(errors="replace") for document in rotations.documents)
        try:
            write_durably(self._file, encode_rotations(documents), private=True)
        except OSError as error:
            raise DiskUnwritable(f"failed to write {self._file}: {error.strerror}") from error


def verification_message(verification: Verification) -> NodeVerification:
    """Converts the updater service's verification status to a report message."""
    pins, rejection = verification.pins, verification.refusal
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
    if rejection is not None:
        rejected_release = message.rejected
        rejected_release.version, rejected_release.digest = rejection.version, rejection.payload
        rejected_release.reason = rejection.reason
        rejected_release.reject_time.CopyFrom(timestamp(rejection.time_us))
    return message
