"""The state of a run, folded from its records, and the summary that follows from it."""
