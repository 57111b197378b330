"""Flat parameter buckets, their messages, and the collectives that all algorithms share."""
