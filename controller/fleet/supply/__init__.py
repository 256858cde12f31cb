"""Supply chain logic: SBOMs, signatures, trust policies and artifact verification. Performs no I/O."""
