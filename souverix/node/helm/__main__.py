"""Implements the updater's verbs on top of the `files` updater."""

import contextlib
import json
import os
import shlex
import subprocess
import sys
from pathlib import Path

from souverix.node.helm import inspection, installation, staging
from souverix.node.helm.chart import Chart
from souverix.node.helm.cluster import Cluster
from souverix.node.helm.errors import CommandFailed, Rejected, UpdaterError
from souverix.node.helm.objects import Object
from souverix.node.helm.release import ReceiptStore, Release
from souverix.node.helm.values import check_values

_UPDATERS_DIR = Path(__file__).resolve().parent.parent / "updaters"


class Updater:
    """One call of the updater, configured by the environment variables in docs/reference/updaters.md."""

    def __init__(self) -> None:
        self._directory = Path(_require("DIRECTORY"))
        self._current = self._directory / "current"
        self._config = self._directory / "config.json"
        self._work_dir = Path(_require("SOUVERIX_DIR"))
        self._secret_dir = _get_path("SOUVERIX_SECRET_DIR")
        self._new_config = _get_path("SOUVERIX_CONFIG")
        self._has_new_version = bool(os.getenv("SOUVERIX_VERSION"))
        self._receipts = ReceiptStore(self._work_dir, self._secret_dir)

    def run(self, arguments: list[str]) -> None:
        """Runs a verb. Raises UpdaterError or OSError."""
        if os.getenv("SOUVERIX_SECRETS_RESTORED"):
            return  # The cluster has its own copy.
        match arguments:
            case ["inspect"]:
                self._inspect()
            case ["stage"]:
                self._stage()
            case ["apply" | "rollback" as verb]:
                self._activate(verb)
            case ["install", verb]:
                self._install(is_rollback=verb == "rollback")
            case ["remove"]:
                self._remove(purge=os.getenv("SOUVERIX_PURGE") == "1")
            case [verb]:
                _run_files(verb)
            case _:
                raise UpdaterError("expected one verb as the argument")

    def _inspect(self) -> None:
        if not self._current.is_symlink():
            return
        state = inspection.inspect(self._connect(), self._receipts.read())
        if state.problem:
            exit_code = 1 if state.problem.is_failure else os.EX_TEMPFAIL
            _run_files("inspect", CHECK=f'printf %s "$REASON"; exit {exit_code}', REASON=state.problem.reason)
        else:
            _run_files("inspect")
        warning = "; ".join(state.warnings) or "none"  # A missing value would violate any limit.
        for name, text in (("damage", state.drift), ("value.warning", warning)):
            if text:
                sys.stdout.write(f"{name}={' '.join(text.split())}\n")

    def _stage(self) -> None:
        release = self._connect()
        _run_files("stage")
        unpacked = self._current
        if self._has_new_version:
            unpacked = self._directory / (self._directory / ".staged").read_text().splitlines()[0]
        staging.stage(release, _admit(release, unpacked, self._new_config or self._config))

    def _activate(self, verb: str) -> None:
        """Lets `files` switch the archive and the values. It calls back, and remembers if that call was interrupted."""
        if self._new_config:
            # No other user needs the values, and `files` preserves the private mode of this file.
            (self._secret_dir or self._directory).joinpath("config.json.new").write_bytes(b"")
        if self._config.exists():  # It may have been created by hand.
            self._config.chmod(0o600)
        _run_files(verb, RESTART=shlex.join([str(_UPDATERS_DIR / "helm"), "install", verb]))

    def _install(self, *, is_rollback: bool) -> None:
        release = self._connect()
        chart = _admit(release, self._current, self._config)  # A rollback is not staged.
        try:
            installation.install(release, chart, self._receipts, is_rollback=is_rollback)
            if not (is_rollback or self._has_new_version or self._new_config):
                installation.restart(release)
        except CommandFailed, Rejected:
            release.refresh()  # An unreachable cluster is a temporary failure.
            raise

    def _remove(self, *, purge: bool) -> None:
        if not (self._current.is_symlink() or purge):
            return
        release = self._connect()
        if _may_manage(release):
            installation.remove(release, purge=purge)
            self._current.unlink(missing_ok=True)

    def _connect(self) -> Release:
        kubeconfig = os.getenv("KUBECONFIG") or os.path.expanduser("~/.kube/config")
        cluster = Cluster(kubeconfig, os.getenv("NAMESPACE") or "default", self._work_dir)
        with contextlib.suppress(Rejected):  # Corrupt values must not block their own repair.
            cluster.masker.add_values(_read_values(self._config))
        component = _require("SOUVERIX_COMPONENT")
        return Release(cluster, os.getenv("RELEASE") or component, component)


def _admit(release: Release, unpacked: Path, config: Path) -> Chart:
    """Returns the chart of an unpacked archive. Raises Rejected unless it may be installed with these values."""
    if not unpacked.joinpath("chart/Chart.yaml").exists():
        raise Rejected("the release does not contain chart/Chart.yaml")
    if not _may_manage(release):
        raise Rejected(
            f"Helm release {release.name} already exists in namespace {release.cluster.namespace} "
            "and does not belong to this component"
        )
    values, rules = _read_values(config), unpacked / "allowed-values"
    release.cluster.masker.add_values(values)
    check_values(values, rules.read_text("utf-8", "replace") if rules.exists() else "")
    return Chart(release, unpacked / "chart", values)


def _may_manage(release: Release) -> bool:
    """The node's owner may adopt an existing release, but an application that a policy has added may not."""
    return not (release.is_foreign and os.getenv("SOUVERIX_ADDED"))


def _read_values(config: Path) -> Object:
    if not config.exists():
        return {}
    with contextlib.suppress(ValueError):
        if isinstance(values := json.loads(config.read_bytes()), dict):
            return values
    raise Rejected(f"{config} does not contain a JSON object")


def _run_files(verb: str, **variables: str) -> None:
    """Runs the `files` updater, and exits with its code if it fails."""
    # Only Helm applies values, and their file stays private.
    environment = os.environ | variables | {"SOUVERIX_RELOAD": "", "SOUVERIX_CONFIG_PRIVATE": ""}
    if exit_code := subprocess.call([_UPDATERS_DIR / "files", verb], env=environment):
        sys.exit(exit_code if exit_code > 0 else os.EX_TEMPFAIL)  # A signal is not a verdict.


def _require(variable: str) -> str:
    if value := os.getenv(variable):
        return value
    raise Rejected(f"the helm updater needs the variable {variable}")


def _get_path(variable: str) -> Path | None:
    return Path(value) if (value := os.getenv(variable)) else None


def main() -> int:
    """Runs the verb on the command line, and returns the exit code."""
    os.umask(0o077)
    try:
        Updater().run(sys.argv[1:])
    except (UpdaterError, OSError) as error:
        sys.stderr.write(f"{error}\n")
        return error.exit_code if isinstance(error, UpdaterError) else os.EX_TEMPFAIL
    return 0


if __name__ == "__main__":
    sys.exit(main())
