"""How every program connects to a controller or a relay: proxies, all addresses of a name, hints to the leader.

`routes` decides what is dialled and when, without I/O. `proxies` reads the environment. `dialer` resolves names and
opens the channels, with the limits in `limits`. The package ships with the client, so it imports nothing else of the
project.
"""
