module souverix.tools/otelcol

go 1.27.0

require (
	github.com/open-telemetry/opentelemetry-collector-contrib/exporter/prometheusexporter v0.166.0
	go.opentelemetry.io/collector/otelcol v0.166.0
	go.opentelemetry.io/collector/receiver/otlpreceiver v0.166.0
)
