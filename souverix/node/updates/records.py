"""What the agent and the updating process write down for each other, as JSON files, one directory a component.

`target.json` says what a component should be: the agent writes it. `record.json` says what it is, and which updates
were made: the updating process writes it. It is also the journal from which that process continues after a crash.

During a self-update, the agent and the updating process have different versions. So both ignore unknown fields.
"""

from __future__ import annotations

import hashlib
import json
import re
from dataclasses import asdict, dataclass, field, is_dataclass, replace
from enum import StrEnum
from pathlib import Path
from typing import Annotated, Any, TypeVar, get_type_hints

from souverix.node.updates.file_states import MeasuredFiles
from souverix.node.updates.states import State
from souverix.settings.applications import REMOVALS, is_as_declared
from souverix.settings.config_files import labels_among
from souverix.settings.declaration import Rule, from_table, split_annotation
from souverix.trust.durable_files import write_durably

T = TypeVar("T")

TARGET_FILE = "target.json"
RECORD_FILE = "record.json"

RESTART = "restart "
"""Begins the command of a target that only restarts the component, which is like it already."""

RUNNING_FILE = "running"
"""Exists while an updater changes the component. It holds the id of the call."""

MAX_HISTORY = 20
"""Most finished updates that are kept."""

KEPT_RELEASES = 2
"""Releases whose content stays after they were installed: the one that runs, and the one before."""

_Version = Annotated[str, Rule("text without NUL", lambda text: "\0" not in text)]

#: It becomes the name of a file.
_Digest = Annotated[str, Rule("a digest", re.compile(r"(sha256:[0-9a-f]{64})?").fullmatch)]


@dataclass(frozen=True, slots=True, kw_only=True)
class PayloadRef:
    """One payload of an image."""

    digest: _Digest
    size_bytes: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Release:
    """What the controller says of the release of a version (`souverix.v1.Release`). None of it is verified."""

    #: The digest that signatures name.
    digest: _Digest = ""
    #: Digest of the image's configuration. Empty: the content is a file.
    image_id: _Digest = ""
    #: All that the image consists of on this platform.
    payloads: tuple[PayloadRef, ...] = ()
    #: The list whose digest is `digest`, if the release has a file for each platform (`souverix.payloads.platforms`).
    platform_list: str = ""
    #: Signed documents, each in base64.
    signatures: tuple[str, ...] = ()
    #: True: the updater must not get the version by its name.
    content_required: bool = False
    #: Why the node cannot have the version. The agent gives the updating process no such target.
    refusal: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Target:
    """What a component should be."""

    #: Empty: any version is right.
    version: _Version = ""
    #: Digest of the version's content, "sha256:…": a file, or an image's manifest. Empty: the updater gets the content
    #: by itself.
    payload: _Digest = ""
    #: None: no artifact declares the version.
    release: Release | None = None
    #: The configuration in canonical JSON; of finished updates only its digest, because it can be large. Empty: the
    #: component keeps the one that it has.
    config: str = ""
    #: Names the command that asked for it. Such a target is tried once. Empty: it holds until there is another one.
    command: str = ""
    #: What holds again after the command. None: nothing.
    standing: Target | None = None
    #: Names the attempt of a rollout that asks for it. Empty: none does, and the next two do not apply.
    attempt: str = ""
    #: How long the component is watched after it came up.
    soak_s: float = 0.0
    #: The components that change together, in their order. Empty: this one changes alone.
    group: tuple[str, ...] = ()
    #: Why the node must not go back from this version by itself. Empty: it may.
    irreversible_reason: str = ""
    #: The reasons why a downgrade must not cross certain versions, by version.
    irreversible_versions: dict[str, str] = field(default_factory=dict)
    #: The node's labels, for templates. None: not known, so those of the files in force stay.
    labels: dict[str, str] | None = None
    #: Only of a way back: the `MeasuredFiles.generation` to restore.
    generation: str = ""
    #: Adds or removes an application (`souverix.settings.applications`). Empty: neither.
    updater: str = ""

    @property
    def key(self) -> str:
        """Equal for targets that are the same to the component. A failed one is not tried again."""
        parts = (self.version, self.payload, self.config_hash, self.command)
        return hashlib.sha256(("\0".join(parts) + self.updater).encode()).hexdigest()

    def is_same_change(self, other: Target) -> bool:
        """Whether another target wants the same of the component, whoever asks for it."""
        mine, others = (
            (each.version, each.payload, each.config_hash, each.is_restart, each.updater)
            for each in (self, other)
        )
        return mine == others

    def without_terms(self) -> Target:
        """Returns the target as part of no attempt."""
        return replace(self, attempt="", soak_s=0.0, group=())

    @property
    def config_hash(self) -> str:
        """Digest of the configuration, "sha256:…"; empty if there is none."""
        if not self.config or self.config.startswith("sha256:"):
            return self.config
        return f"sha256:{hashlib.sha256(self.config.encode()).hexdigest()}"

    @property
    def image_id(self) -> str:
        """Digest of the image's configuration; empty if the content is no image."""
        return self.release.image_id if self.release else ""

    @property
    def payloads(self) -> list[str]:
        """Digests of all payloads that the content consists of."""
        of_image = [payload.digest for payload in self.release.payloads] if self.release else []
        return (of_image or [self.payload]) if self.payload else []

    @property
    def installed_digest(self) -> str:
        """What `Measured.digest` is once the content is installed; empty if that is not known."""
        return self.image_id or self.payload

    @property
    def requires_content(self) -> bool:
        """Whether the updater must not fetch anything by its name."""
        return self.release is not None and self.release.content_required

    @property
    def is_restart(self) -> bool:
        """Whether the component should only restart."""
        return self.command.startswith(RESTART)

    @property
    def is_removal(self) -> bool:
        """Whether the component should not be installed."""
        return self.updater in REMOVALS

    @property
    def is_empty(self) -> bool:
        """Whether nothing is desired."""
        return not (self.version or self.config or self.is_restart or self.updater)


