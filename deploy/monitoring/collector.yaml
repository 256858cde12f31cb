# An OpenTelemetry Collector that receives metrics by OTLP and exposes them to Prometheus.
# Scrape it with `honor_labels: true`. See docs/operate/monitoring.md.
receivers:
  otlp:
    protocols:
      grpc:
        # Senders on other hosts require TLS: change the address, and add a `tls` section.
        endpoint: 127.0.0.1:4317

exporters:
  prometheus:
    endpoint: 127.0.0.1:8889
    # The collector repeats a dead sender's last values for this long, which delays SouverixControllerDown.
    # Keep it several times longer than the senders' `telemetry.interval_s`.
    metric_expiration: 1m

service:
  pipelines:
    metrics:
      receivers: [otlp]
      exporters: [prometheus]
