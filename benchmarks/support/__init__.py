"""Modules that the benchmark programs share."""