@dataclass(frozen=True, slots=True, kw_only=True)
class Measured:
    """What an updater measured."""

    version: str = ""
    #: What is installed: the digest of the file from which it came, or the id of the image. Empty: not known.
    digest: _Digest = ""
    #: What is wrong with the installed files. Then there is no digest. Empty: nothing that is known.
    damage: str = ""
    #: The updater does not know the digest, but can compare what is installed with a content.
    is_adoptable: bool = False
    #: As in `Target`. Empty: it is no application.
    updater: str = ""
    #: In canonical JSON. Empty: there is none.
    config: str = ""
    #: "ok", "degraded" or "failed". Empty: the component has no health of its own.
    health: str = ""
    reason: str = ""
    values: dict[str, str] = field(default_factory=dict)
    #: None: it has no templates.
    files: MeasuredFiles | None = None

    def fits(self, target: Target) -> bool:
        """Whether release and configuration are those of the target."""
        return self.has_release(target) and self.has_config(target)

    def has_config(self, target: Target) -> bool:
        """Whether the configuration is that of the target, also in its files. A restart writes none."""
        differs = self.files and not target.is_restart and self.files.difference(target.labels)
        return target.config in ("", self.config) and not differs

    def has_release(self, target: Target) -> bool:
        """Whether the version is that of the target, and nothing shows that the content is another."""
        if not is_as_declared(target.updater, self.updater):
            return False
        if not target.version:
            return True
        digest = target.installed_digest
        is_other = bool(self.damage or (digest and self.digest not in ("", digest)))
        return self.version == target.version and not is_other

    def needs_content(self, target: Target) -> bool:
        """Whether the target's content must be installed. A command also asks for it if the content is not known."""
        is_asked_for = bool(target.command and target.payload) and not target.is_restart
        return not self.has_release(target) or (is_asked_for and self.is_adoptable)


