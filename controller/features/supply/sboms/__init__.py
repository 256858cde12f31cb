"""SBOMs: which nodes run a package, and which SBOMs a node had."""
