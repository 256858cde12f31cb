"""Connection setup for all Souverix binaries: HTTP proxies, multi-address host names, and leader hints.

`routes` decides which address to dial and when, without I/O. `proxies` reads the proxy environment variables. `dialer`
resolves names and opens gRPC channels, using the timeouts in `limits`. `contacts` extends the dialer for links that are
up for seconds at a time, with the sockets of `forwarding`. This package ships with the standalone client, so it must
not import the rest of the project, apart from `souverix.tasks`.
"""
