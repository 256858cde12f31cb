"""A controller replica: its state, lifecycle and leader election.

A replica opens the log, verifies that it has not been rolled back or replaced, replays it, and then tails it while
campaigning for leadership. Only the leader writes. A standby's state typically lags the log by a few milliseconds.

Safety does not depend on the lease. The log checks the fencing token on every append, so a former leader that resumes
after a pause cannot write.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable
from functools import reduce
from typing import Any, NoReturn

from controller.auth.authorizer import Authorizer
from controller.config.sections import ControllerConfig
from controller.errors.exceptions import JournalClosed
from controller.eventlog.archive.archived_log import ArchivedLog, LogStorage
from controller.eventlog.errors import HashUnknown, LogCorrupt, LogError, LogReplaced, LogUnavailable
from controller.eventlog.port import CommitAt, Head, LeadershipLease, Log, hash_after
from controller.eventlog.recent_commits import RecentCommits
from controller.fleet.connectivity.table import ConnectivityTable
from controller.fleet.desired.release_review import ReleaseReview
from controller.fleet.log_rollback import pause_s
from controller.fleet.revocation.entries import Revocations
from controller.fleet.twin.freshness import LiveView
from controller.fleet.twin.history import Histories
from controller.fleet.twin.routes import Routes
from controller.pki.key_sharing import KeySharing
from controller.pki.key_store import KeyStore
from controller.pki.root_of_trust import check_roots, read_root_chain
from controller.pki.signing import Ed25519Signer
from controller.pki.signing_keys import SigningKeys
from controller.pki.storage_cipher import StorageCipher
from controller.readmodel.changes import Changes
from controller.readmodel.live_columns import LiveColumns
from controller.readmodel.store.store import Store
from controller.replica.continuity import ContinuityGuard, choose_incarnation_after
from controller.replica.durability import DurabilityTracker
from controller.replica.journal import Journal, RebuildRequired
from controller.replica.leader_hint import LeaderHint, get_candidate_name
from controller.replica.log_freshness import POLL_INTERVAL_S, LogFreshness
from controller.replica.read_barrier import await_master_writes
from controller.replica.read_your_writes import WriteArrivalWaiter
from controller.replica.retrying_commits import (
    RETRY_S,
    LeaderTask,
    are_reports_paused,
    reappend_all,
    record_restore,
    run_with_retries,
)
from controller.replica.root_replacement import publish_replacement
from controller.replica.tree_position import check_parent
from controller.replica.writes import Forwarder, Writer
from controller.scheduling.polling import wait_for_poll
from controller.scheduling.steady_clock import SteadyClock
from controller.scheduling.tasks import cancel_and_wait, run_uninterrupted, run_until_failure
from controller.telemetry.gc_tuning import GC_TUNER
from federation.errors import PeerError
from federation.events.aspects import DOMAIN_MOVE, MOVE_REPLY
from federation.events.identifiers import Identity
from federation.events.incarnations import FIRST_INCARNATION, is_reachable
from federation.rules.keys import KEY_SUPERSEDED
from federation.rules.restrictions import KnownInvalidations
from federation.state.applied import AppliedCommit
from federation.state.moves import PAUSE_REASONS
from federation.state.recovery import RecoveryStatus, rollback_record_key
from federation.state.state import FederationState
from federation.writes.membership_copies import MembershipCopies
from souverix.internal.v1 import bundle_pb2, event_pb2
from souverix.tasks import restart_on_failure, spawn
from souverix.telemetry.port import NOOP_TELEMETRY, Telemetry
from souverix.trust.files import ReloadedCredentials
from souverix.trust.keys import Ed25519Verifier
from souverix.v1.build_pb2 import Build
from souverix.version import FEATURE_LEVEL, VERSION

_log = logging.getLogger(__name__)

#: How long node reports may wait for the log before the replica counts as stalled. It covers an etcd leader election.
MAX_WRITE_DELAY_S = 10.0

#: A longer time without a known working leader counts as an outage. It covers three checks of `LastObservation`.
MAX_OBSERVATION_GAP_MS = 10_000

#: Page size for replay: a few hundred typical commits, or four maximum-size commits.
REPLAY_READ_BYTES = 4 * 1024 * 1024

#: Maximum concurrent log reads for sync sessions and queries, which share the store's connection with lease renewal.
MAX_CONCURRENT_READS = 8

#: Bytes of commits to apply before yielding to the event loop. A new leader replays while it holds the lease.
REPLAY_SLICE_BYTES = 256 * 1024


class Replica:
    """One replica of a controller. Services read from `state`, and write through `writer` or `journal()`.

    If `known_invalidations` is given, the replica discards its local read model and replays the log from the start.
    """

    #: True for a `DryRunReplica`, whose responses nobody reads.
    is_dry_run = False

    def __init__(
        self,
        config: ControllerConfig,
        log: Log,
        signer: Ed25519Signer | SigningKeys,
        forwarder: Forwarder,
        telemetry: Telemetry = NOOP_TELEMETRY,
        credentials: ReloadedCredentials | None = None,
        known_invalidations: KnownInvalidations | None = None,
    ) -> None:
        self.config = config
        #: This controller's TLS certificates and trust anchors; None without TLS.
        self.credentials = credentials
        self.telemetry = telemetry
        if isinstance(signer, Ed25519Signer):
            signer = SigningKeys(KeyStore(config.controller.data_dir), first=signer)
        self.signer = signer
        self.verifier = Ed25519Verifier()
        self.state = FederationState(
            config.controller.id,
            self.verifier,
            bytes.fromhex(config.trust.root_public_key),
            known_invalidations,
            read_root_chain(config.trust),
        )
        self._replays_from_start = known_invalidations is not None
        self.changes = Changes()
        #: The clock used for irreversible expiry decisions.
        self.steady_clock = SteadyClock()
        #: None if the `advisories` feature is not installed.
        self.release_review: ReleaseReview | None = None
        #: Enforces RBAC for API methods.
        self.authorizer = Authorizer(
            self.state, config.controller.domain, config.access.admins, enforced=config.access_enforced
        )
        #: The revoked certificates, derived from the log.
        self.revocations = Revocations(self.state, self.steady_clock.now_ms)
        #: Backup copies of membership decisions and revocations, derived from the log.
        self.membership_copies = MembershipCopies(
            self.state, config.controller.domain, StorageCipher(self.signer.storage_key)
        )
        #: Node link measurements. Empty on a standby.
        self.connectivity = ConnectivityTable(
            config.connectivity, {section.domain: section for section in config.connectivity.domains}
        )
        #: Per-node history, derived from the log.
        self.histories = Histories(self.state)
        #: The persistent local read model.
        self.store = Store(config.controller.data_dir / "store.sqlite", self.state, self.histories)
        #: A columnar index of all nodes for listing, filtering and counting, derived from the log.
        self.nodes = LiveColumns(self.state, self.changes)
        self.store.register_columns(self.nodes)
        self._forwarder = forwarder
        self.durability = DurabilityTracker()
        self.log = log
        #: The private keys shared by all replicas, and this replica's key store.
        self.keys = KeySharing(log, signer, self.state, config.controller, lambda: self.incarnation)
        self.leader_hint = LeaderHint(log, get_candidate_name(config))
        #: Detects a restore of the log. Read the log's head through it.
        self.continuity = ContinuityGuard(config, log, self.state)
        #: When a leader was last known to record the state of its nodes, in milliseconds since the epoch; 0 if unknown.
        self.nodes_observed_ms = 0
        #: Returns the record of the bundles exchanged with a peer, without blocking.
        self.get_bundle_history: Callable[[str], bundle_pb2.LedgerPeer | None] = lambda _: None
        self._observed_since_ms = 0
        self._is_leader_stalled = False
        self.routes = Routes(self.state, config.controller.domain)
        #: Tracks how far this replica may lag behind the log.
        self.freshness = LogFreshness(self.continuity.read_head, self.state, self.changes, lambda: self.is_leader)
        #: The software that this process runs.
        self.build = Build(version=VERSION, feature_level=FEATURE_LEVEL)
        #: The build of this controller's oldest replica, or None until the replica registry has been read.
        self.controller_build: Build | None = None
        #: Called after `controller_build` has changed.
        self.build_listeners: list[Callable[[], None]] = []
        #: Called after this replica has become the leader.
        self.election_listeners: list[Callable[[], None]] = []
        self._arrivals = WriteArrivalWaiter(self.state, self.changes)
        self.writer = Writer(
            self.state,
            self.journal,
            self.durability,
            forwarder,
            config.controller.domain,
            self.read_commits,
            telemetry,
            self.authorizer,
            self._arrivals,
            lambda: self.controller_build,
        )
        #: Identifies the log; set once the log is open.
        self.log_nonce = b""
        #: Total size in bytes of the commits applied since the start.
        self.applied_bytes = 0
        #: The incarnation of this controller's own streams.
        self.incarnation = FIRST_INCARNATION
        #: Returns whether the wait for the parent after a start is over (see `controller.replica.recovery`).
        self.has_waited_for_parent: Callable[[], bool] = lambda: True
        self._journal: Journal | None = None
        self._lease: LeadershipLease | None = None
        #: The tasks that run on the leader, mapped to whether they need the signing key.
        self._leader_tasks: dict[LeaderTask, bool] = {}
        #: The value of `signing_blocked` at the start of the leadership term. The term ends if that value changes.
        self._blocked_reason = ""
        self._blocked_changed = asyncio.Event()
        self._key_activated = asyncio.Event()
        self._recent_commits = RecentCommits()
        self._read_slots = asyncio.Semaphore(MAX_CONCURRENT_READS)
        self._replayed = asyncio.Event()
        self._rollback_lock = asyncio.Lock()
        self._restore_check_due = asyncio.Event()

    # Used by services.

    def journal(self) -> Journal:
        """Returns the journal. Raises `JournalClosed` on a standby."""
        if self._journal is None:
            raise JournalClosed(
                f"replica {self.config.controller.replica} of {self.config.controller.id} is not the leader"
            )
        return self._journal

    def require_leader(self) -> None:
        """Raises `JournalClosed` unless this replica is the leader."""
        self.journal()

    async def catch_up_with_master(self, domain: str) -> None:
        """Waits for all writes that a domain's master-of-record has made so far.

        Raises `ServiceError` if they do not arrive, and `JournalClosed` on a standby, which has no links to ask.
        """
        record = self.state.authority.records.get(domain)
        if record is not None and record.master_of_record not in ("", self.config.controller.id):
            self.require_leader()
            await await_master_writes(self._forwarder, self._arrivals, self.identity, record.master_of_record, domain)

    @property
    def is_leader(self) -> bool:
        """Whether this replica believes that it is the leader and is ready to write."""
        return self._journal is not None and self.is_lease_valid()

    @property
    def identity(self) -> Identity:
        """The controller, its domain, and the incarnation under which this replica writes."""
        return Identity(self.config.controller.id, self.config.controller.domain, self.incarnation)

    @property
    def recovery(self) -> RecoveryStatus:
        """What this controller must not do because it may be missing its own writes."""
        return RecoveryStatus(self.state, self.identity, self.has_waited_for_parent)

    def follow_parent(self, parent_ms: Callable[[], int | None], has_waited: Callable[[], bool]) -> None:
        """Sets the sources of the parent's time, and of whether the wait for the parent after a start is over."""
        self.steady_clock.parent_ms, self.has_waited_for_parent = parent_ms, has_waited

    @property
    def log_storage(self) -> LogStorage | None:
        """Disk usage of the log when last measured; None before the first measurement."""
        return self.log.last_storage if isinstance(self.log, ArchivedLog) else None

    async def wait_until_replayed(self) -> None:
        """Waits until the initial log replay has finished. Until then, reads would return incomplete results."""
        await self._replayed.wait()

    def live_view(self, now_s: float) -> LiveView | None:
        """Returns the live connection state at monotonic time `now_s`, or None on a standby, which has no links."""
        return LiveView(self.connectivity, self._forwarder, now_s) if self.is_leader else None

    @property
    def is_stalled(self) -> bool:
        """Whether the leader cannot record the state of its nodes, so that the recorded state is only last known.

        A standby sees a full log by itself, and learns of other causes from the leader.
        """
        if self.log_storage is not None and are_reports_paused(self.log_storage):
            return True
        if not self.is_leader:
            return self._is_leader_stalled
        delayed_since_s = self._journal.delayed_since_s if self._journal else None
        return bool(self.signing_blocked) or (
            delayed_since_s is not None and time.monotonic() - delayed_since_s > MAX_WRITE_DELAY_S
        )

    def lacks_leader(self, now_ms: int) -> bool:
        """Returns whether this replica is a standby that has known of no working leader for longer than a failover."""
        return not self.is_leader and now_ms - self.nodes_observed_ms > MAX_OBSERVATION_GAP_MS

    def record_leader_status(self, *, is_stalled: bool) -> None:
        """Records the `is_stalled` value that the leader has reported to this standby."""
        self._is_leader_stalled = is_stalled

    def record_controller_build(self, build: Build | None) -> None:
        """Records the build of the oldest replica in the registry."""
        if build != self.controller_build:
            self.controller_build = build
            for listener in self.build_listeners:
                listener()

    def record_node_observation(self, time_s: float) -> None:
        """Records when a leader last kept the state of its nodes up to date, in seconds since the epoch."""
        time_ms = int(time_s * 1000)
        self._observed_since_ms = self.get_observed_since_ms(time_ms)
        self.nodes_observed_ms = time_ms

    def get_observed_since_ms(self, now_ms: int) -> int:
        """Returns since when this replica has continuously known of a working leader, or `now_ms` if it does not."""
        has_gap = abs(now_ms - self.nodes_observed_ms) > MAX_OBSERVATION_GAP_MS
        return now_ms if has_gap else self._observed_since_ms

    def is_lease_valid(self) -> bool:
        """Returns whether the leader lease is still valid according to the local clock."""
        return self._lease is not None and self._lease.valid

    @property
    def lease_ttl_s(self) -> int | None:
        """The time to live of this replica's lease. None on a standby, or if the lease does not expire."""
        return self._lease.ttl_s if self._lease is not None else None

    @property
    def signing_blocked(self) -> str:
        """The reason why this controller cannot sign events, or "" if it can."""
        return self.keys.signing_blocked

    def set_release_review(self, review: ReleaseReview) -> None:
        """Installs the vulnerability check that writes and plans run on releases."""
        self.release_review = review

    def set_bundle_history(self, lookup: Callable[[str], bundle_pb2.LedgerPeer | None]) -> None:
        """Installs the lookup of a peer's bundle ledger entry, which dates the data from across an air gap."""
        self.get_bundle_history = lookup

    def run_on_leader(self, task: LeaderTask, *, needs_signing_key: bool = True) -> None:
        """Registers a task that runs while this replica is the leader, and is cancelled when it steps down.

        With `needs_signing_key=False`, the task also runs while signing is blocked, for example to receive events from
        peers. Raises `ValueError` if the task is already registered, because two instances would interfere.
        """
        if task in self._leader_tasks:
            raise ValueError(f"{task} is already registered")
        self._leader_tasks[task] = needs_signing_key

    async def read_commits(
        self, first_offset: int, max_bytes: int, *, control_only: bool = False
    ) -> list[event_pb2.Commit]:
        """Returns about `max_bytes` of commits starting at `first_offset`, or an empty list at the end of the log.

        Recent commits are served from memory. With `control_only`, commits without control lane events may be omitted.
        Truncated event batches are always omitted.
        """
        commits = await self.read_stored_commits(first_offset, max_bytes, control_only=control_only)
        return [self.state.validity.truncations.filter_commit(commit) for commit in commits]

    async def read_stored_commits(
        self, first_offset: int, max_bytes: int, *, control_only: bool = False
    ) -> list[event_pb2.Commit]:
        """Like `read_commits`, but returns the commits as they are stored, including their truncated runs."""
        if (recent := self._recent_commits.since(first_offset, max_bytes)) is not None:
            return recent
        if first_offset >= self.state.next_offset:
            return []
        async with self._read_slots:
            commits = await self.log.read(first_offset, max_bytes)
        if control_only and commits:
            control_offsets = self.state.control_offsets_within(commits[0][0], commits[-1][0])
            commits = [commit_at for commit_at in commits if commit_at[0] in control_offsets]
        return [event_pb2.Commit.FromString(data) for _, data in commits]

    async def complete_archive(self) -> None:
        """Fetches the missing archive segments that other replicas can provide now.

        A replica needs even the segments that its store already reflects: it may become the only replica, and a
        revocation replays the whole log.
        """
        if isinstance(self.log, ArchivedLog):
            with contextlib.suppress(LogError):
                await self.log.fetch_back_to(0)

    # Lifecycle.

    async def run(self) -> None:
        """Runs the replica until it is cancelled.

        Raises:
            LogError: If an operator must repair the log.
            StoreError: If the local read model fails.
            ConfigError: If the configured root key or parent does not match the log.
            RebuildRequired: If the caller must create a new replica and replay the log.
        """
        try:
            await self._open()
            await run_until_failure(
                self.continuity.run(),
                self.continuity.watch_store(self._restore_check_due.set),
                self._watch_for_restores(),
                self.store.watch(),
                self.nodes.run(),
                self.freshness.run(),
                self._run_elections(),
            )
        except LogReplaced as error:
            _log.error("event log was restored; reopening it", extra={"reason": str(error)})
            raise RebuildRequired(None) from error
        finally:
            await run_uninterrupted(self.store.close())

    async def _run_elections(self) -> None:
        while True:
            lease = await self._run_as_standby()
            try:
                await self._run_as_leader(lease)
            finally:
                with contextlib.suppress(LogError):
                    await lease.release()

    async def _open(self) -> None:
        self.config.controller.data_dir.mkdir(parents=True, exist_ok=True)
        continuity = await self.continuity.open()
        self.log_nonce = self.continuity.applied_head.nonce
        snapshot = await self.store.open(self.log_nonce, self.log.hash_before, rebuild=self._replays_from_start)
        if snapshot is not None:
            self.continuity.record_applied(Head(snapshot.next_offset, snapshot.log_hash, self.log_nonce))
            await self.nodes.restore(self.store)
        await self.complete_archive()
        await self._replay()
        if not self.state.validity.is_final:
            raise RebuildRequired(self.state.validity.invalidations_to_preload())
        await self.store.snapshots.finish_replay()
        check_roots(self.state, self.config)
        check_parent(self.config, self.state)
        self.incarnation = await self.continuity.choose_incarnation(continuity)
        await self.keys.fetch()
        self._replayed.set()
        _log.info(
            "opened the event log",
            extra={"commits": self.state.next_offset, "incarnation": self.incarnation, "continuity": continuity.name},
        )

    async def _replay(self) -> None:
        while commits := await self.log.read(self.state.next_offset, REPLAY_READ_BYTES):
            await self.continuity.read_head()
            await self._apply_page(commits)
            await asyncio.sleep(0)

    async def _apply_page(self, commits: list[CommitAt]) -> None:
        """Applies a batch of commits read from the log. Raises `RebuildRequired` if the log must be replayed."""
        end_offset, end_hash = commits[-1][0] + 1, None
        is_pruned = False
        if isinstance(self.log, ArchivedLog) and end_offset <= self.log.start:
            # Retention rewrites archived commits, so their bytes may no longer yield the chain's hash.
            with contextlib.suppress(HashUnknown):
                end_hash = await self.log.hash_before(end_offset)
            start_hash = self.continuity.applied_head.hash
            is_pruned = end_hash != reduce(hash_after, (data for _, data in commits), start_hash)
        slice_start_bytes = self.applied_bytes
        for offset, data in commits:
            # Within a pruned page, the head's hash is not reliable and must not be observed.
            if self.applied_bytes - slice_start_bytes >= REPLAY_SLICE_BYTES and not is_pruned:
                slice_start_bytes = self.applied_bytes
                await asyncio.sleep(0)
            head = self.continuity.applied_head.after(data)
            if head.next_offset == end_offset and end_hash is not None:
                head = Head(end_offset, end_hash, head.nonce)
            commit = event_pb2.Commit.FromString(data)
            rebuild_error = self._on_applied(self.state.apply(offset, commit), commit, len(data), head)
            if rebuild_error is not None:
                raise rebuild_error
        await self.store.wait_for_writer()

    def _on_applied(
        self, applied_commit: AppliedCommit, commit: event_pb2.Commit, size_bytes: int, head: Head
    ) -> RebuildRequired | None:
        """Updates all derived state for an applied commit.

        If a rebuild is needed, returns the exception that the caller must raise after responding to clients.
        """
        self.continuity.record_applied(head)
        self._restore_check_due.set()
        GC_TUNER.record_commit(size_bytes)
        self.applied_bytes += size_bytes
        self._recent_commits.add(commit, size_bytes)
        self.routes.on_commit(applied_commit, commit.time_ms)
        self.authorizer.on_commit(applied_commit)
        self.revocations.on_commit(applied_commit)
        self.membership_copies.on_commit(applied_commit)
        self.histories.record_commit(applied_commit)
        self.store.record_commit(applied_commit, head.hash)
        self.changes.publish(applied_commit)
        if applied_commit.authority_changed and self._replayed.is_set():
            return self._on_control_change()
        if self._blocked_reason in PAUSE_REASONS or applied_commit.select_keys(DOMAIN_MOVE, MOVE_REPLY):
            self.refresh_signing_key()
        return None

    def _on_control_change(self) -> RebuildRequired | None:
        """Handles control events, which can change the signing key or invalidate previously applied events.

        Returns `RebuildRequired` if the log must be replayed, and None otherwise.
        """
        is_incarnation_ended = self.state.get_minimum_incarnation() > self.incarnation
        if self.state.validity.needs_rebuild or is_incarnation_ended:
            _log.warning(
                "applied events became invalid; replaying the log",
                extra={"outdated": self.state.validity.needs_rebuild},
            )
            preload = None if self.state.validity.is_final else self.state.validity.invalidations_to_preload()
            return RebuildRequired(preload, affects_own_events=is_incarnation_ended)
        self.incarnation = self.state.apply_key_grants(self.incarnation)
        if self._journal is not None:
            self._journal.identity = self.identity
        self.refresh_signing_key()
        return None

    async def handle_log_rollback(self, incarnation: str, peer: str) -> NoReturn:
        """Handles a log rollback, detected because `peer` has events from this controller that the local log lacks.

        Starts a new incarnation, so that sequence numbers are not reused. Always raises: `JournalClosed` if the replica
        restarts or is behind the log, `LogError` if the log cannot be read, and `PeerError` for an impossible
        incarnation.
        """
        if not is_reachable(incarnation, self.incarnation):
            raise PeerError(
                f"{peer} claims that this controller had incarnation {incarnation}, which it cannot "
                f"have reached; check whether {peer} is compromised"
            )
        journal, identity = self.journal(), self.config.controller
        if (await self.continuity.read_head()).next_offset != self.state.next_offset:
            raise JournalClosed("this replica has not caught up with the event log")
        _log.error(
            "event log rollback detected: a peer is ahead; starting a new incarnation",
            extra={"peer": peer, "forgotten_incarnation": incarnation},
        )
        await asyncio.sleep(pause_s(self.state, rollback_record_key(identity.domain, identity.id)))
        async with self._rollback_lock:  # Several peers can reveal the same rollback at once.
            if self.incarnation <= incarnation:
                new_incarnation = choose_incarnation_after(incarnation)
                await asyncio.to_thread(self.continuity.incarnation_file.advance, new_incarnation)
                self.incarnation = new_incarnation
        # Another replica may win the next election, and can learn of the rollback only from the log.
        journal.identity = self.identity
        try:
            await record_restore(self.state, journal)
        finally:
            error = journal.close_for_rebuild(RebuildRequired(None, affects_own_events=True))
        raise error

    def refresh_signing_key(self) -> None:
        """Switches to the signing key that the log marks as active, if this replica has that key."""
        self.keys.select_active_key()
        blocked_reason = self.signing_blocked
        if not blocked_reason:
            self._key_activated.set()
        if blocked_reason != self._blocked_reason and blocked_reason in ("", KEY_SUPERSEDED, *PAUSE_REASONS):
            self._blocked_changed.set()

    async def _run_as_standby(self) -> LeadershipLease:
        """Follows the log and campaigns until this replica is elected. Returns the lease."""
        follow_task = asyncio.create_task(self._follow(), name="follow")
        key_sync = spawn(restart_on_failure(self.keys.follow_leader), on_failure=None)
        campaign = asyncio.create_task(
            self.log.campaign(get_candidate_name(self.config), self.config.log.lease_ttl_s), name="campaign"
        )
        try:
            await asyncio.wait({follow_task, campaign}, return_when=asyncio.FIRST_COMPLETED)
            if not follow_task.done():
                # Inside the `try`, so that a cancellation during this wait still releases the lease.
                await cancel_and_wait(follow_task, key_sync)
                return campaign.result()
            follow_task.result()
            raise RuntimeError("the log follower exited unexpectedly")
        except BaseException:
            await self._cancel_campaign(campaign)
            raise
        finally:
            await cancel_and_wait(follow_task, key_sync)

    async def _cancel_campaign(self, campaign: asyncio.Task[LeadershipLease]) -> None:
        """Cancels a campaign, and releases the lease if the campaign has already won."""
        await cancel_and_wait(campaign)
        if not campaign.cancelled() and campaign.exception() is None:
            with contextlib.suppress(LogError):
                await campaign.result().release()

    async def _follow(self) -> None:
        while True:
            with contextlib.suppress(LogUnavailable):
                await self._follow_until_outage()
            await asyncio.sleep(RETRY_S)

    async def _follow_until_outage(self) -> None:
        first_offset = self.state.next_offset
        try:
            async with contextlib.aclosing(self.log.follow(first_offset)) as pages:
                async for commits in pages:
                    # Check only the first page, because the log verifies the chain from there on.
                    if commits[0][0] == first_offset:
                        await self.continuity.read_head()
                    await self._apply_page(commits)
        except LogCorrupt:
            await self.continuity.read_head()  # A restore also breaks the chain.
            raise

    async def _watch_for_restores(self) -> None:
        """Checks for etcd restores, including those that cannot be detected from the log head.

        A standby polls. So does a leader while it commits, because its watch on the store can stall silently. An idle
        leader checks when that watch reports an announcement or is interrupted.

        Raises `LogReplaced` if another replica has reported a restore.
        """
        has_checked_as_leader = False
        while True:
            try:
                await asyncio.sleep(POLL_INTERVAL_S)
                if has_checked_as_leader and await wait_for_poll(self._restore_check_due):
                    await self.continuity.read_head()
                has_checked_as_leader = self.is_leader
                await self.continuity.check_fencing_token()
                announced_incarnation = await self.continuity.announced_incarnation() if self.is_leader else ""
            except LogError:
                has_checked_as_leader = False
                continue  # `LogFreshness` reports outages.
            if announced_incarnation > self.incarnation:
                raise LogReplaced(f"another replica has announced incarnation {announced_incarnation}")

    async def _run_as_leader(self, lease: LeadershipLease) -> None:
        """Runs the journal and the leader tasks until the lease is lost or the journal fails."""
        try:
            head = await self.continuity.read_head()
            if self.state.next_offset < head.next_offset:
                await self._replay()
            # Another replica may have started a new incarnation since this one opened the log.
            announced_incarnation = await self.continuity.announced_incarnation()
            self.incarnation = self.state.get_own_incarnation(max(self.incarnation, announced_incarnation))
            await self.keys.fetch()
        except LogUnavailable as error:
            _log.warning("failed to read the event log after the election", extra={"error": str(error)})
            await asyncio.sleep(RETRY_S)
            return
        self._lease = lease
        self.continuity.record_election(lease.leadership.token)
        journal = Journal(
            self.log,
            lease.leadership,
            self.continuity.applied_head,
            self.state,
            self.identity,
            self.signer,
            self.config.controller.replica,
            lambda applied, commit, size_bytes: self._on_applied(applied, commit, size_bytes, journal.head),
            self.telemetry,
            self.steady_clock.parent_ms,
            lambda: self.controller_build,
        )
        if not await publish_replacement(self.state, self.signer.store, journal):
            return
        blocked_reason = self._blocked_reason = self.signing_blocked
        self._blocked_changed.clear()
        if not blocked_reason and not (
            await reappend_all(self.state, self.log, journal) and await record_restore(self.state, journal)
        ):
            await journal.close()
            return
        self._journal = journal
        self.freshness.on_leadership_started(lease)
        for listener in self.election_listeners:
            listener()
        _log.info("acquired leadership", extra={"fencing_token": journal.fencing_token})
        if blocked_reason in PAUSE_REASONS:
            _log.info("writes paused for a domain move", extra={"reason": blocked_reason})
        elif blocked_reason:
            _log.error("writes blocked: the signing key is not active", extra={"reason": blocked_reason})
        tasks: list[asyncio.Future[Any]] = [
            asyncio.create_task(run_with_retries(task, journal, self._key_activated))
            for task, needs_key in self._leader_tasks.items()
            if not (needs_key and blocked_reason)
        ]
        lease_lost = asyncio.create_task(lease.lost())
        signing_changed = asyncio.create_task(self._blocked_changed.wait())
        stop_signals: list[asyncio.Future[Any]] = [lease_lost, signing_changed, journal.failed]
        try:
            await asyncio.wait([*tasks, *stop_signals], return_when=asyncio.FIRST_COMPLETED)
            if journal.failed.done():
                _log.warning("journal closed", extra={"reason": str(journal.failed.result())})
            elif not (lease_lost.done() or signing_changed.done()):
                for task in tasks:
                    if task.done():
                        task.result()
                        raise RuntimeError("a leader task exited unexpectedly")
        finally:
            # Stepping down during a normal shutdown does not warrant a warning.
            level = logging.WARNING if lease_lost.done() or journal.failed.done() else logging.INFO
            self._journal = self._lease = None
            self.freshness.on_leadership_ended()
            self._restore_check_due.set()
            try:
                await journal.close()
            finally:  # A second cancellation can arrive during shutdown.
                await cancel_and_wait(*tasks, lease_lost, signing_changed)
            _log.log(level, "leadership ended")
