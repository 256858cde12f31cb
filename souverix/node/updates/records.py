"""The JSON files through which the agent and the updater service communicate, in one directory per component.

The agent writes the desired state to `target.json`. The updater service writes the observed state and update history to
`record.json`, which is also the journal from which it resumes after a crash.

During a self-update the two processes run different versions, so both ignore unknown fields.
"""

import hashlib
import json
import re
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, replace
from enum import StrEnum
from functools import lru_cache
from pathlib import Path
from typing import Annotated, Any, cast

from souverix.files import write_durably
from souverix.node.updates.deadline import Deadline
from souverix.node.updates.states import UpdateState
from souverix.settings.applications import REMOVALS, is_updater_satisfied
from souverix.settings.config_files import select_labels
from souverix.settings.declaration import Rule
from souverix.settings.stored import from_stored_table

TARGET_FILE = "target.json"
RECORD_FILE = "record.json"

RESTART_LOCK_FILE = "restart.lock"
"""The agent locks this file while it waits for a restart. A restart starts only under that lock, so that a target file
cannot start one after the agent has stopped, or after a reboot."""

RESTART_PREFIX = "restart "
"""The `Target.command` prefix of a target that restarts the component without changing it."""

RUNNING_FILE = "running"
"""Exists while an updater is changing the component, and contains the ID of that updater run."""

HEARTBEAT_FILE = "heartbeat"
"""An empty file that is touched whenever an inspection confirms the record, and deleted if the record is known to be
stale. Deleting it needs no free disk space.
"""

MAX_HISTORY = 20
"""Maximum number of finished updates in the history."""

RETAINED_RELEASES = 2
"""Number of installed releases whose payloads are retained: the running release and its predecessor."""

_Version = Annotated[str, Rule("a string without NUL characters", lambda text: "\0" not in text)]

#: Validated strictly, because digests are used as file names.
_Digest = Annotated[str, Rule("a digest", re.compile(r"(sha256:[0-9a-f]{64})?").fullmatch)]


