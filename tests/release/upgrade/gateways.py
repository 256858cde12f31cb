"""A component on every node that records its restarts, to show that replacing Souverix does not disturb the nodes."""

import tarfile
from pathlib import Path

from souverix.v1.node_pb2 import UPDATE_STATE_SUCCEEDED, GetNodeRequest
from tests.release.upgrade.mixed_cluster import MixedCluster
from tools.chaos.schedule import NODES, ROOT

COMPONENT = "gateway"


class Gateways:
    """Declares the component, with the real `files` updater. Create it before the cluster starts."""

    def __init__(self, cluster: MixedCluster) -> None:
        self._cluster = cluster
        self._directories = {node: cluster.directory / COMPONENT / node for node in NODES.values()}
        self._versions: list[str] = []
        self._deployed_files: dict[Path, tuple[int, int]] = {}
        for node, directory in self._directories.items():
            directory.mkdir(parents=True)
            environment = {"DIRECTORY": str(directory), "RESTART": 'echo "$SOUVERIX_VERSION" >> restarts'}
            cluster.cluster.agent_settings[node] = {
                "component_type": "app",  # For `reconfigure_nodes`.
                "components": {COMPONENT: {"updater": "files", "environment": environment}},
            }

    def deploy_next_version(self) -> None:
        """Rolls out a new version from the root, and asserts that each node has restarted once for each version."""
        version = f"{len(self._versions) + 1}.0"
        self._cluster.supervisor.report(f"deploy {COMPONENT} {version}")
        self._publish(version)
        settings = (f"--version={COMPONENT}={version}", f"--config={COMPONENT}:release=v{version}", "--yes")
        self._cluster.cluster.ctl(
            ROOT, "set" if self._versions else "create", "policy", f"{ROOT}/{COMPONENT}", *settings
        )
        self._versions.append(version)
        self._cluster.supervisor.retry(self._assert_reported)
        self._cluster.reconfigure_nodes()
        self._assert_restarts()
        self._deployed_files = self._stat_files()

    def assert_undisturbed(self) -> None:
        """Asserts that no node has restarted the component, or has rewritten a file, since the last deployment."""
        self._cluster.supervisor.retry(self._assert_reported)
        self._assert_restarts()
        changed = {str(path) for path, _ in self._stat_files().items() ^ self._deployed_files.items()}
        assert not changed, f"files have changed on the nodes: {sorted(changed)}"

    def _publish(self, version: str) -> None:
        content, payload = (self._cluster.directory / COMPONENT / name for name in ("VERSION", f"{version}.tar"))
        content.write_text(version)
        with tarfile.open(payload, "w") as archive:
            archive.add(content, content.name)
        self._cluster.cluster.ctl(
            *(ROOT, "create", "artifact", f"{ROOT}/{COMPONENT}-{version.replace('.', '-')}", "--kind=files"),
            *(f"--component={COMPONENT}", f"--component-version={version}", f"--payload={payload}"),
        )

    def _assert_reported(self) -> None:
        for node in self._directories:
            twin = self._cluster.cluster.call(ROOT, GetNodeRequest(name=f"nodes/{node}")).node
            reported = [
                (component.version, {update.state for update in component.updates})
                for component in twin.actual_state.components
                if component.name == COMPONENT
            ]
            assert reported == [(self._versions[-1], {UPDATE_STATE_SUCCEEDED})], f"{node} reports {reported}"

    def _assert_restarts(self) -> None:
        for node, directory in self._directories.items():
            restarts = (directory / "restarts").read_text().split()
            assert restarts == self._versions, f"{node} has restarted with the versions {restarts}"

    def _stat_files(self) -> dict[Path, tuple[int, int]]:
        """Returns the inode and modification time of the files that the nodes' software reads."""
        paths: list[Path] = []
        for node, directory in self._directories.items():
            paths += [directory / name for name in ("current", "current/VERSION", "config.json")]
            paths.append(self._cluster.directory / f"agent-{node}" / "config" / "app.json")
        return {path: (path.lstat().st_ino, path.lstat().st_mtime_ns) for path in paths}
