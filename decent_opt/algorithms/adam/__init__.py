"""Adam's moments in any optimizer's state, for all algorithms."""
