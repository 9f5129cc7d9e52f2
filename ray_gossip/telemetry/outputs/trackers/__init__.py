"""Sends a run's config, curves and summary to experiment trackers, such as MLflow and W&B.

    records ─► curves ─► event files ─┬─► TensorBoard
                                      ├─► thread ─► MLflow's client
                                      └─► thread ─► W&B's client

The clients repeat their requests. But their queues end with the process, and MLflow's also drops a batch after four
minutes. So the threads read the event files, from which a tracker can catch up at any time, also under another driver.

    tracker.py      what a tracker implements; `mlflow.py` and `wandb.py` do
    position.py     how much of the event files a tracker has
    uploads.py      the threads, and the wait for them at the end of a run
"""