@dataclass(frozen=True, slots=True, kw_only=True)
class Update:
    """One update. Times are microseconds since 1970."""

    target: Target
    #: What was there before, for the way back.
    previous: Target
    #: The digest that was measured before. Empty: not known.
    previous_digest: _Digest = ""
    #: The version was there before, but damaged or with another content.
    reinstalls: bool = False
    state: State = State.STAGING
    reason: str = ""
    start_us: int = 0
    #: When it reached this state.
    change_us: int = 0
    #: How often the updating process ended while the updater did the work of this state.
    interruptions: int = 0
    #: If the node refused the release: a digest of the signatures and pins by which it did. Otherwise empty.
    refused_with: str = ""
    #: The component was degraded or had failed before. So it may be degraded afterwards.
    was_unwell: bool = False
    #: When it began to soak. 0: it has not.
    soak_start_us: int = 0
    #: For how long it was seen healthy since then, by the monotonic clock.
    soaked_s: float = 0.0
    #: The other component of its group for whose failure it is given up. Empty: none.
    fails_with: str = ""
    #: The attempts whose changes its way back takes back. Empty: that of its target.
    made_in: tuple[str, ...] = ()
    #: Key of the last target that wanted its version and was in force while it soaked. It is a try of that one, too.
    stands_for: str = ""
    #: The labels that its templates can read.
    label_names: tuple[str, ...] = ()

    def has_labels_of(self, target: Target) -> bool:
        """Whether its templates would get the same labels from another target."""
        names = () if target.command else self.label_names
        return labels_among(names, self.target.labels) == labels_among(names, target.labels)

    @property
    def attempts(self) -> tuple[str, ...]:
        """The attempts in which it has changed the component. Updates that share one go back together."""
        return self.made_in or (self.target.attempt,)

    @property
    def changes_release(self) -> bool:
        """Whether it installs or removes something."""
        is_other = self.target.version not in ("", self.previous.version)
        return is_other or self.reinstalls or self.target.is_removal

    @property
    def irreversible_reason(self) -> str:
        """Why it must not be taken back once it was applied; empty if it may."""
        return (
            "" if self.target.version == self.previous.version else self.target.irreversible_reason
        )

    @property
    def is_first_config(self) -> bool:
        """Whether it gives a configuration to a component that had none."""
        return bool(self.target.config) and not self.previous.config

    @property
    def has_come_up(self) -> bool:
        """Whether it came up, and has not failed since."""
        is_replaced = self.state is State.UNDONE and self.soak_start_us != 0
        return is_replaced or self.state in (State.SOAKING, State.COMMITTING, State.SUCCEEDED)

    def summary(self) -> Update:
        """The update without its configurations and signatures."""
        labels = labels_among(self.label_names, self.target.labels) or None
        target, previous = (
            replace(self.target, labels=labels, irreversible_versions={}),
            self.previous,
        )
        release = target.release and replace(target.release, signatures=(), platform_list="")
        return replace(
            self,
            target=replace(target, config=target.config_hash, release=release, standing=None),
            previous=replace(previous, config=previous.config_hash, release=None),
        )


class Grade(StrEnum):
    """What the node has proved of a release, as in `souverix.v1.VerificationGrade`."""

    UNSPECIFIED = "UNSPECIFIED"
    NONE = "NONE"
    SIGNATURE = "SIGNATURE"
    STATEMENT = "STATEMENT"


