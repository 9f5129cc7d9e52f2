"""Who trains on what: the sharing of work among peers, loaders, samplers, streams, and schedules that follow them.

It runs in the training process.
"""
