"""Finds the files in which a node's other users can read secrets."""

from collections.abc import Iterator
from typing import NamedTuple

from souverix.trust.secret_values import PREFIX
from souverix.v1.node_pb2 import ActualState, ComponentState


class ExposedFile(NamedTuple):
    """A file that contains a component's secrets, and is not known to be private."""

    component: str
    #: Empty if the node does not report its files' modes.
    path: str


def iter_exposed_files(report: ActualState) -> Iterator[ExposedFile]:
    """Yields the files that are world-readable, or that release 0.1.0 leaves world-readable by default."""
    for component in report.components:
        if component.HasField("secret_files"):
            yield from (ExposedFile(component.name, path) for path in component.secret_files.exposed_paths)
        elif _is_exposed_by_default(component):
            yield ExposedFile(component.name, "")


def _is_exposed_by_default(component: ComponentState) -> bool:
    is_always_private = component.is_unmanaged or component.is_application or component.HasField("files")
    return not is_always_private and PREFIX.encode() in component.configuration.SerializeToString()
