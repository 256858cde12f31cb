"""Private keys in a PKCS#11 token, such as an HSM. They behave like file-based keys, except that signing can fail."""