@dataclass(frozen=True, slots=True, kw_only=True)
class PayloadRef:
    """One payload of an image."""

    digest: _Digest
    size_bytes: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Release:
    """Unverified release metadata from the controller (`souverix.v1.Release`)."""

    #: The digest that the signatures cover.
    digest: _Digest = ""
    #: The image configuration digest, or empty if the artifact is a file.
    image_id: _Digest = ""
    #: All blobs of the image for this platform.
    payloads: tuple[PayloadRef, ...] = ()
    #: For a release with one file per platform, the list that hashes to `digest` (`souverix.payloads.platforms`).
    platform_list: str = ""
    #: Base64-encoded signed documents.
    signatures: tuple[str, ...] = ()
    #: If true, the updater must use the provided payload and must not download the version by name.
    content_required: bool = False
    #: Why the controller withholds the version from this node. Such a target never reaches the updater service.
    refusal: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Target:
    """The desired state of a component."""

    #: If empty, any version is acceptable.
    version: _Version = ""
    #: The digest ("sha256:…") of the version's file or image manifest. If empty, the updater obtains the version
    #: itself.
    payload: _Digest = ""
    #: None if no artifact is registered for the version.
    release: Release | None = None
    #: The configuration as canonical JSON, or only its digest in finished updates. If empty, the component keeps its
    #: current configuration.
    config: str = ""
    #: The ID of the command that requested this target, which is then attempted only once. If empty, the target is
    #: enforced until it is replaced.
    command: str = ""
    #: The target to enforce again after the command, if any.
    persistent: Target | None = None
    #: The ID of the rollout attempt that requested this target. If empty, `soak_s` and `group` do not apply.
    attempt: str = ""
    #: How long the component is monitored after it becomes healthy.
    soak_s: float = 0.0
    #: The components that are updated together, in order. Empty if this component is updated alone.
    group: tuple[str, ...] = ()
    #: The rollout attempt whose soak this target does not wait for, if any.
    interrupted_attempt: str = ""
    #: Why the node must not roll back from this version automatically. Empty if rollback is allowed.
    irreversible_reason: str = ""
    #: The versions that a downgrade must not cross, each mapped to the reason.
    irreversible_versions: dict[str, str] = field(default_factory=dict)
    #: The node labels for templates. If None, the labels that the active files were rendered with are reused.
    labels: dict[str, str] | None = None
    #: For a rollback target, the `MeasuredFiles.generation` to restore.
    generation: str = ""
    #: If set, adds or removes an application (see `souverix.settings.applications`).
    updater: str = ""
    #: Identifies the declared spec that this target was built from. Empty if a command requested the target.
    spec_digest: str = ""
    #: The ID of the command that asked to repair the component. Earlier failures outside a rollout are then retried.
    repair: str = ""
    #: When the component's window ends or a freeze begins. An update to this target does not start afterwards.
    deadline: Deadline | None = None

    @property
    def key(self) -> str:
        """A hash that identifies equivalent targets, so that a failed target is not retried."""
        parts = (self.version, self.payload, self.config_hash, self.command + self.repair)
        return hashlib.sha256(("\0".join(parts) + self.updater).encode()).hexdigest()

    @property
    def key_with_labels(self) -> str:
        """Like `key`, but also differs between targets whose rendered files can differ."""
        return hashlib.sha256(json.dumps([self.key, self.labels], sort_keys=True).encode()).hexdigest()

    def is_same_change(self, other: Target) -> bool:
        """Returns whether `other` requests the same change, regardless of which command or rollout requested it."""
        own_fields, other_fields = (
            (target.version, target.payload, target.config_hash, target.is_restart, target.updater)
            for target in (self, other)
        )
        return own_fields == other_fields

    def without_rollout(self) -> Target:
        """Returns the target without the terms of a rollout."""
        return replace(self, attempt="", soak_s=0.0, group=(), interrupted_attempt="")

    @property
    def config_hash(self) -> str:
        """Digest of the configuration, "sha256:…"; empty if there is none."""
        if not self.config or self.config.startswith("sha256:"):
            return self.config
        return f"sha256:{hashlib.sha256(self.config.encode()).hexdigest()}"

    @property
    def image_id(self) -> str:
        """The image configuration digest, or empty if the artifact is not an image."""
        return self.release.image_id if self.release else ""

    @property
    def payloads(self) -> list[str]:
        """The digests of all payloads that this target needs."""
        image_blobs = [payload.digest for payload in self.release.payloads] if self.release else []
        return (image_blobs or [self.payload]) if self.payload else []

    @property
    def installed_digest(self) -> str:
        """The expected `Measurement.digest` after installation, or empty if unknown."""
        return self.image_id or self.payload

    @property
    def requires_content(self) -> bool:
        """Whether the updater is forbidden to download the version by name."""
        return self.release is not None and self.release.content_required

    @property
    def is_restart(self) -> bool:
        """Whether the component should only restart."""
        return self.command.startswith(RESTART_PREFIX)

    @property
    def is_removal(self) -> bool:
        """Whether the component should not be installed."""
        return self.updater in REMOVALS

    @property
    def is_empty(self) -> bool:
        """Whether the target requests nothing."""
        return not (self.version or self.config or self.is_restart or self.updater)


@dataclass(frozen=True, slots=True, kw_only=True)
class MeasuredFiles:
    """The state of a component's rendered files. The first four fields mirror `souverix.v1.ConfigFiles`."""

    paths: tuple[str, ...] = ()
    changed_paths: tuple[str, ...] = ()
    label_names: tuple[str, ...] = ()
    labels: dict[str, str] = field(default_factory=dict)
    #: Identifies this set of files for a rollback. Empty if no files were written.
    generation: str = ""
    #: Whether the files were rendered from a release or configuration other than the current one.
    is_stale: bool = False

    def describe_difference(self, labels: Mapping[str, str] | None) -> str:
        """Returns why the files must be rendered again for these node labels, or an empty string if they are
        current.
        """
        if self.changed_paths:
            return f"{self.changed_paths[0]} was modified after it was rendered"
        is_same = labels is None or select_labels(self.label_names, labels) == self.labels
        return "" if is_same and not self.is_stale else "the rendered configuration files are out of date"


