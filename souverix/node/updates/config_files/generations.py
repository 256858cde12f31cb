"""Stages, writes, measures and restores the files of one component.

Each update makes a generation: all files, as they are to be. A way back writes an earlier generation, and needs no
template, secret or validation. The journal is written before the files, so each step can be repeated after a crash.
With keys in a TPM, the journal has the generations with secrets only encrypted.
"""

from __future__ import annotations

import json
import os
import secrets
import shutil
from collections.abc import Callable
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from souverix.node.host.erasing import overwrite_if_unlinked
from souverix.node.updates.config_files.directory import Directory, File, SecretFile
from souverix.node.updates.config_files.sources import Sources
from souverix.node.updates.declaration import ComponentSettings
from souverix.node.updates.file_states import MeasuredFiles
from souverix.node.updates.records import Measured, Record, Target, Update
from souverix.node.updates.updater import EXIT_REFUSED, EXIT_TEMPFAIL, CallResult, failure_of
from souverix.settings.config_files import ALL_LABELS, MANIFEST_FILE, labels_among
from souverix.settings.declaration import from_table
from souverix.settings.directories import overlaps
from souverix.templates.rendering import RendererFailed, render
from souverix.trust.durable_files import temporary_files_in, write_durably
from souverix.trust.errors import SecretNotDelivered, SecretUnreadable
from souverix.trust.secret_values import PREFIX

if TYPE_CHECKING:
    from souverix.node.updates.config_files.secret_directory import SecretDirectory

#: Runs a shell script in a directory, with more variables.
RunScript = Callable[[Path, Path, dict[str, str]], CallResult]

#: Stands for a generation whose key is gone. It is stale, so the templates are filled again.
_LOST = {"id": "lost"}


