"""Private keys in a PKCS#11 token, such as an HSM. They are used like keys from files, but signing can fail."""