@dataclass(frozen=True, slots=True, kw_only=True)
class Measurement:
    """The result of inspecting a component."""

    version: str = ""
    #: The digest of the installed artifact, or the image ID. Empty if unknown.
    digest: _Digest = ""
    #: Describes any corruption of the installed files. If set, `digest` is empty.
    damage: str = ""
    #: Whether the digest is unknown, but the updater can compare the installed files with a payload.
    is_adoptable: bool = False
    #: See `Target.updater`. Empty if the component is not an application.
    updater: str = ""
    #: The configuration as canonical JSON, or empty if there is none.
    config: str = ""
    #: "ok", "degraded" or "failed", or empty if the updater does not report health.
    health: str = ""
    #: Whether the health cannot improve without intervention, for example because systemd has given up on the unit.
    is_final: bool = False
    reason: str = ""
    values: dict[str, str] = field(default_factory=dict)
    #: None if the component has no templates.
    files: MeasuredFiles | None = None
    #: The absolute paths of the world-readable files that contain secrets. None if the configuration has no secrets, or
    #: if the updater service is of release 0.1.0.
    exposed_files: tuple[str, ...] | None = None

    def matches(self, target: Target) -> bool:
        """Returns whether both the release and the configuration match the target."""
        return self.has_release(target) and self.has_config(target)

    def has_config(self, target: Target) -> bool:
        """Returns whether the configuration and rendered files match the target. A restart ignores rendered files."""
        differs = self.files and not target.is_restart and self.files.describe_difference(target.labels)
        return target.config in ("", self.config) and not differs

    def has_release(self, target: Target) -> bool:
        """Returns whether the version matches the target, with no sign of different or corrupt content."""
        if not is_updater_satisfied(target.updater, self.updater):
            return False
        if not target.version:
            return True
        digest = target.installed_digest
        has_different_content = bool(self.damage or (digest and self.digest not in ("", digest)))
        return self.version == target.version and not has_different_content

    def needs_content(self, target: Target) -> bool:
        """Returns whether the target's artifact must be installed.

        An explicit repair also reinstalls a matching version if the digest of the installed files is unknown.
        """
        is_requested = bool(target.repair and target.payload) and not target.is_restart
        return not self.has_release(target) or (is_requested and self.is_adoptable)