@dataclass(frozen=True, slots=True, kw_only=True)
class _Generation:
    #: Random. Empty: the one before the first template.
    id: str = ""
    #: `Sources.digest`.
    sources: str = ""
    files: dict[str, File] = field(default_factory=dict)
    label_names: tuple[str, ...] = ()
    labels: dict[str, str] = field(default_factory=dict)
    is_private: bool = False
    #: The version with which it was staged. Empty: the release stayed.
    version: str = ""
    #: For the updater's `apply`.
    variables: dict[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class _Journal:
    directory: str
    current: _Generation = field(default_factory=_Generation)
    staged: _Generation | None = None
    #: Those to which an update can go back.
    earlier: tuple[_Generation, ...] = ()
    #: The paths that may have been written, and the files that were there before.
    written: tuple[str, ...] = ()
    originals: dict[str, File] = field(default_factory=dict)


class ConfigFiles:
    """The files of one component. Raises OSError, and ValueError if the journal in `work` is damaged."""

    def __init__(
        self, settings: ComponentSettings, work: Path, secret: SecretDirectory | None = None
    ) -> None:
        self._settings, self._work, self._file = settings, work, work / "journal.json"
        self._secret = secret
        self._directory = Directory(
            Path(settings.config_directory), secret.rendered if secret else None
        )
        self._has_secrets_in_clear = False
        work.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._journal = _Journal(directory=settings.config_directory)
        if self._file.exists():
            try:
                found = from_table(
                    _Journal, _changed(json.loads(self._file.read_bytes()), self._decrypted)
                )
            except (ValueError, TypeError, KeyError):  # Its text can show a secret.
                raise ValueError(f"{self._file} is damaged: delete it") from None
            if secret is not None and self._has_secrets_in_clear:
                with overwrite_if_unlinked(self._file):
                    self._store(found)
                shutil.rmtree(work / "candidate", ignore_errors=True)
            # A directory that the owner no longer allows is left as it is.
            if found.directory == settings.config_directory:
                self._journal = found
        #: The labels on which the result of `stage` depends.
        self.label_names: tuple[str, ...] = ()

    def move_secrets(self, *, needs_restart: bool) -> None:
        """Moves the files with secrets from the disk to tmpfs."""
        if self._secret is not None and self.is_private:
            for path in self._journal.current.files:
                self._secret.take(self._directory, path, needs_restart=needs_restart)

    def measure(self, measured: Measured, release: Path | None, record: Record) -> Measured:
        """Adds the files to what the updater measured, and forgets the generations that no update needs."""
        journal, current = self._journal, self._journal.current
        needed = {each.previous.generation for each in (record.update, record.soaking) if each}
        earlier = tuple(each for each in journal.earlier if each.id in needed)
        staged = journal.staged if record.update else None
        try:
            self._write(replace(journal, earlier=earlier, staged=staged))
        except OSError:  # A full disk must not keep a component from being inspected.
            self._journal = journal
        try:
            sources = Sources(self._settings, release, measured.config)
            paths, is_stale = sources.paths, sources.digest != current.sources
        except (OSError, ValueError):  # The update that follows says why.
            paths, is_stale = [MANIFEST_FILE], True
        files = MeasuredFiles(
            paths=tuple(sorted({*paths, *journal.written})),
            changed_paths=tuple(sorted(self._directory.differing(self._files_of(current)))),
            label_names=current.label_names,
            labels=current.labels,
            generation=current.id,
            is_stale=is_stale,
        )
        return replace(measured, files=files if files.paths else None)

    def stage(
        self,
        desired: Target,
        update: Update,
        release: Path | None,
        config: str,
        run: RunScript,
        *,
        is_pinned: bool,
    ) -> CallResult:
        """Fills the templates, and has the files validated. `config` has its secrets in clear."""
        self._write(replace(self._journal, staged=None))
        try:
            sources = Sources(self._settings, release, config)
            if not (sources.paths or self._journal.written):
                return CallResult(0, "")
            self._check_directory(release)
            is_private = PREFIX in (desired.config or update.previous.config)
            new = self._rendered(sources, desired, is_pinned=is_pinned, is_private=is_private)
            result = self._validate(sources, new, run)
        except RendererFailed as error:
            return CallResult(EXIT_TEMPFAIL, str(error))
        except (OSError, ValueError, OverflowError) as error:
            return failure_of(error)
        if result.exit_code:
            code = result.exit_code if result.exit_code < 0 else EXIT_REFUSED
            return CallResult(code, f"the new files are not valid: {result.reason}")
        if not desired.version and not update.was_unwell:
            is_same = new.sources == self._journal.current.sources
            is_same = is_same and not self._directory.differing(self._files_of(new))
            reload = {"SOUVERIX_RELOAD": ":" if is_same else sources.manifest.reload}
            new = replace(new, variables=_variables(sources, self._directory.path) | reload)
        self._write(replace(self._journal, staged=new))
        return result

    def apply(self, desired: Target) -> dict[str, str]:
        """Writes the staged files, unless they are of a release that is not admitted. Returns variables for `apply`."""
        staged = self._journal.staged
        if staged is None or staged.version not in ("", desired.version) or desired.is_restart:
            return {}
        self._put_in_force(staged)
        return staged.variables

    def restore(self, generation: str) -> None:
        """Writes the files of an earlier generation. One that is lost leaves the present ones, which are stale then."""
        for each in (_Generation(), self._journal.current, *self._journal.earlier):
            if each.id == generation:
                self._put_in_force(each)
                return

    @property
    def is_private(self) -> bool:
        """Whether the files in force were made from a configuration with secrets."""
        return self._journal.current.is_private

    def _files_of(self, generation: _Generation) -> dict[str, File | None]:
        files, journal = generation.files, self._journal
        if self._secret is not None and generation.is_private:
            files = {path: SecretFile(**asdict(file)) for path, file in files.items()}
        return {path: journal.originals.get(path) for path in journal.written} | files

    def _check_directory(self, release: Path | None) -> None:
        directory = self._directory.path
        if not self._settings.config_directory:
            raise ValueError("it has templates: set its config_directory in the node's settings")
        for other in filter(None, (release, self._work.parents[1], self._settings.program)):
            if overlaps(directory, other):
                raise ValueError(f"config_directory overlaps with {other}: set another one")
        if not os.access(directory if directory.exists() else directory.parent, os.W_OK):
            raise ValueError(f"{directory} cannot be written: create it for the updating process")

    def _rendered(
        self, sources: Sources, desired: Target, *, is_pinned: bool, is_private: bool
    ) -> _Generation:
        templates = sources.templates(is_pinned=is_pinned)
        labels = self._journal.current.labels if desired.labels is None else desired.labels
        self.label_names = (ALL_LABELS,)  # Any label can be the one that is missing.
        rendered = render(templates, sources.values, labels)
        self.label_names = rendered.labels
        files = {
            path: sources.file(path, text, self._original(path), is_private=is_private)
            for path, text in rendered.files.items()
        }
        return _Generation(
            id=secrets.token_hex(8),
            sources=sources.digest,
            files=files,
            label_names=rendered.labels,
            labels=labels_among(rendered.labels, labels),
            is_private=is_private and bool(files),
            version=desired.version,
        )

    def _validate(self, sources: Sources, new: _Generation, run: RunScript) -> CallResult:
        """Even without a command, writing a copy shows whether the files can get their owners."""
        scratch = self._secret.scratch if self._secret else self._work
        copy, script = scratch / "candidate", self._work / "validate"
        shutil.rmtree(copy, ignore_errors=True)
        try:
            if sources.manifest.validate:
                self._directory.copy_to(copy)
            Directory(copy).write(self._files_of(new))
            if not sources.manifest.validate:
                return CallResult(0, "")
            script.write_text(sources.manifest.validate, "utf-8")
            result = run(script, copy, _variables(sources, copy))
        finally:
            shutil.rmtree(copy, ignore_errors=True)
        return replace(result, output=result.output.replace(f"{copy}/", ""))

    def _original(self, path: str) -> File | None:
        if path in self._journal.written:
            return self._journal.originals.get(path)
        found = self._directory.read(path)
        return None if isinstance(found, SecretFile) else found

    def _put_in_force(self, new: _Generation) -> None:
        before = self._journal
        originals = {path: file for path in new.files if (file := self._original(path))}
        earlier = tuple(each for each in (*before.earlier, before.current) if each.id != new.id)
        after = replace(
            before, current=new, earlier=earlier, written=(*sorted(new.files),), originals=originals
        )
        written = tuple(sorted({*before.written, *new.files}))
        self._write(replace(after, written=written, originals=before.originals | originals))
        self._directory.write(self._files_of(new))
        self._write(after)

    def _write(self, journal: _Journal) -> None:
        if journal != self._journal:
            self._store(journal)
            self._journal = journal

    def _store(self, journal: _Journal) -> None:
        for left_over in temporary_files_in(self._work):
            left_over.unlink()
        table = _changed(asdict(journal), self._encrypted)
        write_durably(self._file, json.dumps(table).encode(), private=True)

    def _encrypted(self, generation: Any) -> Any:
        if self._secret is None or not generation["is_private"]:
            return generation
        return self._secret.secrets.for_disk(generation)

    def _decrypted(self, generation: Any) -> Any:
        if not isinstance(generation, str):
            self._has_secrets_in_clear |= generation["is_private"]
            return generation
        try:
            return self._secret.secrets.from_disk(generation) if self._secret else _LOST
        except SecretNotDelivered:
            raise
        except SecretUnreadable:
            return _LOST


def _changed(journal: Any, change: Callable[[Any], Any]) -> Any:
    """Returns the table of a journal, with each generation changed."""
    return journal | {
        "current": change(journal["current"]),
        "staged": journal["staged"] and change(journal["staged"]),
        "earlier": [*map(change, journal["earlier"])],
    }


def _variables(sources: Sources, directory: Path) -> dict[str, str]:
    return {"SOUVERIX_FILES": str(directory), "SOUVERIX_RELEASE": str(sources.release or "")}
