"""Sends a run's config, curves and summary to experiment trackers, such as MLflow and W&B.

    records ─► curves ─► event files ─┬─► TensorBoard
                                      ├─► sender process ─► MLflow
                                      └─► sender process ─► W&B

The event files are the queue of every tracker. So all show the same points, a tracker that is down costs no memory,
and it can catch up at any time, also under another driver. Only a sender process imports a tracker's library, so that
library cannot block the driver, print into its live table, or disturb a script that uses it too.

    tracker.py      what a tracker implements; `mlflow.py` and `wandb.py` do
    sender.py       the sender process
    uploads.py      the driver's side: it runs the senders, and saves how far they have come
"""
