"""Tells the ledger what each writer has read."""

from typing import Any

from federation.events.codec import Write
from federation.events.identifiers import Aspect, Key, StreamId
from federation.writes.proposal import Proposal
from tests.simulation.fields.ledger import MERGED_ASPECTS, FieldLedger


class ObservedProposal(Proposal):
    """A `Proposal` that records its writes in a ledger."""

    def __init__(self, ledger: FieldLedger, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._ledger = ledger

    def write[B](self, domain: str, subject: str, aspect: Aspect[B], body: B, **options: Any) -> Write[B]:
        """See `Proposal.write`."""
        if aspect not in MERGED_ASPECTS:
            return super().write(domain, subject, aspect, body, **options)
        key = Key(domain, subject, aspect)
        siblings, read = self.siblings(key), self.winner(key)
        write = super().write(domain, subject, aspect, body, **options)
        # A write with its own context, such as a move's copy, is not based on the current value.
        is_stamped = self.may_stamp(domain) and options.get("context") is None
        replaced = [sibling for sibling in siblings if sibling not in self.siblings(key)]
        self._ledger.record(key, write, read, replaced, is_stamped=is_stamped)
        return write

    def reappend(self, stream: StreamId, dropped_write: Write, *arguments: Any, **options: Any) -> None:
        """See `Proposal.reappend`."""
        if dropped_write.aspect in MERGED_ASPECTS:
            key = Key(stream.domain, dropped_write.subject, dropped_write.aspect)
            self._ledger.record_copy(key, dropped_write, self.identity.origin)
        super().reappend(stream, dropped_write, *arguments, **options)
