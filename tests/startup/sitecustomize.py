"""Runs at the start of each Python process that a test starts: `tests/conftest.py` puts this folder on PYTHONPATH.

torch and Ray create millions of objects. Searching them for garbage, during the imports and at the exit, is a third of
the CPU time of a short process. `job/test_places.py` has runs without this file.
"""

import atexit
import gc

gc.set_threshold(*gc.get_threshold()[:2], 1000)  # full collections become a hundred times rarer
atexit.register(gc.freeze)
