"""The parts of `compare.py` and `page.py`: one training program for each method, their runner, tables and plots."""
