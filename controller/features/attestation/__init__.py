"""The API of remote attestation: policies, results, and challenges on demand."""
