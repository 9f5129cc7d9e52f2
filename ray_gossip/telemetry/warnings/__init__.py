"""Finds problems in the state of a run, and words each with its cause and its fix."""
