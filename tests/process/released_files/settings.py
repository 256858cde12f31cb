"""Records settings files, and the values that the recorded release read from them, including all defaults.

The files come from `inputs/`. Together, the files of a program must set every one of its settings.
"""

import tomllib
from collections.abc import Callable, Iterator
from dataclasses import asdict, fields, is_dataclass
from pathlib import Path
from typing import Any

from controller.config.file import load_config
from souverix.console import settings as console_settings
from souverix.export import settings as export_settings
from souverix.manifest.declaration import parse_manifest
from souverix.node import settings as node_settings
from souverix.settings.declaration import get_field_types, split_annotation
from tests.process.released_files.recording import Recording, list_field_paths

NAME = "settings"

INPUTS = Path(__file__).with_name("inputs")

#: The loader of each program's files, which are named `PROGRAM-*.toml`.
LOADERS: dict[str, Callable[[Path], Any]] = {
    "controller": load_config,
    "node": lambda file: node_settings.load_settings(file, {}),
    "console": console_settings.load_settings,
    "export": export_settings.load_settings,
    "manifest": lambda file: parse_manifest(file.read_text()),
}


def record(recording: Recording) -> None:
    for program, load in LOADERS.items():
        files = [
            recording.write(f"settings/{file.name}", file.read_bytes()) for file in INPUTS.glob(f"{program}-*.toml")
        ]
        written = {path for file in files for path in list_field_paths(tomllib.loads(file.read_text()))}
        missing = [path for path in _list_settings(type(load(files[0]))) if path not in written]
        assert not missing, f"add these settings to {INPUTS}/{program}-*.toml: {missing}"
    recording.save_values(NAME, read_values(recording))


def read_values(recording: Recording) -> dict[str, Any]:
    return {
        file.name: asdict(load(file))
        for program, load in LOADERS.items()
        for file in (recording / "settings").glob(f"{program}-*.toml")
    }


def _list_settings(section: type, prefix: str = "") -> Iterator[str]:
    """Yields the dotted path of each setting. In a table of named sections, the section must be named `example`."""
    for field in fields(section):
        kind, item_types, _ = split_annotation(get_field_types(section)[field.name])
        path = prefix + field.name
        yield path
        if kind is tuple:
            kind = split_annotation(item_types[0])[0]
        elif kind is dict:
            kind, path = split_annotation(item_types[1])[0], f"{path}.example"
        if is_dataclass(kind):
            yield from _list_settings(kind, f"{path}.")
