"""One folder per algorithm, behind the interface in `base.py`. No algorithm imports another."""
