"""Keys in a TPM 2.0, and the checks of what a TPM proves."""
