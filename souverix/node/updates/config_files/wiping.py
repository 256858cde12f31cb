"""Deletes the configuration files that updates have written outside a component's work directory."""

from pathlib import Path

from souverix.node.logs import EventLog
from souverix.node.updates.config_files.directory import Directory
from souverix.node.updates.config_files.generations import list_rendered_files
from souverix.node.updates.declaration import BUILTIN_UPDATERS_DIR, ComponentSettings


def wipe_config_files(settings: ComponentSettings, generations_dir: Path) -> None:
    """Deletes a component's rendered files, and the `config.json` of a built-in updater.

    Failures are only logged, because they must not delay erasing the work directory, which has the same secrets.
    """
    files = []
    if settings.program.parent == BUILTIN_UPDATERS_DIR and "DIRECTORY" in settings.environment:
        files.append((Path(settings.environment["DIRECTORY"]).resolve(), "config.json"))
    try:
        files += list_rendered_files(generations_dir)
    except (OSError, ValueError) as error:
        EventLog().error("wipe_failed", cause=error)
    for directory, path in files:
        try:
            Directory(directory).write({path: None})
        except OSError as error:
            EventLog().error("wipe_failed", cause=error)
