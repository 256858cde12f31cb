"""What a record says of the files that were made from templates."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from souverix.settings.config_files import select_labels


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

    def difference(self, labels: Mapping[str, str] | None) -> str:
        """Returns why the files must be rendered again for these node labels, or an empty string if they are
        current.
        """
        if self.changed_paths:
            return f"{self.changed_paths[0]} was modified after it was rendered"
        is_same = labels is None or select_labels(self.label_names, labels) == self.labels
        return (
            ""
            if is_same and not self.is_stale
            else "the rendered configuration files are out of date"
        )
