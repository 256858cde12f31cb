"""Commands for the software supply chain: artifacts, images, advisories and vulnerabilities."""
