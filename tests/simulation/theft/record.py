"""The harness's own record of a theft, and the invariants that are checked whenever an event takes effect.

I40: a controller that knows of the revocation accepts nothing new from the thief. It *knows* once it has applied the
operator's record. A write is *new* unless the revoking controller or an ancestor had stored it by then.

I41: no write of the thief ever takes effect outside the stolen subtree.

Each of the thief's writes has a principal of its own. It is therefore also recognized after an honest controller has
copied it, or has signed it again.
"""

import re
from collections.abc import Iterable
from dataclasses import dataclass, field

from federation.events.codec import Write
from federation.events.identifiers import Dot, Key, StreamId
from tests.simulation.world import InvariantViolated, count_examination

#: The prefix of the thief's principals, which end in three digits.
THIEF = "user:thief-"
_PRINCIPAL = re.compile(THIEF.encode() + rb"\d{3}")

#: A node that was moved out of the stolen subtree before the theft.
MOVED_NODE = "nodes/moved"


@dataclass(slots=True)
class TheftRecord:
    """What was stolen and revoked. It stays empty in a fleet without a thief."""

    #: The stolen controller's domain and its descendants.
    subtree: set[str] = field(default_factory=set)
    #: The streams in which the thief has signed events.
    streams: set[StreamId] = field(default_factory=set)
    #: The streams of other writers in which the thief has altered a batch.
    altered_streams: set[StreamId] = field(default_factory=set)
    #: The citations that the thief has forged.
    claims: list[tuple[Key, Dot]] = field(default_factory=list)
    #: For each revocation, by its unique reason: the principals of the thief's writes that may stay valid.
    kept: dict[str, set[str]] = field(default_factory=dict)


def find_stolen_writes(messages: Iterable[bytes]) -> set[str]:
    """Returns the principals of the thief's writes in serialized commits."""
    return {name.decode() for data in messages for name in _PRINCIPAL.findall(data)}


class TheftObserver:
    """Follows one replay of an honest controller's log. Its checks raise `InvariantViolated`."""

    def __init__(self, controller: str, record: TheftRecord) -> None:
        self._controller, self._record = controller, record
        #: The writes that all known revocations keep, or None while no revocation is known.
        self._kept: set[str] | None = None
        self._stored_late: set[str] = set()
        self._applied: set[str] = set()

    @property
    def knows_of_revocation(self) -> bool:
        """Whether a revocation of the stolen controller has been applied."""
        return self._kept is not None

    def note_stored(self, writes: Iterable[Write | None]) -> None:
        """Records that a batch has been added to its stream."""
        if self._kept is not None:
            self._stored_late |= {write.principal for write in writes if write} - self._kept

    def check_effect(self, stream: StreamId, write: Write) -> None:
        """Checks a write that is taking effect."""
        if write.principal.startswith(THIEF):
            self._applied.add(write.principal)
            effect = f"{self._controller} applies {write.aspect} by {write.principal} in {stream}"
            count_examination("I41")
            if stream.domain not in self._record.subtree:
                raise InvariantViolated("I41", f"{effect}, outside the stolen subtree")
            count_examination("I40")
            if write.principal in self._stored_late:
                raise InvariantViolated("I40", f"{effect}, which arrived after the revocation")
        elif write.aspect == "stream_revoked":
            kept = self._record.kept.get(write.body().reason)
            if kept is not None and not write.body().positions_only:
                self._kept = kept if self._kept is None else self._kept & kept

    def check_at_rest(self) -> None:
        """Checks that the controller has also undone what it accepted before it knew of the revocation."""
        if void := self._applied - (self._kept or set()):
            raise InvariantViolated("I40", f"{self._controller} still applies {sorted(void)}")
