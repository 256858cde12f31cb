"""Finds scripts in the owner's directories and in installed releases, and validates requests to run them.

Nothing is cached, so a new script needs no restart, and each run checks the files as they are at that time.
"""

import hashlib
import os
import pwd
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from souverix.formatting import quote_truncated
from souverix.node.errors import CommandRejected
from souverix.node.scripts.declaration import MAX_DECLARATION_BYTES, parse_declaration
from souverix.node.scripts.permissions import check_protected
from souverix.node.scripts.protocol import DeclaredScript, Invocation, Reply, Request
from souverix.node.updates.declaration import COMPONENTS_DIRECTORY, UpdaterServiceSettings
from souverix.node.updates.release_scripts import SCRIPTS_DIRECTORY, ReleaseScripts, read_release_scripts
from souverix.scripts import MAX_PROBLEMS, MAX_SCRIPTS, SCRIPT_NAME

MAX_PROBLEM_CHARS: Final = 500

_SUFFIX: Final = ".toml"

_PATH: Final = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


@dataclass(frozen=True, slots=True, kw_only=True)
class _Source:
    """A directory of scripts."""

    directory: Path
    #: The directories that must not be on the way to a script, each with a description of its writer.
    untrusted_directories: Mapping[Path, str]
    #: What precedes the file name in a script's name: "COMPONENT/" for a release.
    prefix: str = ""
    release: ReleaseScripts | None = None
    variables: Mapping[str, str] = field(default_factory=dict)

    def list_names(self) -> list[str]:
        """Returns the names of the scripts that have a declaration. Raises OSError."""
        files = [path.name for path in self.directory.iterdir() if not path.name.startswith(".")]
        return sorted(self.prefix + file.removesuffix(_SUFFIX) for file in files if file.endswith(_SUFFIX))

    def get_program(self, name: str) -> Path:
        """Returns the path of a script's executable."""
        return self.directory / name.removeprefix(self.prefix)

    def load(self, name: str) -> DeclaredScript:
        """Checks a script's files and reads its declaration. Raises ValueError."""
        program = self.get_program(name)
        file = Path(f"{program}{_SUFFIX}")
        if not SCRIPT_NAME.fullmatch(name):
            raise ValueError(
                "a name must have 1 to 63 letters, digits, '.', '_' or '-', starting with a letter or digit"
            )
        try:
            self._check_file(file)
            self._check_file(program)
            if not os.access(program, os.X_OK):
                raise ValueError(f"{program} is not executable")
            with file.open("rb") as stream:
                content = stream.read(MAX_DECLARATION_BYTES + 1)
        except OSError as error:
            raise ValueError(f"cannot read {error.filename}: {error.strerror}") from error
        try:
            declaration = parse_declaration(content)
        except ValueError as error:
            raise ValueError(f"{file}: {error}") from error
        return DeclaredScript(name=name, declaration=declaration, version=self.release.version if self.release else "")

    def _check_file(self, file: Path) -> None:
        if self.release and (problem := self.release.find_problem()):
            raise ValueError(problem)
        check_protected(file, self.untrusted_directories)
        if not file.is_file():
            raise ValueError(f"{file} is not a regular file")
        if self.release:
            with file.open("rb") as stream:
                if hashlib.file_digest(stream, "sha256").hexdigest() != self.release.digests.get(file.name):
                    raise ValueError(f"{file} is not an unchanged, regular file of the installed release")


