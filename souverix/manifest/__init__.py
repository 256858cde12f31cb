"""The manifest of a release, `souverix.toml` (docs/reference/updaters.md). Nothing here imports protobuf or asyncio."""
