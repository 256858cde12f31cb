"""The manifest of a release, `souverix.toml` (docs/reference/manifest.md). Nothing here imports protobuf or asyncio."""