class ScriptSources:
    """The scripts of one node. All methods use blocking I/O."""

    def __init__(
        self, settings: UpdaterServiceSettings, work_dir: Path, agent_directories: tuple[Path, ...] = ()
    ) -> None:
        """Reads nothing yet.

        Args:
            settings: The node's components and applications, and the scripts that its owner allows.
            work_dir: The updater service's directory, which is the state directory unless that service is separate.
            agent_directories: The directories that the agent can write, if this process is more privileged than it.
        """
        self._settings, self._work_dir = settings, work_dir
        self._agent_directories = agent_directories

    def list_scripts(self) -> Reply:
        """Returns the usable scripts ordered by name, and the reasons why others are ignored."""
        scripts: list[DeclaredScript] = []
        sources, problems = self._index()
        for name, source in sorted(sources.items()):
            if len(scripts) == MAX_SCRIPTS:
                problems.insert(0, f"the node has more than {MAX_SCRIPTS} scripts; the others are not listed")
                break
            try:
                scripts.append(source.load(name))
            except ValueError as error:
                problems.append(f"script {name}: {error}")
        if len(problems) > MAX_PROBLEMS:
            problems[MAX_PROBLEMS - 1 :] = [f"{len(problems) - MAX_PROBLEMS + 1} more problems are not listed"]
        return Reply(scripts=tuple(scripts), problems=tuple(map(_to_message, problems)))

    def list_programs(self) -> list[Path]:
        """Returns the declared scripts' executables that are regular files, whether or not the scripts are usable."""
        sources, _ = self._index()
        return list(filter(Path.is_file, (source.get_program(name) for name, source in sorted(sources.items()))))

    def prepare(self, request: Request) -> tuple[DeclaredScript, Invocation]:
        """Validates a request, and returns its script and how to run it. Raises CommandRejected."""
        name = request.script
        sources, _ = self._index()
        # The name is only ever compared with directory entries, so it cannot name another path.
        if (source := sources.get(name)) is None:
            raise CommandRejected(_to_message(self._explain_unknown(name, sorted(sources))))
        try:
            script = source.load(name)
            if request.read_only and not script.declaration.read_only:
                raise ValueError("the command is read-only, but the script is not declared read-only")
            parameters = script.declaration.build_variables(request.parameters)
        except ValueError as error:
            raise CommandRejected(_to_message(f"script {name}: {error}")) from error
        environment = {"PATH": _PATH, "LANG": "C.UTF-8", "HOME": _find_home(), **source.variables, **parameters}
        program, timeout_s = str(source.get_program(name)), script.declaration.timeout_s
        return script, Invocation(program=program, environment=environment, timeout_s=timeout_s)

    def _explain_unknown(self, name: str, known_names: list[str]) -> str:
        problem = f"script {quote_truncated(name)} is not available on this node"
        if "/" in name and SCRIPT_NAME.fullmatch(name) and not self._settings.scripts.allow_releases:
            return f"{problem}; to allow the scripts of releases, set scripts.allow_releases in its configuration"
        if not self._settings.scripts.is_enabled:
            return f"{problem}; to allow scripts, set scripts.directories in its configuration"
        return f"{problem} (declared: {', '.join(known_names) or 'none'})"

    def _index(self) -> tuple[dict[str, _Source], list[str]]:
        """Returns the source of each declared script by name, and the problems with the sources."""
        sources: dict[str, _Source] = {}
        problems: list[str] = []
        for source in self._iter_sources():
            try:
                names = source.list_names()
            except OSError as error:
                problems.append(f"cannot read {source.directory}: {error.strerror}")
                continue
            problems += [
                f"script {name} in {source.directory} is hidden by the one in {sources[name].directory}"
                for name in names
                if name in sources
            ]
            sources = dict.fromkeys(names, source) | sources
        return sources, problems

    def _iter_sources(self) -> Iterator[_Source]:
        settings = self._settings
        agent_directories = {Path(os.path.realpath(path)): "the agent" for path in self._agent_directories}
        policy_paths = [str(self._work_dir), settings.applications.directory]
        for component in settings.components.values():
            policy_paths += [component.config_directory, component.environment.get("DIRECTORY", "")]
        policy_directories = {Path(os.path.realpath(path)): "a policy" for path in policy_paths if path}
        for directory in dict.fromkeys(settings.scripts.directories):
            yield _Source(directory=Path(directory), untrusted_directories=policy_directories | agent_directories)
        if not settings.scripts.allow_releases:
            return
        # Applications are inspected and verified only while the owner allows them.
        applications = settings.applications.list_added() if settings.applications.updaters else ()
        for name in sorted({*settings.components, *applications}):
            if release := read_release_scripts(self._work_dir / COMPONENTS_DIRECTORY / name):
                yield _Source(
                    directory=Path(release.directory, SCRIPTS_DIRECTORY),
                    untrusted_directories=agent_directories,
                    prefix=f"{name}/",
                    release=release,
                    variables={"SOUVERIX_RELEASE": release.directory, "SOUVERIX_CONFIG": release.config_file},
                )


def _find_home() -> str:
    """Returns the home directory of the user that runs scripts."""
    try:
        return pwd.getpwuid(os.geteuid()).pw_dir
    except KeyError:  # A container can run with a UID that has no account.
        return "/"


def _to_message(text: str) -> str:
    """Shortens a message, and replaces the bytes of file names that are not UTF-8."""
    return text[:MAX_PROBLEM_CHARS].encode(errors="replace").decode()
