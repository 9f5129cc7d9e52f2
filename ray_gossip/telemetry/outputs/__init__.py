"""Shows a run: on the terminal, in log files, in TensorBoard and in experiment trackers."""
