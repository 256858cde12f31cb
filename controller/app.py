"""Lists the controller's features and assembles a replica from them."""

import asyncio
import contextlib
import gc
import logging
import math
import signal
import time
from collections.abc import AsyncIterator, Iterable
from pathlib import Path

from controller.config.sections import ControllerConfig
from controller.eventlog.port import Log
from controller.features import (
    access,
    advisories,
    alerts,
    attention,
    attestation,
    audit,
    backup,
    commands,
    conflicts,
    domains,
    dry_runs,
    endorsement,
    enrollment,
    graph,
    lifecycle,
    metrics,
    moves,
    nodes,
    outages,
    peers,
    policies,
    replicas,
    rollouts,
    rotation,
    secrets,
    supply,
    tunnels,
)
from controller.features.moves.switch import DomainMoved, complete_switch
from controller.pki.credentials import load_oidc_authenticator, load_signer, read_credentials
from controller.pki.signing import Ed25519Signer
from controller.readmodel.store.connections import StoreFileCorrupt
from controller.replica.configured_log import open_log
from controller.replica.data_format import check_data_format
from controller.replica.journal import RebuildRequired
from controller.replica.replica import Replica
from controller.rpc.host import Feature, Host
from controller.sync.links import Links
from controller.telemetry.exporters import start_telemetry
from federation.rules.restrictions import KnownInvalidations
from souverix.settings.open_files import allow_connections

_log = logging.getLogger(__name__)

#: If a rebuilt state store is corrupt again within this time, the process exits, so that its supervisor backs off.
MIN_REPAIR_INTERVAL_S = 60.0

#: Features in installation order. A feature must follow every feature whose components it looks up with `Host.get`.
FEATURES: tuple[Feature, ...] = (
    peers.install,
    access.install,
    endorsement.install,
    enrollment.install,
    rotation.install,
    domains.install,
    nodes.install,
    moves.install,
    lifecycle.install,
    policies.install,
    secrets.install,
    commands.install,
    tunnels.install,
    rollouts.install,
    supply.install,
    advisories.install,
    attestation.install,
    conflicts.install,
    graph.install,
    dry_runs.install,
    audit.install,
    outages.install,
    backup.install,
    replicas.install,
    attention.install,
    alerts.install,
    metrics.install,
)


@contextlib.asynccontextmanager
async def assemble(
    config: ControllerConfig,
    features: Iterable[Feature] = FEATURES,
    *,
    log: Log | None = None,
    signer: Ed25519Signer | None = None,
    links: Links | None = None,
    known_invalidations: KnownInvalidations | None = None,
    config_file: Path | None = None,
) -> AsyncIterator[Host]:
    """Yields a host with its features installed. Start it with `Host.start`; leaving the block stops it.

    Args:
        config: The replica's configuration.
        features: The features to install, in order.
        log: Overrides the configured event log. The caller is responsible for closing it.
        signer: Overrides the configured event signing key.
        links: Overrides the default `Links`.
        known_invalidations: If set, the replica replays the log from the start with these invalidations applied.
        config_file: The configuration file to include in backups.

    Raises:
        ConfigError: If a setting, or a file that it refers to, is unusable.
        LogError: If the event log cannot be opened.
    """
    event_signer = signer or load_signer(config)
    credentials, oidc = read_credentials(config), load_oidc_authenticator(config)
    telemetry = start_telemetry(config)
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(asyncio.to_thread, telemetry.stop)
        if log is None:
            log = await stack.enter_async_context(open_log(config))
        links = links or Links()
        replica = Replica(config, log, event_signer, links, telemetry, credentials, known_invalidations)
        host = Host(replica, links, oidc, config_file)
        for install in features:
            install(host)
        stack.push_async_callback(host.stop)
        yield host


@contextlib.asynccontextmanager
async def run_replica(
    config: ControllerConfig, known_invalidations: KnownInvalidations | None = None, config_file: Path | None = None
) -> AsyncIterator[Replica]:
    """Runs a replica with all features for the duration of the block.

    If the replica fails, the context manager cancels the block and raises the replica's error.
    """
    block_task = asyncio.current_task()

    def cancel_block(_: object) -> None:
        if block_task is not None:
            block_task.cancel()

    async with assemble(config, known_invalidations=known_invalidations, config_file=config_file) as host:
        host.start()
        host.failure.add_done_callback(cancel_block)
        try:
            yield host.replica
        except asyncio.CancelledError:
            if not host.failure.done():
                raise
        else:
            return
        finally:
            host.failure.remove_done_callback(cancel_block)
        # The first task to fail may have wrapped the store's error.
        host.replica.store.raise_if_corrupt()
        raise host.failure.result()


async def serve(config: ControllerConfig, config_file: Path | None = None) -> None:
    """Runs one replica until SIGTERM or SIGINT. Backups include `config_file`.

    Raises `ConfigError`, `LogError`, `StoreError`, `OSError`.
    """
    await asyncio.to_thread(check_data_format, config.controller.data_dir)
    if (connection_limit := allow_connections(config.agents.max_links)) < config.agents.max_links:
        _log.warning("open file limit is too low for agents.max_links", extra={"direct_links": connection_limit})
    stop, serve_task, is_assembling = asyncio.Event(), asyncio.current_task(), False

    def on_signal() -> None:
        # Startup can block indefinitely while the managed etcd member waits for a quorum.
        if is_assembling and not stop.is_set() and serve_task is not None:
            serve_task.cancel()
        stop.set()

    loop = asyncio.get_running_loop()
    for signal_number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(signal_number, on_signal)
    known_invalidations: KnownInvalidations | None = None
    is_restart, repaired_s = False, -math.inf
    while not stop.is_set():
        config = await asyncio.to_thread(complete_switch, config)
        if is_restart:
            # Only a full collection frees the previous replica. The pause is safe now, because no lease is held.
            gc.collect()
        is_restart = True
        try:
            is_assembling = True
            async with run_replica(config, known_invalidations, config_file):
                is_assembling = False
                await stop.wait()
                _log.info("stopping")
        except asyncio.CancelledError:
            if not (is_assembling and stop.is_set()):
                raise
        except (RebuildRequired, DomainMoved, StoreFileCorrupt) as restart:
            known_invalidations = restart.known_invalidations if isinstance(restart, RebuildRequired) else None
            if isinstance(restart, StoreFileCorrupt):
                if time.monotonic() - repaired_s < MIN_REPAIR_INTERVAL_S:
                    raise
                repaired_s = time.monotonic()
                if not restart.is_marked:
                    known_invalidations = KnownInvalidations()  # Forces a replay.
            task = asyncio.current_task()
            if task is not None:
                task.uncancel()
