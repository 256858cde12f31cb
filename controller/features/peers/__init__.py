"""Other controllers: their keys, their links, and bundles for those without a link."""
