"""Averaging between peers. It knows no training loop, no data and no Ray."""
