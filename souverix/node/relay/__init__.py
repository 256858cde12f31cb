"""The relay, which multiplexes a site's node streams and buffers reports while the controller is unreachable."""
