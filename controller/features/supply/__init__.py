"""The supply chain: artifacts, their payloads and verification, and the index of SBOMs."""
