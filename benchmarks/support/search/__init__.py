"""The search for faults: `scenarios.py` draws one, `run.py` runs it in the simulation, and `invariants.py` judges it."""
