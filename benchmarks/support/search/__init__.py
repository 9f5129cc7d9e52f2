"""The search for faults: `scenarios.py` draws one, `run.py` simulates it, and `invariants.py` judges it."""
