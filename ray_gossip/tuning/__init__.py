"""Hyperparameter sweeps with Ray Tune, in which each trial trains one swarm. No other package imports Tune.

It runs in the sweep's driver, and in each trial's actor, which is the driver of that swarm.

    settings, space, variants, conditions, target, baselines, points, names, sweep, checks, sampling, resume
                    describe a sweep. They import nothing heavy, so mistakes are reported immediately
    trial           runs one trial; `measurements`, `swarm_clock`, `metrics` and `ddp_costs` compute its results
    planning        decides which trials are still needed; `search` suggests them, and stops poor ones
    trial_generator creates Tune's trials, also those of a resumed sweep, which `stored` and `results` read
    session         runs the sweep; `preview` only lists its trials
    outcome         ranks the settings of each condition
    answer, fairness, verdict, report
                    compare and present them. They need no Ray, so `ray-gossip status` uses them too
"""
