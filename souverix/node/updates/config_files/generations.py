"""Stages, writes, inspects and restores a component's rendered configuration files.

Each update creates a generation: a snapshot of all rendered files. A rollback writes an earlier generation, so it needs
no templates, secrets or validation.

Invariant: the journal is written before the files, so every step can be repeated after a crash. For example, before a
template first replaces `nginx.conf`, the journal records both the new generation and the original file. After a crash,
`apply` can finish the change, or a rollback can restore the original.

On a TPM-backed node, generations that contain secrets are encrypted in the journal. The design is specific to Souverix.
"""

import json
import os
import secrets
import shutil
from collections.abc import Callable
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from souverix.files import list_temporary_files, write_durably
from souverix.node.host.secure_erase import overwrite_if_unlinked
from souverix.node.updates.config_files.directory import Directory, File, SecretFile
from souverix.node.updates.config_files.sources import TemplateSources
from souverix.node.updates.declaration import ComponentSettings
from souverix.node.updates.records import ComponentRecord, MeasuredFiles, Measurement, Target, Update
from souverix.node.updates.updater import EXIT_REJECTED, EXIT_TEMPFAIL, RELOAD_VARIABLE, CallResult, error_to_result
from souverix.settings.config_files import ALL_LABELS, MANIFEST_FILE, NODE_LABELS, select_labels
from souverix.settings.directories import overlaps
from souverix.settings.stored import from_stored_table
from souverix.templates.rendering import RendererFailed, render
from souverix.trust.errors import SecretNotDelivered, SecretUnreadable
from souverix.trust.secret_values import PREFIX

if TYPE_CHECKING:
    from souverix.node.updates.config_files.secret_directory import SecretDirectory

#: Runs a shell script in a directory, with additional environment variables.
RunScript = Callable[[Path, Path, dict[str, str]], CallResult]

_JOURNAL_FILE = "journal.json"

#: The reload command that leaves the component running.
_NO_ACTION = ":"

#: Placeholder for a generation whose decryption key is lost. It is stale, so the templates are rendered again.
_LOST_GENERATION = {"id": "lost"}


@dataclass(frozen=True, slots=True, kw_only=True)
class _Generation:
    #: A random ID. Empty for the initial state, before any template was rendered.
    id: str = ""
    #: `TemplateSources.digest`.
    sources: str = ""
    files: dict[str, File] = field(default_factory=dict)
    #: `RenderedFiles.unread_values`.
    unread_values: str = ""
    label_names: tuple[str, ...] = ()
    labels: dict[str, str] = field(default_factory=dict)
    is_private: bool = False
    #: The version that was staged with this generation, or empty if the release did not change.
    version: str = ""
    #: Environment variables for the updater's `apply`.
    variables: dict[str, str] = field(default_factory=dict)

    def is_equivalent(self, other: _Generation) -> bool:
        """Returns whether a component that has loaded this generation has nothing to load from `other`."""
        return (self.files, self.unread_values) == (other.files, other.unread_values)


@dataclass(frozen=True, slots=True, kw_only=True)
class _Journal:
    directory: str
    current: _Generation = field(default_factory=_Generation)
    staged: _Generation | None = None
    #: The generations that an update can roll back to.
    earlier: tuple[_Generation, ...] = ()
    #: The paths that may have been written, and the original files at those paths.
    written: tuple[str, ...] = ()
    originals: dict[str, File] = field(default_factory=dict)


