"""C and Triton kernels, compiled on first use. If they are unavailable, the callers fall back to torch operations."""
