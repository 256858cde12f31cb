"""A Helm release: its history in the cluster, and the updater's record of it on the node."""

import json
import shutil
from dataclasses import dataclass, field
from pathlib import Path

from souverix.files import write_durably
from souverix.node.helm.cluster import Cluster
from souverix.node.helm.errors import CommandFailed, Unavailable
from souverix.node.helm.objects import HOOK, Object, annotation_of
from souverix.node.helm.ownership import owner_of
from souverix.settings.stored import select_known_fields

COMPONENT_LABEL = "souverix"
"""The label on Helm's release Secrets that names the component."""


class Release:
    """The Helm release of a component, which need not exist yet."""

    def __init__(self, cluster: Cluster, name: str, component: str) -> None:
        self.cluster = cluster
        self.name = name
        self.component = component
        self.crd_manager = f"souverix/{cluster.namespace}/{name}"
        #: The output of `helm history`, oldest revision first.
        self.history: list[Object] = []
        #: Whether the release exists, but this component has created none of its revisions.
        self.is_foreign = False
        self._selector = f"--selector=owner=helm,name={name}"
        self.refresh()

    def refresh(self) -> None:
        """Reads the history. Raises Unavailable."""
        columns = f"--output=custom-columns=:.metadata.labels.{COMPONENT_LABEL}"
        try:
            components = self.cluster.run(
                "kubectl", "get", "secrets", self._selector, columns, "--no-headers", "--request-timeout=20s"
            ).split()
            history = self.cluster.run("helm", "history", self.name, "--output=json") if components else "[]"
        except CommandFailed as error:
            raise Unavailable(f"failed to read the Helm release from the cluster: {error}") from error
        self.history = json.loads(history)
        self.is_foreign = bool(components) and self.component not in components

    @property
    def last_revision(self) -> str:
        """The number, status and description of the last revision, or an empty string."""
        return "{revision} {status} {description}".format_map(self.history[-1]) if self.history else ""

    @property
    def is_interrupted(self) -> bool:
        """Whether a killed Helm has left a pending revision, which blocks all upgrades."""
        return any(last["status"].startswith(("pending-", "uninstalling")) for last in self.history[-1:])

    def find_revision(self, **fields: str) -> int | None:
        """Returns the number of the last revision with these fields."""
        matches = (entry for entry in reversed(self.history) if fields.items() <= entry.items())
        return next((entry["revision"] for entry in matches), None)

    def read_manifest(self, revision: int = 0) -> list[Object]:
        """Returns the objects of a revision, by default the last. Hooks and `crds/` are not included."""
        if not self.history:
            return []
        return self.cluster.parse(self.cluster.run("helm", "get", "manifest", self.name, f"--revision={revision}"))

    def read_rollback_hooks(self, revision: int) -> list[Object]:
        """Returns the hooks that a rollback to the revision runs."""
        hooks = self.cluster.parse(self.cluster.run("helm", "get", "hooks", self.name, f"--revision={revision}"))
        return [hook for hook in hooks if "rollback" in annotation_of(hook, HOOK)]

    def read_installed_manifests(self) -> list[Object]:
        """Returns the objects that Helm deletes unless the next revision has them.

        A rollback starts from the last revision, but an upgrade starts from the last one that succeeded.
        """
        items, deployed = self.read_manifest(), self.find_revision(status="deployed")
        if deployed and deployed != self.history[-1]["revision"]:
            items += self.read_manifest(deployed)
        return items

    def may_change(self, live: Object) -> bool:
        """Returns whether no other release owns the object."""
        return owner_of(live) in ("", f"{self.cluster.namespace}/{self.name}")

    def forget(self, revision: int | None = None) -> None:
        """Deletes Helm's record of one revision, or of all, without deleting any of the chart's objects."""
        selector = f"{self._selector},version={revision}" if revision else self._selector
        self.cluster.run("kubectl", "delete", "secrets", selector)


@dataclass
class Receipt:
    """The result of the last installation. It contains hashes of the values, which may be secret."""

    #: `Release.last_revision`, or empty while an installation is incomplete.
    revision: str = ""
    crd_warnings: list[str] = field(default_factory=list)
    #: See `find_missed_restarts`.
    missed_restarts: dict[str, str] = field(default_factory=dict)
    #: See `CrdPlan.satisfied`.
    crds: list[Object] = field(default_factory=list)


class ReceiptStore:
    """Stores the receipt in the secret directory, if there is one. The CRDs are large and public, so they stay out."""

    def __init__(self, work_dir: Path, secret_dir: Path | None) -> None:
        self._file = (secret_dir or work_dir) / "receipt.json"
        self._crd_file = work_dir / "crds.json"
        if secret_dir and (file_on_disk := work_dir / self._file.name).exists():
            shutil.move(file_on_disk, self._file)

    def read(self) -> Receipt:
        """Returns the receipt. A missing or corrupt receipt counts as empty, which leads to a repair."""
        try:
            return Receipt(
                **select_known_fields(Receipt, json.loads(self._file.read_bytes())),
                crds=json.loads(self._crd_file.read_bytes()),
            )
        except FileNotFoundError, ValueError, TypeError:
            return Receipt()

    def write(self, receipt: Receipt) -> None:
        """Replaces the receipt durably. Raises OSError."""
        fields = dict(vars(receipt))
        write_durably(self._crd_file, json.dumps(fields.pop("crds")).encode(), private=True)
        write_durably(self._file, json.dumps(fields).encode(), private=True)
