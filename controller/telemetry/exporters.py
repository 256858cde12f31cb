"""Starts the export of a replica's spans and metrics."""

from controller.config.sections import ConfigError, ControllerConfig
from souverix.telemetry.port import Telemetry, TelemetryUnavailable
from souverix.telemetry.startup import start

#: The default service name in traces and metrics.
SERVICE_NAME = "souverix-controller"


def start_telemetry(config: ControllerConfig) -> Telemetry:
    """Starts the configured exporters, if any. Raises `ConfigError` if one is unavailable."""
    identity = config.controller
    resource = {
        "service.instance.id": f"{identity.id}/{identity.replica}",
        "souverix.controller": identity.id,
        "souverix.domain": identity.domain,
    }
    try:
        return start(config.telemetry, SERVICE_NAME, resource, identity.data_dir)
    except TelemetryUnavailable as error:
        raise ConfigError(str(error)) from error
