"""Controller metrics, traces and logs. Telemetry never affects the controller's behaviour."""
