"""The event model: identifiers, clocks, encoding, hash chains and the merge rule."""