@dataclass(frozen=True, slots=True, kw_only=True)
class Update:
    """One update of a component. Timestamps are microseconds since the Unix epoch."""

    target: Target
    #: The rollback target: the component's state before the update.
    previous: Target
    #: The digest measured before the update, or empty if unknown.
    previous_digest: _Digest = ""
    #: Whether the version was already installed, but corrupt or with different content.
    reinstalls: bool = False
    state: UpdateState = UpdateState.STAGING
    reason: str = ""
    start_us: int = 0
    #: When the update entered its current state.
    change_us: int = 0
    #: How many times the updater service was terminated while running this state's verb.
    interruptions: int = 0
    #: If the node rejected the release, a digest of the signatures and pins used for that decision.
    rejection_digest: str = ""
    #: Whether the component was degraded or failed before the update. If so, degraded health is accepted afterwards.
    was_unhealthy: bool = False
    #: Whether the component was failed before the update. If so, it is restarted even if its files do not change.
    was_failed: bool = False
    #: Whether a new target ended the health wait. The update's own target may be sound, so it can be attempted again.
    is_superseded: bool = False
    #: When the soak started, or 0 if it has not.
    soak_start_us: int = 0
    #: The healthy time accumulated during the soak, measured with the monotonic clock.
    soaked_s: float = 0.0
    #: The group member whose failure aborted this update, if any.
    fails_with: str = ""
    #: Whether the update is rolled back because the controller interrupted its soak. It can be attempted again.
    is_interrupted: bool = False
    #: The node labels that the update's templates can read.
    label_names: tuple[str, ...] = ()
    #: `Measurement.exposed_files` before the update.
    previously_exposed: tuple[str, ...] | None = None

    def has_same_labels(self, target: Target) -> bool:
        """Returns whether `target` has the same values for the labels that this update's templates read."""
        names = () if target.command else self.label_names
        return select_labels(names, self.target.labels) == select_labels(names, target.labels)

    @property
    def changes_release(self) -> bool:
        """Whether the update installs or removes a release."""
        changes_version = self.target.version not in ("", self.previous.version)
        return changes_version or self.reinstalls or self.target.is_removal

    @property
    def irreversible_reason(self) -> str:
        """Why the update must not be rolled back once applied, or empty if rollback is allowed."""
        return "" if self.target.version == self.previous.version else self.target.irreversible_reason

    @property
    def is_first_config(self) -> bool:
        """Whether the update configures a component that had no configuration."""
        return bool(self.target.config) and not self.previous.config

    @property
    def has_passed_verification(self) -> bool:
        """Whether the update passed verification and has not failed since."""
        return self.state in (UpdateState.SOAKING, UpdateState.COMMITTING, UpdateState.SUCCEEDED)

    def summary(self) -> Update:
        """Returns a compact copy for the history, without configurations and signatures."""
        labels = select_labels(self.label_names, self.target.labels) or None
        target, previous_target = replace(self.target, labels=labels, irreversible_versions={}), self.previous
        release = target.release and replace(target.release, signatures=(), platform_list="")
        return replace(
            self,
            target=replace(target, config=target.config_hash, release=release, persistent=None, deadline=None),
            previous=replace(previous_target, config=previous_target.config_hash, release=None),
        )


class VerificationGrade(StrEnum):
    """How strongly the node has verified a release. Mirrors `souverix.v1.VerificationGrade`."""

    UNSPECIFIED = "UNSPECIFIED"
    NONE = "NONE"
    SIGNATURE = "SIGNATURE"
    STATEMENT = "STATEMENT"


@dataclass(frozen=True, slots=True, kw_only=True)
class EffectivePins:
    """The effective signer pins for one component."""

    #: Whether the component accepts only verified releases.
    is_pinned: bool = False
    #: Empty if the node has no pins or they are invalid.
    name: str = ""
    generation: int = 0
    requires_statement: bool = False
    #: Why the pins cannot be used, or empty if they can.
    problem: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class ReleaseRejection:
    """A release that the node rejected."""

    version: str
    payload: str
    reason: str
    time_us: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Verification:
    """A component's effective pins, and the verification result of its running release."""

    pins: EffectivePins = EffectivePins()
    grade: VerificationGrade = VerificationGrade.NONE
    signer: str = ""
    counter: int = 0
    highest_counter: int = 0
    #: The latest rejection, cleared when a release is accepted.
    refusal: ReleaseRejection | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Drain:
    """The period from the first `before-change` call of a hook until the hook has been told that the change is over.

    A drain is recorded before that first call, so the last call is made even after a crash.
    """

    #: Why the hook's last call asked for more time, or empty if it did not.
    reason: str = ""
    #: Whether the change has started. Otherwise, the end of the drain is a cancellation.
    has_started: bool = False
    #: Whether the change is over or was cancelled, so that only the last call remains.
    is_ending: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class ComponentRecord:
    """A component's observed state and update history. Fields are None or empty until known."""

    measured: Measurement | None = None
    #: Why the last inspection failed, or empty if it succeeded.
    problem: str = ""
    #: How long the measured health stays valid without a heartbeat. If 0, it does not expire.
    health_ttl_s: float = 0.0
    #: The key of the target that the component was last compared with.
    compared_with: str = ""
    #: The update in progress.
    update: Update | None = None
    #: Summaries of finished updates, newest first.
    history: tuple[Update, ...] = ()
    #: None until the first inspection.
    verification: Verification | None = None
    #: The SOAKING update. Stored separately from `update`, because the component can be restarted during a soak.
    soaking: Update | None = None
    #: The last rollout attempt whose target the component was compared with.
    compared_attempt: str = ""
    #: None unless the component's hook is owed an `after-change` or `cancel-change` call.
    drain: Drain | None = None
    #: The `key_with_labels` of the current target, if that has a deadline and the component has matched it.
    reached: str = ""

    @property
    def updates(self) -> tuple[Update, ...]:
        """All updates: unfinished ones first, followed by the history."""
        return (*filter(None, (self.update, self.soaking)), *self.history)

    def find_last_update(self, target: Target) -> Update | None:
        """Returns the latest finished update that attempted `target`, or None.

        After a rollout attempt ends, its updates still count as attempts at the desired state.
        """

        def is_attempt_at_target(update: Update) -> bool:
            attempted_target = update.target
            if target.attempt:
                is_same_attempt = attempted_target.attempt == target.attempt
                return is_same_attempt and attempted_target.is_same_change(target)
            is_from_past_rollout = bool(attempted_target.attempt) and not target.command
            if not target.repair:
                attempted_target = replace(attempted_target, repair="")
            return attempted_target.key == target.key or (
                is_from_past_rollout and attempted_target.is_same_change(target)
            )

        # A label change that waited for a soak is no reason to retry the update that failed it.
        updates = filter(is_attempt_at_target, self.history)
        return next((update for update in updates if update.soak_start_us or update.has_same_labels(target)), None)


