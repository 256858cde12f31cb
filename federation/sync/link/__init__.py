"""Support for high-latency and low-bandwidth sync links: packets, heartbeats and peer clock estimation."""