class ConfigFiles:
    """One component's rendered files. Raises OSError, or ValueError if the journal in `work` is corrupt."""

    def __init__(
        self, settings: ComponentSettings, work_dir: Path, secret_directory: SecretDirectory | None = None
    ) -> None:
        self._settings, self._work_dir, self._file = settings, work_dir, work_dir / _JOURNAL_FILE
        self._secret_directory = secret_directory
        self._directory = Directory(
            Path(settings.config_directory), secret_directory.rendered if secret_directory else None
        )
        self._has_plaintext_secrets = False
        work_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._journal = _Journal(directory=settings.config_directory)
        if self._file.exists():
            try:
                stored_journal = from_stored_table(
                    _Journal, _map_generations(json.loads(self._file.read_bytes()), self._decrypt_generation)
                )
            except ValueError, TypeError, KeyError:  # The error message could contain a secret.
                raise ValueError(f"{self._file} is corrupt; delete it") from None
            if secret_directory is not None and self._has_plaintext_secrets:
                with overwrite_if_unlinked(self._file):
                    self._store(stored_journal)
                shutil.rmtree(work_dir / "candidate", ignore_errors=True)
            # If `config_directory` has changed, leave the old directory untouched.
            if stored_journal.directory == settings.config_directory:
                self._journal = stored_journal
        #: The labels on which the result of `stage` depends.
        self.label_names: tuple[str, ...] = ()

    def move_secrets(self, *, needs_restart: bool) -> None:
        """Moves files that contain secrets from disk to tmpfs."""
        if self._secret_directory is not None and self.is_private:
            for path in self._journal.current.files:
                self._secret_directory.move_to_tmpfs(self._directory, path, needs_restart=needs_restart)

    def measure(self, measured: Measurement, release: Path | None, record: ComponentRecord) -> Measurement:
        """Adds the state of the rendered files to `measured`, and drops generations that no update needs."""
        journal, current = self._journal, self._journal.current
        needed_ids = {update.previous.generation for update in (record.update, record.soaking) if update}
        earlier = tuple(generation for generation in journal.earlier if generation.id in needed_ids)
        staged_generation = journal.staged if record.update else None
        try:
            self._write(replace(journal, earlier=earlier, staged=staged_generation))
        except OSError:  # A full disk must not prevent inspections.
            self._journal = journal
        try:
            sources = TemplateSources(self._settings, release, measured.config)
            paths, is_stale = sources.paths, sources.digest != current.sources
        except OSError, ValueError:  # The resulting update reports the error.
            paths, is_stale = [MANIFEST_FILE], True
        files = MeasuredFiles(
            paths=tuple(sorted({*paths, *journal.written})),
            changed_paths=tuple(sorted(self._directory.find_changed(self._get_expected_files(current)))),
            label_names=current.label_names,
            labels=current.labels,
            generation=current.id,
            is_stale=is_stale,
        )
        return replace(measured, files=files if files.paths else None)

    def stage(
        self,
        desired_target: Target,
        update: Update,
        release: Path | None,
        config: str,
        run: RunScript,
        *,
        is_pinned: bool,
    ) -> CallResult:
        """Renders the templates, validates the result, and records it as the staged generation.

        Args:
            desired_target: The target to stage. Its version is empty if only the configuration changes.
            update: The update in progress.
            release: The directory of the unpacked release, if any.
            config: The configuration as canonical JSON, with secrets in plaintext.
            run: Runs the validation script.
            is_pinned: Whether the component has pinned signers. If so, policy templates must match `policy_files`.
        """
        self._write(replace(self._journal, staged=None))
        try:
            sources = TemplateSources(self._settings, release, config)
            if not (sources.paths or self._journal.written):
                return CallResult(0, "")
            self._check_directory(release)
            is_private = PREFIX in (desired_target.config or update.previous.config)
            generation = self._render_generation(sources, desired_target, is_pinned=is_pinned, is_private=is_private)
            result = self._validate(sources, generation, run)
        except RendererFailed as error:
            return CallResult(EXIT_TEMPFAIL, str(error))
        except (OSError, ValueError, OverflowError) as error:
            return error_to_result(error)
        if result.exit_code:
            code = result.exit_code if result.exit_code < 0 else EXIT_REJECTED
            return CallResult(code, f"configuration validation failed: {result.reason}")
        if not desired_target.version:
            reload = {RELOAD_VARIABLE: self._choose_reload(sources, generation, update)}
            generation = replace(generation, variables=_script_variables(sources, self._directory.path) | reload)
        self._write(replace(self._journal, staged=generation))
        return result

    def apply(self, desired_target: Target) -> dict[str, str]:
        """Writes the staged files, unless they belong to another release. Returns environment variables for `apply`."""
        staged_generation = self._journal.staged
        if (
            staged_generation is None
            or staged_generation.version not in ("", desired_target.version)
            or desired_target.is_restart
        ):
            return {}
        self._activate(staged_generation)
        return staged_generation.variables

    def restore(self, generation: str) -> dict[str, str]:
        """Restores an earlier generation. If that generation is lost, the current files remain and become stale.

        Returns the environment variables that revert a healthy component in the way that it was changed, or none if it
        must restart. A repeated call returns none, because the component may have loaded either generation.
        """
        current = self._journal.current
        for candidate in (_Generation(), current, *self._journal.earlier):
            if candidate.id == generation:
                is_modified = self._directory.find_changed(self._get_expected_files(current))
                self._activate(candidate)
                would_miss_change = current.variables.get(
                    RELOAD_VARIABLE
                ) == _NO_ACTION and not candidate.is_equivalent(current)
                return {} if candidate is current or is_modified or would_miss_change else current.variables
        return {}

    @property
    def is_private(self) -> bool:
        """Whether the active files were rendered from a configuration that contains secrets."""
        return self._journal.current.is_private

    def list_private_files(self) -> list[Path]:
        """Returns the active files if they were rendered from a configuration that contains secrets."""
        return [self._directory.path / path for path in self._journal.current.files if self.is_private]

    def _choose_reload(self, sources: TemplateSources, generation: _Generation, update: Update) -> str:
        """Returns the shell command that puts a generation into effect, or an empty string to restart the component."""
        # Check both the journal and the disk, because the component may or may not have loaded a manual edit.
        is_modified = self._directory.find_changed(self._get_expected_files(generation))
        if generation.is_equivalent(self._journal.current) and not (is_modified or update.was_failed):
            return _NO_ACTION
        return "" if update.was_unhealthy else sources.manifest.reload

    def _get_expected_files(self, generation: _Generation) -> dict[str, File | None]:
        """Returns the expected file at each managed path: the rendered file, the original file, or None."""
        files, journal = generation.files, self._journal
        if self._secret_directory is not None and generation.is_private:
            files = {path: SecretFile(**asdict(file)) for path, file in files.items()}
        return {path: journal.originals.get(path) for path in journal.written} | files

    def _check_directory(self, release_dir: Path | None) -> None:
        directory = self._directory.path
        if not self._settings.config_directory:
            raise ValueError(
                "the component has templates but no config_directory; set it in the node's configuration file"
            )
        for protected_path in filter(None, (release_dir, self._work_dir.parents[1], self._settings.program)):
            if overlaps(directory, protected_path):
                raise ValueError(f"config_directory overlaps with {protected_path}; choose another directory")
        if not os.access(directory if directory.exists() else directory.parent, os.W_OK):
            raise ValueError(f"{directory} is not writable; create it and give the updater service write access")

    def _render_generation(
        self, sources: TemplateSources, desired_target: Target, *, is_pinned: bool, is_private: bool
    ) -> _Generation:
        """Renders all templates into a new generation (a snapshot of the configuration files)."""
        templates = sources.templates(is_pinned=is_pinned)
        labels = self._journal.current.labels if desired_target.labels is None else desired_target.labels
        # If rendering fails, a change to any label could fix it.
        self.label_names = (ALL_LABELS, *NODE_LABELS.values())
        render_result = render(templates, sources.values, labels)
        self.label_names = render_result.labels
        files = {
            path: sources.build_file(path, text, self._read_original(path), is_private=is_private)
            for path, text in render_result.files.items()
        }
        return _Generation(
            id=secrets.token_hex(8),
            sources=sources.digest,
            files=files,
            unread_values=render_result.unread_values,
            label_names=render_result.labels,
            labels=select_labels(render_result.labels, labels),
            is_private=is_private and bool(files),
            version=desired_target.version,
        )

    def _validate(self, sources: TemplateSources, generation: _Generation, run_script: RunScript) -> CallResult:
        """Runs the release's validation command on a temporary copy of the new files.

        If there is no validation command, only checks that the files can be written with the requested owners.
        """
        scratch = self._secret_directory.scratch if self._secret_directory else self._work_dir
        candidate_directory, script = scratch / "candidate", self._work_dir / "validate"
        shutil.rmtree(candidate_directory, ignore_errors=True)
        try:
            if sources.manifest.validate:
                self._directory.copy_to(candidate_directory)
            Directory(candidate_directory).write(self._get_expected_files(generation))
            if not sources.manifest.validate:
                return CallResult(0, "")
            script.write_text(sources.manifest.validate, "utf-8")
            result = run_script(script, candidate_directory, _script_variables(sources, candidate_directory))
        finally:
            shutil.rmtree(candidate_directory, ignore_errors=True)
        return replace(result, output=result.output.replace(f"{candidate_directory}/", ""))

    def _read_original(self, path: str) -> File | None:
        """Returns the file as it was before a template first replaced it, or None if it did not exist."""
        if path in self._journal.written:
            return self._journal.originals.get(path)
        file = self._directory.read(path)
        return None if isinstance(file, SecretFile) else file

    def _activate(self, new_generation: _Generation) -> None:
        """Writes a snapshot of the configuration files to disk, journaling it first for crash recovery."""
        old_journal = self._journal
        originals = {path: file for path in new_generation.files if (file := self._read_original(path))}
        earlier_generations = tuple(
            generation
            for generation in (*old_journal.earlier, old_journal.current)
            if generation.id != new_generation.id
        )
        new_journal = replace(
            old_journal,
            current=new_generation,
            earlier=earlier_generations,
            written=(*sorted(new_generation.files),),
            originals=originals,
        )
        written = tuple(sorted({*old_journal.written, *new_generation.files}))
        self._write(replace(new_journal, written=written, originals=old_journal.originals | originals))
        self._directory.write(self._get_expected_files(new_generation))
        self._write(new_journal)

    def _write(self, journal: _Journal) -> None:
        if journal != self._journal:
            self._store(journal)
            self._journal = journal

    def _store(self, journal: _Journal) -> None:
        for temporary_file in list_temporary_files(self._work_dir):
            temporary_file.unlink()
        table = _map_generations(asdict(journal), self._encrypt_generation)
        write_durably(self._file, json.dumps(table).encode(), private=True)

    def _encrypt_generation(self, generation: Any) -> Any:
        if self._secret_directory is None or not generation["is_private"]:
            return generation
        return self._secret_directory.secrets.encrypt_local(generation)

    def _decrypt_generation(self, generation: Any) -> Any:
        """Decrypts a snapshot of configuration files from the journal. Returns a placeholder if its key is lost."""
        if not isinstance(generation, str):
            self._has_plaintext_secrets |= generation["is_private"]
            return generation
        try:
            return (
                self._secret_directory.secrets.decrypt_local(generation) if self._secret_directory else _LOST_GENERATION
            )
        except SecretNotDelivered:
            raise
        except SecretUnreadable:
            return _LOST_GENERATION


def list_rendered_files(work_dir: Path) -> list[tuple[Path, str]]:
    """Returns the directory and relative path of each rendered file. Needs no keys. Raises OSError or ValueError."""
    file = work_dir / _JOURNAL_FILE
    try:
        journal = json.loads(file.read_bytes())
        return [(Path(journal["directory"]), path) for path in journal["written"]]
    except FileNotFoundError:
        return []
    except ValueError, TypeError, KeyError:  # The error message could contain a secret.
        raise ValueError(f"{file} is corrupt") from None


def _map_generations(journal: Any, transform: Callable[[Any], Any]) -> Any:
    """Returns a serialized journal with `transform` applied to each generation."""
    return journal | {
        "current": transform(journal["current"]),
        "staged": journal["staged"] and transform(journal["staged"]),
        "earlier": [*map(transform, journal["earlier"])],
    }


def _script_variables(sources: TemplateSources, directory: Path) -> dict[str, str]:
    return {"SOUVERIX_FILES": str(directory), "SOUVERIX_RELEASE": str(sources.release or "")}
