"""What a record says of the files that were made from templates."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from souverix.settings.config_files import labels_among


@dataclass(frozen=True, slots=True, kw_only=True)
class MeasuredFiles:
    """The files of a component. The first four fields are those of `souverix.v1.ConfigFiles`."""

    paths: tuple[str, ...] = ()
    changed_paths: tuple[str, ...] = ()
    label_names: tuple[str, ...] = ()
    labels: dict[str, str] = field(default_factory=dict)
    #: Names them for a way back. Empty: none were written.
    generation: str = ""
    #: They were not made from the release and the configuration that are there now.
    is_stale: bool = False

    def difference(self, labels: Mapping[str, str] | None) -> str:
        """Says why the files must be written again on a node with these labels; empty if they need not."""
        if self.changed_paths:
            return f"{self.changed_paths[0]} is not as it was written"
        is_same = labels is None or labels_among(self.label_names, labels) == self.labels
        return "" if is_same and not self.is_stale else "its files are not those of its templates"
