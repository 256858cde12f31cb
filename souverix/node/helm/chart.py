"""Renders and installs a chart with a component's values."""

import hashlib
import json
import shutil
import tempfile
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from souverix.node.helm.crds import iter_api_versions
from souverix.node.helm.objects import HOOK, Object, annotation_of
from souverix.node.helm.release import COMPONENT_LABEL, Release


@dataclass(frozen=True)
class Rendering:
    """The objects that an installation sends to the cluster."""

    objects: list[Object]
    hooks: list[Object]
    #: False if `lookup` and `.Release.Revision` did not have their real values.
    is_exact: bool = True


class Chart:
    """A chart directory with its values. The methods fail in the same way as those of `Cluster`."""

    def __init__(self, release: Release, directory: Path, values: Object) -> None:
        self._release = release
        self._cluster = release.cluster
        self._directory = directory
        self._values = json.dumps(values, sort_keys=True, ensure_ascii=False)

    def describe(self) -> str:
        """Returns the revision description, by which a rollback finds this chart and these values in the history."""
        digest = hashlib.sha256(self._values.encode())
        for file in sorted(filter(Path.is_file, self._directory.rglob("*"))):
            digest.update(bytes(file.relative_to(self._directory)) + b"\0")
            digest.update(hashlib.sha256(file.read_bytes()).digest())
        return f"Souverix {digest.hexdigest()}"

    def list_crds(self) -> list[Object]:
        """Returns the content of `crds/` in the chart and its enabled subcharts.

        `helm show crds` includes disabled subcharts, and templates may fail to render before their CRDs exist. This
        method therefore renders a copy of the chart without templates.
        """
        with tempfile.TemporaryDirectory() as scratch:
            copy = Path(scratch, "chart")
            shutil.copytree(self._directory, copy)
            self._strip_templates(copy)
            if not any(copy.rglob("crds")):
                return []
            return self._cluster.parse(self._helm("template", copy, "--include-crds", self._read_version_option()))

    def render(self) -> Rendering:
        """Renders the next revision. Helm needs every kind to be served, but does not send the objects."""
        revision = json.loads(self._upgrade("--dry-run=server", "--disable-openapi-validation", "--output=json"))
        manifests = [part.get("manifest", "") for part in (revision, *revision.get("hooks", ()))]
        return self._split("\n---\n".join(manifests), is_exact=True)

    def render_offline(self, crds: Iterable[Object]) -> Rendering:
        """Approximates the next revision for a cluster that also has `crds`."""
        versions = self._cluster.run("kubectl", "api-versions").split()
        versions += [f"{version}/{kind.partition('.')[0]}" for kind, version in self._cluster.discover().items()]
        versions += [version for crd in crds for version in iter_api_versions(crd)]
        manifest = self._helm(
            "template",
            self._directory,
            self._read_version_option(),
            f"--is-upgrade={bool(self._release.history)}",
            *(f"--api-versions={version}" for version in versions),
        )
        return self._split(manifest, is_exact=False)

    def install(self) -> None:
        """Creates the next revision. Helm waits only for hooks, and the updater service then waits for the pods."""
        self._upgrade(f"--description={self.describe()}", f"--labels={COMPONENT_LABEL}={self._release.component}")

    def _upgrade(self, *options: str) -> str:
        # Helm 4.2 would overwrite a newer CRD on installation, and ignores `crds/` on upgrade. See `crds.py`.
        common = ("--install", "--skip-crds", "--reset-values", "--server-side=true", "--force-conflicts")
        return self._helm("upgrade", self._directory, *common, *options)

    def _helm(self, verb: str, directory: Path, *options: str) -> str:
        return self._cluster.run(
            "helm", verb, self._release.name, directory, "--values=-", *options, stdin=self._values
        )

    def _read_version_option(self) -> str:
        version = json.loads(self._cluster.run("kubectl", "get", "--raw=/version"))
        return f"--kube-version={version['gitVersion']}"

    def _split(self, manifest: str, *, is_exact: bool) -> Rendering:
        items = self._cluster.parse(manifest)
        event = "-upgrade" if self._release.history else "-install"
        return Rendering(
            objects=[item for item in items if not annotation_of(item, HOOK)],
            hooks=[item for item in items if event in annotation_of(item, HOOK)],
            is_exact=is_exact,
        )

    def _strip_templates(self, chart: Path) -> None:
        shutil.rmtree(chart / "templates", ignore_errors=True)
        # A symlink from an archive must not lead the deletions out of the copy.
        if chart.joinpath("charts").is_symlink():
            return
        for archive in list(chart.glob("charts/[!._]*.tgz")):
            unpacked = archive.with_suffix(".unpacked")
            unpacked.mkdir()
            self._cluster.run("tar", "-xzf", archive, "--strip-components=1", "-C", unpacked)
            archive.unlink()
        for subchart in chart.glob("charts/*"):
            if subchart.is_dir() and not subchart.is_symlink():
                self._strip_templates(subchart)
