"""The release manifest, `souverix.toml` (docs/reference/updaters.md). Imports neither protobuf nor asyncio."""
