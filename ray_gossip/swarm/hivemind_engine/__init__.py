"""`engine=hivemind`: hivemind's own optimizer averages the model, for comparison."""
