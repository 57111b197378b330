"""Methods that average gradients before the optimizer's step, so that replicas stay identical."""
