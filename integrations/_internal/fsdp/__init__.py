"""What the FSDP2 integration is made of."""
