"""The parts of the growth benchmark that measure a root with up to a million nodes: `costs` and `synced`."""
