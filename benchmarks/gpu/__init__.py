"""Time the GPU path on one GPU. `README.md` has the method."""
