"""Starts a process's telemetry. Imports OpenTelemetry only if telemetry is enabled."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from importlib import import_module
from pathlib import Path

from souverix.telemetry.port import NOOP_TELEMETRY, Telemetry, TelemetryUnavailable
from souverix.telemetry.settings import TelemetrySettings


def start(
    settings: TelemetrySettings, service_name: str, resource: Mapping[str, str], directory: Path | None = None
) -> Telemetry:
    """Starts telemetry, or returns `NOOP_TELEMETRY` if it is disabled. Raises `TelemetryUnavailable`.

    Args:
        settings: The telemetry configuration.
        service_name: The service name to use unless `settings` overrides it.
        resource: OpenTelemetry resource attributes that identify the process.
        directory: The data directory for buffering unsent telemetry, or None to buffer in memory.
    """
    if not settings.is_on:
        return NOOP_TELEMETRY
    with _optional_imports(settings):
        from souverix.telemetry import exporting

        return exporting.start(settings, service_name, resource, directory)


def import_exporters(settings: TelemetrySettings) -> None:
    """Imports the optional packages that the settings need. Raises `TelemetryUnavailable`."""
    with _optional_imports(settings):
        if settings.is_on:
            import_module("souverix.telemetry.exporting")
        if settings.endpoint:
            import_module("souverix.telemetry.otlp")
        if settings.prometheus_address:
            import_module("opentelemetry.exporter.prometheus")


@contextmanager
def _optional_imports(settings: TelemetrySettings) -> Iterator[None]:
    try:
        yield
    except ImportError as error:
        exporters = {"otlp": settings.endpoint, "prometheus": settings.prometheus_address}
        extras = ",".join(extra for extra, address in exporters.items() if address)
        raise TelemetryUnavailable(
            f"telemetry is enabled, but {error.name or error} is not installed; run pip install "
            f"'.[{extras}]', or unset telemetry.endpoint and telemetry.prometheus_address"
        ) from error
