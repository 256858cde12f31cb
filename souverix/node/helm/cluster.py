"""Runs Helm and kubectl. Objects and values travel through pipes, because they can contain secrets.

The updater service limits the duration of each verb, including the programs that the verb starts.
"""

import json
import os
import re
import subprocess
from collections.abc import Iterable, Sequence
from pathlib import Path

from souverix.node.helm.errors import CommandFailed, Unavailable
from souverix.node.helm.objects import Object, Snapshot, dig, kind_of, name_of, namespace_of
from souverix.node.helm.values import Masker

MAX_ERROR_CHARS = 400
"""Leaves space for the object's name in the reason that the updater service reports."""

_TRANSIENT_KUBECTL_ERROR = re.compile(
    r"^(Unable to connect to the server|The connection to the server"
    r"|Error from server \((Timeout|ServerTimeout|TooManyRequests|ServiceUnavailable)\))"
    r"|etcdserver: (?!request is too)",
    re.MULTILINE,
)


class Cluster:
    """A Kubernetes cluster. All methods raise CommandFailed, or Unavailable if the cause is known to be temporary."""

    def __init__(self, kubeconfig: str, namespace: str, work_dir: Path) -> None:
        self.namespace = namespace
        self.masker = Masker()
        self._environment = os.environ | {
            "KUBECONFIG": kubeconfig,
            "KUBECACHEDIR": str(work_dir / "cache"),
            "HELM_NAMESPACE": namespace,
            "HELM_DRIVER": "secret",
        }
        try:
            contexts = json.loads(self.run("kubectl", "config", "view", "--minify", "--output=json"))["contexts"]
        except CommandFailed as error:
            raise Unavailable(f"no cluster is configured in {kubeconfig}; set KUBECONFIG") from error
        # A context sets the namespace, because `--namespace` would reject a chart's objects in other namespaces.
        contexts[0]["context"]["namespace"] = namespace
        overlay = work_dir / "context"
        overlay.write_text(json.dumps({"apiVersion": "v1", "kind": "Config", "contexts": contexts}))
        self._environment["KUBECONFIG"] = f"{overlay}:{kubeconfig}"

    def run(self, program: str, *arguments: str | Path, stdin: str = "") -> str:
        """Returns a program's output. Raises CommandFailed or Unavailable."""
        try:
            result = subprocess.run(
                [program, *arguments],
                input=stdin,
                env=self._environment,
                capture_output=True,
                encoding="utf-8",
                errors="replace",
            )
        except FileNotFoundError as error:
            raise Unavailable(f"{program} is not installed on the node") from error
        if result.returncode == 0:
            return result.stdout
        masked = re.sub(r"(?m)^(Warning: |level=|[EWI]\d{4} ).*", "", self.masker.mask(result.stderr))
        message = " ".join(masked.split()) or f"{program} exited with code {result.returncode}"
        if len(message) > MAX_ERROR_CHARS:  # The cause can follow a quotation of the whole object.
            message = f"{message[: MAX_ERROR_CHARS // 2]} ... {message[-MAX_ERROR_CHARS // 2 :]}"
        if program == "kubectl" and _TRANSIENT_KUBECTL_ERROR.search(result.stderr):
            raise Unavailable(message)
        raise CommandFailed(message, result.stderr, result.stdout)

    def parse(self, manifest: str) -> list[Object]:
        """Parses YAML documents with kubectl, so that ambiguous scalars mean what they mean to Kubernetes."""
        if not re.search(r"(?m)^(?!---)[ \t]*[^#\s]", manifest):
            return []
        no_change = ("patch", "--local", "--type=merge", "--patch={}")
        items = _decode(self.run("kubectl", *no_change, "--filename=-", "--output=json", stdin=f"---\n{manifest}"))
        for item in items:
            if kind_of(item) == "Secret":
                self.masker.add_secret(item)
        return items

    def send(self, items: Sequence[Object], *arguments: str) -> str:
        """Runs a kubectl command on the objects, if there are any, and returns its output."""
        stdin = "\n".join(map(json.dumps, items))
        return self.run("kubectl", *arguments, "--filename=-", stdin=stdin) if items else ""

    def read(self, items: Iterable[Object]) -> Snapshot:
        """Returns the live state of those objects that exist."""
        named = [item for item in items if name_of(item)]
        try:
            output = self.send(named, "get", "--ignore-not-found", "--show-managed-fields", "--output=json")
        except CommandFailed as error:
            if not error.is_unknown_kind or "Error from server" in error.stderr:
                raise
            output = error.stdout  # An object cannot exist without its CRD.
        return Snapshot(_decode(output), self.namespace)

    def query(self, *arguments: str) -> list[Object]:
        """Returns the result of `kubectl get`."""
        return _decode(self.run("kubectl", "get", *arguments, "--output=json"))

    def list_pods(self, workload: Object) -> list[Object]:
        """Returns the pods with a workload's `matchLabels`, which may include those of other workloads."""
        labels = dig(workload, "spec", "selector", "matchLabels", default={})
        selector = ",".join(f"{key}={value}" for key, value in labels.items())
        return self.query("pods", f"--namespace={namespace_of(workload)}", f"--selector={selector}")

    def apply(self, items: Sequence[Object], manager: str, *, dry_run: bool) -> list[Object]:
        """Applies objects on the server, and returns the results."""
        options = (f"--field-manager={manager}", f"--dry-run={'server' if dry_run else 'none'}")
        return _decode(self.send(items, "apply", "--server-side", "--force-conflicts", "--output=json", *options))

    def patch(self, live: Object, patch: Object) -> None:
        """Applies a JSON merge patch."""
        target = (kind_of(live), name_of(live), f"--namespace={namespace_of(live)}")
        self.run("kubectl", "patch", *target, "--type=merge", "--patch-file=/dev/stdin", stdin=json.dumps(patch))

    def delete(self, items: Sequence[Object]) -> None:
        """Starts the graceful deletion of objects."""
        self.send(items, "delete", "--ignore-not-found", "--wait=false")

    def find_missing_namespace(self) -> Object | None:
        """Returns the Namespace to create, unless it exists or the user may not even read it."""
        namespace: Object = {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": self.namespace}}
        try:
            return None if self.read([namespace]).find(namespace) else namespace
        except CommandFailed as error:
            if error.is_forbidden:
                return None
            raise

    def discover(self) -> dict[str, str]:
        """Maps each served kind, in the form of `kind_of`, to its preferred API version."""
        try:
            table = self.run("kubectl", "api-resources", "--no-headers")
        except CommandFailed as error:
            if not error.stdout:
                raise
            table = error.stdout  # An aggregated API is down.
        rows = map(str.split, table.splitlines())
        return {kind_of({"apiVersion": row[-3], "kind": row[-1]}): row[-3] for row in rows}


def _decode(output: str) -> list[Object]:
    """Decodes concatenated JSON objects, and flattens lists."""
    items: list[Object] = []
    decoder, position = json.JSONDecoder(), 0
    while (position := output.find("{", position)) >= 0:
        item, position = decoder.raw_decode(output, position)
        items += (item["items"] or []) if item.get("kind") == "List" else [item]
    return items