def get_retained_releases(history: tuple[Update, ...]) -> list[Target]:
    """Returns the latest target of each release whose payloads are retained."""
    releases: dict[str, Target] = {}
    for update in history:
        if update.has_passed_verification and update.target.payload:
            releases.setdefault(update.target.payload, update.target)
    return [*releases.values()][:RETAINED_RELEASES]


def add_to_history(history: tuple[Update, ...], update: Update) -> tuple[Update, ...]:
    """Returns the history with a finished update prepended.

    Payload lists are dropped for all but the retained releases, because the record is read every second.
    """
    history = (update.summary(), *history)[:MAX_HISTORY]
    retained_targets = get_retained_releases(history)

    def compact(target: Target) -> Target:
        if target.release is None or any(target is retained_target for retained_target in retained_targets):
            return target
        return replace(target, release=replace(target.release, payloads=()))

    return tuple(replace(entry, target=compact(entry.target)) for entry in history)


def write_record(directory: Path, record: Target | ComponentRecord) -> None:
    """Durably writes a target or record. Raises OSError."""
    name = TARGET_FILE if isinstance(record, Target) else RECORD_FILE
    write_durably(directory / name, encode_record(record), private=True)


def read_record[T](directory: Path, kind: type[T]) -> T | None:
    """Reads a target or record, or returns None if there is none. Raises ValueError if it is corrupt, or OSError."""
    file = directory / (TARGET_FILE if kind is Target else RECORD_FILE)
    try:
        return cast(T, _parse_polled_file(file, file.read_bytes()))
    except FileNotFoundError:
        return None


def encode_record(record: Target | ComponentRecord) -> bytes:
    """Encodes a target or record as JSON."""
    return json.dumps(asdict(record), indent=1).encode()


# The agent polls its records every second, and they rarely change.
@lru_cache(maxsize=16)
def _parse_polled_file(file: Path, content: bytes) -> Target | ComponentRecord:
    if file.name == TARGET_FILE:
        return parse_record(content, Target, file)
    return parse_record(content, ComponentRecord, file)


def parse_record[T](content: bytes, kind: type[T], file: Path) -> T:
    """Parses a target or record. Raises ValueError if it is corrupt. `file` is used only in error messages."""
    table: Any = json.loads(content)
    if not isinstance(table, dict):
        raise ValueError(f"{file} does not contain a JSON object")
    return from_stored_table(kind, table, f"{file}: ")
