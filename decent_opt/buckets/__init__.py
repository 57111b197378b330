"""Flat buffers of parameters, the messages about them, and the collectives that all algorithms share."""
