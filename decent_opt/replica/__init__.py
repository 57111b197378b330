"""What all methods do with a replica: its flat buckets, checksums, exact collectives and optimizer steps."""
