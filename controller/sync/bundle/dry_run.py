"""The target of a dry run: `BundleImporter` commits to a scratch copy of the state instead of the log."""

import asyncio
from collections import Counter, defaultdict
from collections.abc import Callable
from typing import Final

from controller.replica.journal import CommitResult
from controller.replica.replica import Replica
from controller.scheduling.steady_clock import wall_clock_ms
from federation.events.clock import HybridClock
from federation.state.applied import AppliedCommit
from federation.state.scratch import ScratchState
from federation.writes.proposal import BuiltCommit, Proposal
from souverix.internal.v1 import bundle_pb2

#: The collections that grow with the fleet. The replication core does not read them, so a dry run can discard them.
_FLEET_COLLECTIONS: Final = ("nodes", "commands")

#: Maximum number of subjects per fleet collection whose values a dry run retains. A node takes about 6 KB.
MAX_RETAINED_SUBJECTS: Final = 10_000


class DryRun:
    """What the volumes that were imported into this object would do to a replica. Subjects are (domain, subject)."""

    def __init__(self, replica: Replica) -> None:
        #: The state after those volumes.
        self.state = ScratchState(replica.state)
        #: The changed subjects whose new values are in `state`, with the principals that wrote them.
        self.changed: dict[tuple[str, str], set[str]] = {}
        #: The changed subjects whose values were discarded to limit memory use.
        self.discarded: set[tuple[str, str]] = set()
        #: How many bytes of each payload the volumes would leave in the store, by digest.
        self.stored_bytes: dict[str, int] = {}
        #: The numbers of the volumes, by export ID.
        self.volumes: defaultdict[str, set[int]] = defaultdict(set)
        #: Whether one of the volumes came from the parent.
        self.is_from_parent = False
        #: Called after each commit.
        self.on_commit: Callable[[AppliedCommit], None] = lambda _: None
        self._replica = replica
        self._retained_counts: Counter[str] = Counter()

    async def submit[T](self, decide: Callable[[Proposal], T]) -> CommitResult[T]:
        """Like `Journal.submit`, but applies the commit to the scratch state, and stores nothing."""
        await asyncio.sleep(0)
        state, replica = self.state, self._replica
        clock = HybridClock(state.clock)
        proposal = Proposal(state, replica.identity, clock, replica.signer, wall_clock_ms())
        value = decide(proposal)
        if proposal.is_empty:
            return CommitResult(value, None)
        built = proposal.build(b"", replica.config.controller.replica, 0)
        applied_commit = state.apply(built.commit.offset, built.commit, built.prepared)
        self._record_changes(applied_commit, built)
        self.on_commit(applied_commit)
        return CommitResult(value, applied_commit.offset)

    def record_volume(self, manifest: bundle_pb2.Manifest, *, is_from_parent: bool) -> None:
        """Records that a volume would be imported, so that later volumes can continue its payloads."""
        self.volumes[manifest.set_id].add(manifest.volume)
        self.is_from_parent |= is_from_parent
        for part in manifest.payloads:
            end = part.offset + part.length
            self.stored_bytes[part.digest] = max(end, self.stored_bytes.get(part.digest, 0))

    def is_in_subtree(self, domain: str) -> bool:
        """Returns whether a domain is the replica's own domain or a descendant."""
        return self.state.authority.is_within(domain, self._replica.config.controller.domain)

    def _record_changes(self, applied_commit: AppliedCommit, built: BuiltCommit) -> None:
        for name in dict.fromkeys((key.domain, key.subject) for key in applied_commit.keys):
            if name in self.changed:
                continue
            if name not in self.discarded and self._try_retain(*name):
                self.changed[name] = set()
            else:
                self.discarded.add(name)
                self.state.table.discard(*name)
        for (stream, _), batch in built.prepared.items():
            for write in filter(None, batch.writes):
                if (authors := self.changed.get((stream.domain, write.subject))) is not None:
                    authors.add(write.principal)

    def _try_retain(self, domain: str, subject: str) -> bool:
        """Returns whether to retain a subject's values, and counts the subject against the limit."""
        collection = subject.partition("/")[0]
        if collection not in _FLEET_COLLECTIONS:
            return True
        # A node that moves out of the subtree has its newest values in another domain.
        domains = self.state.domains_of_subject[subject] if collection == "nodes" else (domain,)
        if not any(map(self.is_in_subtree, domains)):
            return False
        self._retained_counts[collection] += 1
        return self._retained_counts[collection] <= MAX_RETAINED_SUBJECTS
