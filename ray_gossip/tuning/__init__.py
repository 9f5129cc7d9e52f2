"""Hyperparameter sweeps with Ray Tune, in which each trial trains one swarm. No other package imports Tune.

It runs in the sweep's driver, and in each trial's actor, which is the driver of that swarm.

`settings`, `space` and `sweep` describe a sweep. They import nothing heavy, so mistakes are reported immediately.
`trial` runs one trial, `search` chooses and stops trials, and `session` runs the sweep. `outcome` ranks the settings,
`verdict` compares them, and `report` presents them; these three need no Ray, so `ray-gossip status` uses them too.

Stored sweeps pickle the callbacks, searchers and schedulers: do not rename or move these classes or their attributes.
"""
