"""What suppresses a finding: VEX documents of trusted signers, and exemptions (decision 168)."""
