"""The built-in trainer, which trains the config's model on the config's data. It is one user of `loop/`."""
