"""The console: shows a fleet in a browser. It knows only the client, and what its user may see."""
