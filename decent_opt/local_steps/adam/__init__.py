"""Utilities, shared by all algorithms, that find and correct Adam's moments in the state of any optimizer."""