@dataclass(frozen=True, slots=True, kw_only=True)
class PinsInForce:
    """What the node's pins say about one component."""

    #: True: it gets verified releases only.
    is_pinned: bool = False
    #: Empty: the node has no pins, or they are unusable.
    name: str = ""
    generation: int = 0
    requires_statement: bool = False
    #: Why the pins are unusable. Empty: they are usable.
    problem: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Refusal:
    """A release that the node did not install."""

    version: str
    payload: str
    reason: str
    time_us: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Verification:
    """How the node verifies a component, and what it has proved of the release that runs."""

    pins: PinsInForce = PinsInForce()
    grade: Grade = Grade.NONE
    signer: str = ""
    counter: int = 0
    highest_counter: int = 0
    #: The last refusal since a release was accepted.
    refusal: Refusal | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Record:
    """What is known of a component. None and empty: nothing yet."""

    measured: Measured | None = None
    #: Why it cannot be measured now. Empty: it can.
    problem: str = ""
    #: Key of the target with which it was compared.
    compared_with: str = ""
    #: The update in progress.
    update: Update | None = None
    #: Summaries of the finished updates, the newest first.
    history: tuple[Update, ...] = ()
    #: None: not inspected yet.
    verification: Verification | None = None
    #: The update that is SOAKING. It is not in `update`, because others go on meanwhile.
    soaking: Update | None = None
    #: The last attempt with whose target it was compared.
    compared_attempt: str = ""

    @property
    def updates(self) -> tuple[Update, ...]:
        """All updates: first those that have not ended, then the history."""
        return (*filter(None, (self.update, self.soaking)), *self.history)

    def last_try(self, target: Target) -> Update | None:
        """Returns the newest finished update that counts as a try of a target.

        In an attempt, it does not matter whether a command or the desired state asked. After it, its tries still count
        for the desired state.
        """

        def counts(update: Update) -> bool:
            tried = update.target
            if update.stands_for == target.key and target.attempt in ("", tried.attempt):
                return True
            if target.attempt:
                is_same_attempt = tried.attempt == target.attempt
                is_same_command = bool(target.command) and tried.key == target.key
                return is_same_command or (is_same_attempt and tried.is_same_change(target))
            is_left_over = bool(tried.attempt) and not target.command
            return tried.key == target.key or (is_left_over and tried.is_same_change(target))

        return next((u for u in self.history if counts(u) and u.has_labels_of(target)), None)


def last_releases(history: tuple[Update, ...]) -> list[Target]:
    """Returns the newest target of each release whose content stays."""
    releases: dict[str, Target] = {}
    for update in history:
        if update.has_come_up and update.target.payload:
            releases.setdefault(update.target.payload, update.target)
    return [*releases.values()][:KEPT_RELEASES]


def with_finished(history: tuple[Update, ...], update: Update) -> tuple[Update, ...]:
    """Returns a history with one more update. Only its last releases list their payloads: it is read each second."""
    history = (update.summary(), *history)[:MAX_HISTORY]
    kept = last_releases(history)

    def shortened(target: Target) -> Target:
        if target.release is None or any(target is each for each in kept):
            return target
        return replace(target, release=replace(target.release, payloads=()))

    return tuple(replace(each, target=shortened(each.target)) for each in history)


def write_record(directory: Path, record: Target | Record) -> None:
    """Writes a target or a record, durable on return. Raises OSError."""
    name = TARGET_FILE if isinstance(record, Target) else RECORD_FILE
    write_durably(directory / name, encode_record(record), private=True)


def read_record(directory: Path, kind: type[T]) -> T | None:
    """Reads a target or a record. None: there is none. Raises ValueError if it is damaged, and OSError."""
    file = directory / (TARGET_FILE if kind is Target else RECORD_FILE)
    try:
        return parse_record(file.read_bytes(), kind, file)
    except FileNotFoundError:
        return None


def encode_record(record: Target | Record) -> bytes:
    """Returns the content of the file of a target or a record."""
    return json.dumps(asdict(record), indent=1).encode()


def parse_record(content: bytes, kind: type[T], file: Path) -> T:
    """Reads the content of a file. Raises ValueError, which names `file`, if it is damaged."""
    table: Any = json.loads(content)
    if not isinstance(table, dict):
        raise ValueError(f"{file} holds no record")
    return from_table(kind, _without_unknown_fields(kind, table), f"{file}: ")


def _without_unknown_fields(hint: Any, value: Any) -> Any:
    """Returns parsed JSON without the fields that the type `hint` does not declare, at any depth."""
    kind, items, _ = split_annotation(hint)
    if isinstance(kind, type) and is_dataclass(kind) and isinstance(value, dict):
        return {
            name: _without_unknown_fields(declared, value[name])
            for name, declared in get_type_hints(kind).items()
            if name in value
        }
    if kind is tuple and isinstance(value, list):
        return [_without_unknown_fields(items[0], item) for item in value]
    return value
